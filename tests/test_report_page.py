"""Tests for the structure, escaping and contents of the HTML report."""

from __future__ import annotations

import dataclasses
import re
import shlex
import sys
from html import escape
from html.parser import HTMLParser
from itertools import pairwise

import numpy as np
import pytest

import asgrad as ag
from asgrad._base.atomic_folders import REPORT_FILE
from asgrad._display.labels import method_name
from asgrad._display.page import document
from asgrad._display.page.sections import make_sections
from asgrad._display.page.sections.convergence import convergence_section
from asgrad._report_page import make_context, write_page_if_available
from asgrad._runs.config import TrainConfig
from asgrad.cli import main
from asgrad.cli.output import print_page
from asgrad.experiments.comparison.views.stepsize_heatmap import grid_section
from asgrad.report import write_page
from asgrad.training.from_config import run_training
from asgrad.training.stored_run import save_training

pytestmark = pytest.mark.slow

pytest.importorskip("plotly")

HTML_LIKE_NAMES = [
    "</script><script>alert(1)</script>",
    "]]><b>&amp;",
    "λ‖∇f‖ 漢字🙂 \"'",
    "x" * 300,
]
_VOID = {"meta", "input", "line", "br", "img"}


@dataclasses.dataclass(frozen=True)
class Named(ag.methods.Pure):
    """Pure by another name."""

    name: str = ""


class Page(HTMLParser):
    """A parsed report. Asserts that tags are properly nested."""

    def __init__(self, text: str):
        super().__init__()
        self.tags: list[tuple[str, dict[str, str | None]]] = []
        self.tables: list[list[list[str]]] = []
        self._open: list[str] = []
        self.feed(text)
        self.close()
        assert self._open == []

    def handle_starttag(self, tag, attrs):
        """Record a tag, and start a table, row or cell."""
        self.tags.append((tag, dict(attrs)))
        if tag not in _VOID:
            self._open.append(tag)
        if tag == "table":
            self.tables.append([])
        elif tag == "tr":
            self.tables[-1].append([])
        elif tag in ("td", "th"):
            self.tables[-1][-1].append("")

    def handle_startendtag(self, tag, attrs):
        """Record a self-closing tag."""
        self.tags.append((tag, dict(attrs)))

    def handle_endtag(self, tag):
        """Check that the innermost open tag is closed."""
        assert self._open.pop() == tag

    def handle_data(self, data):
        """Record the text of a table cell."""
        if self._open and self._open[-1] in ("td", "th"):
            self.tables[-1][-1][-1] += data

    def all(self, name: str) -> list[dict[str, str | None]]:
        """Return the attributes of all tags of a name."""
        return [attributes for tag, attributes in self.tags if tag == name]


@pytest.fixture(autouse=True)
def no_figures(monkeypatch):
    """Skip the PNG figures, which are slow and tested separately."""
    monkeypatch.setattr(ag.Comparison, "draw", lambda _, folder: folder.mkdir())


@pytest.fixture(scope="module")
def result():
    """Return a comparison with two scenarios and names that look like HTML."""
    methods = ["sync", *(Named(name=name) for name in HTML_LIKE_NAMES)]
    flat = ag.problems.Quadratic(np.ones(3), n_workers=3, noise=0.1)
    steep = ag.problems.Quadratic(np.array([1.0, 9.0]), n_workers=3, heterogeneity=1.0)
    problems = {"equal": flat, "<i>other</i>": steep}
    return ag.compare(
        problems, "linear", methods, stepsizes=[0.1, 0.5, 900.0], seeds=2, until_time=30,
        evaluations=10, protocol="grid",
    )  # fmt: skip


@pytest.fixture(scope="module")
def text(result, tmp_path_factory):
    """Return the comparison's report."""
    path = tmp_path_factory.mktemp("page") / "a.html"
    assert write_page(result, path) == path
    return path.read_text("utf-8")


