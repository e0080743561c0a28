"""Users' names never change which sentences an output has, and papers get no advice."""

import json
import random
import re
from dataclasses import replace
from functools import partial

import pytest

import asgrad as ag
from asgrad._base.notes import with_advice
from asgrad.errors import AsgradWarning
from asgrad.experiments.comparison.storage.files import _parse_scenario
from asgrad.experiments.comparison.views.summary_figure import _make_header
from asgrad.experiments.sweeps.records import SweepPoint
from asgrad.problems.redrawing import NO_REDRAW_METHOD
from support.fake_results import TIME, comparison, line
from support.sweeps import make_sweep

pytestmark = pytest.mark.slow

PHRASES = [
    *(": use fresh gradients", "; try a wider grid", ". Use it", ". If its rate", ": set 2. Add 3"),
    *(". For equal work", ". An easier target", "; give up", ". Fastest", f" {NO_REDRAW_METHOD}"),
]


def render(criterion, names):
    """Return every text output, with the six `names` masked."""
    label, method, first, second, *values = names

    def compare(time):
        lines = [
            line(name, times, panel=panel, edge="largest")
            for panel, own in ((first, time), (second, 5))
            for name, times in (("sync", [20, 30] * 3), (method, [own] * 6))
        ]
        run = comparison(lines, criterion, targets=[0.5])
        notes = [with_advice(f"{method} is odd {i}", "ADVICE") for i in (0, 1, time)]
        scenarios = [
            replace(
                run.scenarios[0], name=name, warnings=[notes[0], notes[i]], redraw_note=f"R{i}."
            )
            for i, name in enumerate((first, second), 1)
        ]
        return replace(run, scenarios=scenarios)

    runs = [compare(24), compare(90)]
    points = [SweepPoint({"case": value}, run) for value, run in zip(values, runs, strict=True)]
    texts = []
    for run in [runs[0], *[make_sweep(*points)] * (criterion == TIME)]:
        exports = (run.to_latex, partial(run.to_markdown, verbose=True), run.to_csv)
        latex, *others = (export(labels={"sync": label}) for export in exports)
        assert "ADVICE" not in latex
        assert all("ADVICE" in text for text in others)
        # Long names move the page breaks and the columns, so only the prose is compared.
        texts += [
            " ".join(re.findall(r"(?m)^(?:\\par\\smallskip)?\\raggedright (.*)", latex)),
            others[0].splitlines()[-1],
        ]
        texts += [others[1], " ".join(re.findall(r"<(?:p|summary)>(.*?)</", run._repr_html_()))]
    texts.append(re.sub(r"(?m)^  .*", "", str(runs[0])))
    texts.append(" ".join(text for text, _ in _make_header(runs[0].rankings[0], 9)))
    assert all("is odd 1" in " ".join(text.split()) for text in texts)
    return [re.findall(r"\w+", re.sub(r"(?s)(Q\d).*?Z", r"\1", text)) for text in texts]


@pytest.mark.parametrize("criterion", [TIME, "loss"])
def test_no_name_changes_the_sentences(criterion):
    rng = random.Random(0)
    expected = render(criterion, [f"Q{i}Z" for i in range(6)])
    for _ in range(6):
        names = [f"Q{i}{rng.choice(PHRASES)} Z" for i in range(6)]
        assert render(criterion, names) == expected, names


@pytest.mark.usefixtures("no_figures")
def test_findings_are_stored_and_older_notes_stay_whole(tmp_path):
    problem, out = ag.problems.Tridiagonal(5, n_workers=2), tmp_path / "run"
    times = ag.times.FromRun(str(tmp_path / "times"), ordered=True)
    ag.simulate("sync", "log-normal:scale=1,sigma=1", n_workers=2, until_time=900).save(times.run)
    with pytest.warns(AsgradWarning, match="often waited"):
        run = ag.compare(problem, times, "sync", steps=9, stepsizes=[0.1], seeds=1, out=out)
    for each in (run, ag.Comparison.load(out)):
        assert "often waited" in each.to_latex()
        assert "asgrad profile" not in each.to_latex()
        texts = [*each.scenarios[0].warnings, *each.rankings[0].sentences()]
        assert set(map(type, texts)) == {str}  # YAML, for one, rejects subclasses
    metadata = json.loads((out / "run.json").read_text("utf-8"))
    del metadata["findings"]
    older = replace(run, scenarios=[_parse_scenario(metadata["panels"][0], metadata)])
    assert "asgrad profile" in older.to_latex()