def test_report_is_valid_small_and_self_contained(text):
    page = Page(text)
    assert len(text.encode()) < 4e6
    names = [attributes["id"] for _, attributes in page.tags if "id" in attributes]
    assert len(names) == len(set(names))
    assert not page.all("link")
    assert [image["src"][:22] for image in page.all("img")] == ["data:image/png;base64,"]
    links = {a["href"] for a in page.all("a")}
    assert links == {f"#{s['id']}" for s in page.all("section")}
    assert "default-src 'none'" in text
    assert not re.search(r"\de-\d", text.partition('id="answer"')[2].partition("</div>")[0])
    assert "://" not in text


def test_report_opens_with_verdict_and_figure_and_folds_the_details(text):
    assert '<div id="answer"><p>equal' in text
    assert text.index("<nav") < text.index('id="answer"')
    assert text.count(re.search('id="answer"><p>([^<]*)', text)[1]) == 1
    assert text.index('id="answer"') < text.index("<img") < text.index("<section")
    folded = re.findall(
        r'<h2>([^<]*)</h2>(?:(?!<figure|</section)[\s\S])*<details class="fold">', text
    )
    assert folded == ["Stepsizes", "Setup", "Convergence guarantees"]


def test_figures_use_the_names_from_papers_and_leave_untried_cells_empty():
    problem = ag.problems.Quadratic(np.ones(2), n_workers=2)
    stepsizes = {"sync": [0.5], "ringmaster:max_delay=8": [0.1]}
    run = ag.compare(problem, "linear", list(stepsizes), stepsizes=stepsizes, seeds=1, steps=9)
    sections = {section.title: section for section in make_sections(make_context(run, None))}
    heat_map, bounds = (
        sections[title].charts[0].views[""].figure
        for title in ("Stepsizes", "Convergence guarantees")
    )
    names = ["Synchronous SGD", "Ringmaster ASGD<br>(max_delay=8)"]
    assert heat_map["layout"]["yaxis"]["ticktext"] == bounds["data"][0]["y"] == names
    assert sections["Worker activity"].switches[0].options["0"] == names[0]
    assert [marks["name"] for marks in heat_map["data"][1:]] == ["chosen"]


@pytest.mark.parametrize(("stepsize", "start"), [(0.01, "Bounds that apply"), (1.9, "No bound in")])
def test_first_sentence_says_whether_a_bound_applies(stepsize, start):
    """With L = 1, gradient descent converges at 1.9, but its theorems need at most 1/L."""
    problem = ag.problems.Quadratic(np.ones(2), n_workers=2, x0=[3.0, 3.0])
    run = ag.compare(problem, "fixed", "sync", stepsizes=[stepsize], seeds=1, steps=9)
    sections = {section.title: section for section in make_sections(make_context(run, None))}
    assert sections["Convergence guarantees"].text[0].startswith(start)


def test_saved_comparison_embeds_the_figure_that_it_drew(result, tmp_path, monkeypatch):
    def draw(_, folder):
        folder.mkdir()
        (folder / "summary.png").write_bytes(b"abc")

    monkeypatch.setattr(ag.Comparison, "draw", draw)
    assert 'base64,YWJj"' in (result.save(tmp_path / "run") / REPORT_FILE).read_text("utf-8")


def test_html_in_names_is_escaped(text):
    page = Page(text)
    assert len(page.all("script")) == 3
    assert not page.all("b")
    assert not page.all("i")
    cells = {row[0] for table in page.tables for row in table}
    assert set(HTML_LIKE_NAMES) <= cells


def test_charts_are_accessible(text):
    page = Page(text)
    plots = [a for a in page.all("div") if a.get("class") == "plot"]
    assert len(plots) == len(page.all("figure")) == 12
    assert all(plot["role"] == "img" and plot["aria-label"] for plot in plots)
    for fragment in text.split("<figure")[1:]:
        assert "<figcaption>" in fragment
        assert "<table>" in fragment.partition("</figure>")[0]
    levels = [int(tag[1]) for tag, _ in page.tags if re.fullmatch("h[1-6]", tag)]
    assert levels[0] == 1
    assert levels.count(1) == 1
    assert all(after <= before + 1 for before, after in pairwise(levels))


def test_tables_match_results(result, text):
    tables = {table[0][0]: table for table in reversed(Page(text).tables)}
    curves = {row[0]: row[1:] for row in tables["gradient norm at time (s)"][1:]}
    grid = {row[0]: row[1:] for row in tables["stepsize"][1:]}
    for cell in result.cells:
        if cell.panel != "equal" or cell.seed:
            continue
        runs = [result.results["equal", cell.method, seed] for seed in (0, 1)]
        lane = runs[0].stepsizes.tolist().index(cell.stepsize)
        ends = [np.median(run.gradient_norm[-2:, lane]) for run in runs]  # the last 20% of ten
        shown = grid[method_name(cell.method)][[0.1, 0.5, 900.0].index(cell.stepsize)]
        assert shown.removeprefix("★ ") == (
            "diverged" if cell.stepsize == 900 else f"{np.median(ends):.2e}"
        )
        assert shown.startswith("★") == cell.chosen
        if cell.chosen:
            last = np.median([run.gradient_norm[-1, lane] for run in runs])
            assert curves[method_name(cell.method)][-1] == f"{last:.2e}"


def test_figures_pass_plotly_validation(result):
    go = pytest.importorskip("plotly.graph_objects")
    subject = make_context(result, None)
    for section in make_sections(subject):
        for chart in section.charts:
            figures = [view.figure for view in chart.views.values() if "gantt" not in view.figure]
            for figure in figures[:4]:
                go.Figure(figure)


def test_report_command_accepts_training_trace_and_comparison(
    tmp_path, monkeypatch, capsys, result
):
    config = TrainConfig.read(None, {"problem": "tridiagonal", "dim": 5, "on": "virtual",
                                     "steps": 30, "out": str(tmp_path / "t")})  # fmt: skip
    problem = config.build_problem()
    training = run_training(config, problem)
    save_training(training, config, problem)
    assert "Tridiagonal" in write_page(training, tmp_path / "t.html").read_text("utf-8")
    trace = ag.simulate("ringmaster:max_delay=3", "poisson", n_workers=4, jobs=50, seed=7)
    trace.save(tmp_path / "trace")
    assert not (result.save(tmp_path / "c") / "x").exists()
    for name, title in {"t": "Training", "trace": "Trace", "c": "Comparison"}.items():
        monkeypatch.setattr(sys, "argv", ["asgrad", "report", str(tmp_path / name)])
        with pytest.raises(SystemExit) as ended:
            main()
        assert not ended.value.code
        assert capsys.readouterr().out == f"Report: {tmp_path / name / REPORT_FILE}\n"
        text = (tmp_path / name / REPORT_FILE).read_text("utf-8")
        assert f"<h1>{title}" in text
        for section in ("Convergence guarantees", "Worst-case time bound"):
            assert (section in text) == (title != "Trace")
    monkeypatch.chdir(tmp_path / "c")
    assert write_page(".") == tmp_path / "c" / REPORT_FILE
    command = make_context(trace, None).command
    monkeypatch.setattr(sys, "argv", [*shlex.split(command), "--out", str(tmp_path / "again")])
    with pytest.raises(SystemExit) as ended:
        main()
    assert not ended.value.code
    assert ag.Trace.load(tmp_path / "again").equals(trace)


def test_close_stepsizes_get_separate_columns():
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    result = ag.compare(
        problem, "fixed", "sync", stepsizes=[0.0938, 0.09375, 2], protocol="grid", seeds=1, steps=3
    )
    table = grid_section(result).charts[0].views[""].table
    assert table.header[1:] == ["0.09375", "0.0938", "2"]
    ends = {f"{cell.stepsize:g}": f"{cell.gradient_norm:.2e}" for cell in result.cells}
    assert [cell.removeprefix("★ ") for cell in table.rows[0][1:]] == [*ends.values()]


def test_color_bar_labels_are_thinned():
    """After 9 steps on x²/2, ‖∇f‖ is 10⁻⁹ at γ = 0.9 and 1 at γ = 2."""
    problem = ag.problems.LeastSquares([[1.0]], [0.0], n_workers=1, x0="ones")
    result = ag.compare(
        problem, "fixed", "sync", stepsizes=[0.9, 2], protocol="grid", seeds=1, steps=9
    )
    color_bar = grid_section(result).charts[0].views[""].figure["data"][0]["colorbar"]
    assert color_bar["ticktext"] == ["1e-09", "1e-07", "1e-05", "0.001", "0.1"]


def test_table_shows_initial_model_at_time_zero(tmp_path):
    """A training run evaluates x_0 slightly after time 0."""
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    run = ag.train(problem, "sync", 0.5, workers=ag.Virtual("fixed"), steps=9, evaluate_every=1.0)
    late = dataclasses.replace(run, times=run.times + 1e-3)
    view = convergence_section(make_context(late, None)).charts[0].views["times loss"]
    assert view.table.rows[0][1:3] == [f"{run.loss[i]:.4g}" for i in (0, 1)]
    assert run.loss[-1] < run.loss[0]


def test_diverged_run_shows_initial_point():
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    run = ag.train(problem, "sync", 1e300, workers=ag.Virtual("fixed"), steps=9, evaluate_every=1.0)
    assert run.status == "diverged"
    view = convergence_section(make_context(run, None)).charts[0].views["times loss"]
    assert [trace["mode"] for trace in view.figure["data"]] == ["markers"]


def test_run_without_metrics_has_report(tmp_path):
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    run = ag.train(problem, "sync", 0.5, workers=ag.Virtual("fixed"), steps=3, evaluate_every=1.0)
    nothing = run.loss * np.nan
    names = "loss", "gradient_norm", "accuracy", "test_loss"
    unknown = dataclasses.replace(run, **dict.fromkeys(names, nothing))
    write_page(unknown, tmp_path / "page.html")
    assert "<h2>Convergence</h2>" not in (tmp_path / "page.html").read_text()


def test_target_label_avoids_curves(result):
    views = convergence_section(make_context(result, None)).charts[0].views
    (line,) = views["times gradient_norm"].figure["layout"]["shapes"]
    assert (line["label"]["textposition"], line["label"]["yanchor"]) == ("start", "top")


def test_invalid_runs_and_paths_are_rejected(tmp_path, result, error_line):
    run = result.save(tmp_path / "run")
    (tmp_path / "mine.html").write_text("mine")
    assert "is not a run, but contains 1" in error_line(lambda: write_page(tmp_path))
    assert "no asgrad run found at" in error_line(lambda: write_page(tmp_path / "nothing"))
    assert "was not overwritten" in error_line(lambda: write_page(run, tmp_path / "mine.html"))
    assert "cannot write report" in error_line(lambda: write_page(run, tmp_path / "no" / "a.html"))
    assert "path is required" in error_line(lambda: write_page(result))
    assert "must be a run or its folder, got 5" in error_line(lambda: write_page(5))
    (run / "results.parquet").write_bytes(b"PAR1")
    assert "is damaged" in error_line(lambda: write_page(run))
    assert (tmp_path / "mine.html").read_text() == "mine"


def test_report_failure_warns_and_missing_plotly_is_explained(
    tmp_path, result, monkeypatch, error_line, capsys
):
    monkeypatch.setattr("asgrad._report_page.render_page", lambda *_: 1 / 0)
    with pytest.warns(UserWarning, match="its report could not be written: ZeroDivision"):
        write_page_if_available(result, tmp_path)
    monkeypatch.setattr("asgrad._report_page.find_spec", lambda _: None)
    monkeypatch.setattr(document, "find_spec", lambda _: None)
    write_page_if_available(result, tmp_path)
    assert not list(tmp_path.iterdir())
    monkeypatch.setattr("asgrad.cli.output.find_spec", lambda _: None)
    print_page(tmp_path)
    assert capsys.readouterr().out.count('pip install "plotly>=7.3"') == 1
    assert 'pip install "plotly>=7.3"' in error_line(
        lambda: write_page(result, tmp_path / "a.html")
    )


def test_overwriting_a_run_replaces_its_report(tmp_path, result):
    run = result.save(tmp_path / "run")
    assert (run / REPORT_FILE).is_file()
    (run / REPORT_FILE).write_text("old")
    (run / "notes.txt").write_text("mine")
    again = result.save(run, overwrite=True)
    assert {path.name for path in again.iterdir()} >= {REPORT_FILE, "notes.txt"}
    assert "<h1>" in (run / REPORT_FILE).read_text("utf-8")


def test_methods_are_described_by_their_docstrings():
    problem = ag.problems.Quadratic(np.ones(1), n_workers=2)
    methods = ["sync", "fedbuff", Named(name="<mine>"), "pure+clip"]
    run = ag.compare(problem, "fixed", methods, stepsizes=[0.5], seeds=1, steps=2)
    html = convergence_section(make_context(run, None)).html
    for label, classes in {
        "Synchronous SGD": [ag.methods.Sync],
        "FedBuff": [ag.recipes.FedBuff],
        "Pure ASGD + clip": [ag.methods.Pure, ag.encoders.Clip],
    }.items():
        description = " ".join(cls.__doc__.splitlines()[0] for cls in classes)
        assert f"<strong>{label}</strong> – {escape(description)}" in html
    assert "<strong>&lt;mine&gt;</strong> – Pure by another name.<" in html


def test_scenarios_share_their_scale():
    problems = {str(x): ag.problems.Quadratic(np.ones(1), n_workers=1, x0=[x]) for x in (5.0, 90.0)}
    result = ag.compare(
        problems, "fixed", "sync", stepsizes=[0.5, 0.6], seeds=1, steps=12, target=1
    )
    context = make_context(result, None)
    left, right = (
        c.views["gradients gradient_norm"].figure for c in convergence_section(context).charts
    )
    assert left["extents"] == right["extents"]
    highest = max(scenario.start["gradient_norm"] for scenario in result.scenarios)
    assert left["extents"]["linear"][1] == pytest.approx(highest, rel=1e-4)
    left, right = (chart.views[""].figure["data"][0] for chart in grid_section(result).charts)
    assert (left["zmin"], left["zmax"]) == (right["zmin"], right["zmax"])


@pytest.fixture(scope="module")
def tuned():
    """Return a comparison in which the scenarios choose different values of m."""
    problems = {
        name: ag.problems.Quadratic(
            np.ones(3), n_workers=4, noise=0.05, heterogeneity=h, x0=[3.0] * 3
        )
        for name, h in (("equal", 0.0), ("different", 3.0))
    }
    result = ag.compare(problems, "linear", ["sync", "m-sync"], seeds=2, until_time=80, target=0.3)
    assert len({s.recipe for s in result.tuning.settings if s.method == "m-sync"}) == 2
    return result


def test_heat_map_shows_the_tuning_trials(tuned):
    for scenario, chart in zip(tuned.scenarios, grid_section(tuned).charts, strict=True):
        table = chart.views[""].table
        shown = {
            (row[0], stepsize): cell
            for row in table.rows
            for stepsize, cell in zip(table.header[1:], row[1:], strict=True)
            if cell != "not tried"
        }
        trials = [t for t in tuned.tuning.trials if t.scenario == scenario.name]
        last = {
            (method_name(t.recipe), f"{t.stepsize:.3g}"): t.time
            for t in sorted(trials, key=lambda t: t.round)
        }
        assert shown.keys() == last.keys()
        chosen = [tuned.tuning.find(scenario.name, method) for method in ("sync", "m-sync")]
        keys = [(method_name(s.recipe), f"{s.stepsize:.3g}") for s in chosen]
        stars = {key: cell for key, cell in shown.items() if "★" in cell}
        assert stars == {key: f"★ {last[key]:.4g}" for key in keys}


def test_bounds_use_each_scenario_s_recipe_and_first_seed(tuned, tmp_path):
    loaded = ag.Comparison.load(tuned.save(tmp_path / "run"))
    for scenario, curves in zip(loaded.scenarios, make_context(loaded, None).curves, strict=True):
        recipe = ag.methods.recipes.parse_recipe("test", curves.recipes["m-sync"])
        assert recipe.label == tuned.tuning.find(scenario.name, "m-sync").recipe
        assert curves.bound_runs["m-sync"] == [loaded.results[scenario.name, "m-sync", 0]]
