"""Tests of `compare`: stepsize selection, saving and interruption."""

from __future__ import annotations

import dataclasses
import os
import threading
import time
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import asgrad as ag
from asgrad._base import system
from asgrad._display.page.document import render_page
from asgrad._report_page import make_context
from asgrad._runs.folder import MANIFEST
from asgrad._runs.toml import to_toml
from asgrad.experiments.comparison.measuring.horizon import Horizon
from asgrad.experiments.comparison.measuring.lanes import Key
from asgrad.experiments.comparison.replays import executor

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def problem():
    """A small noisy quadratic: noise makes the seeds differ."""
    return ag.problems.Quadratic(
        np.linspace(0.1, 1.0, 6), n_workers=3, heterogeneity=1.0, noise=0.05
    )


def compare_three(problem, protocol):
    """Return a comparison of three methods, one of them with a stepsize rule."""
    return ag.compare(
        problem,
        ag.times.Normal(),
        ["sync", "pure", "random+koloskova:stale=drop"],
        stepsizes=[1000.0, 0.02, 0.2],
        seeds=3,
        until_time=200,
        evaluations=20,
        protocol=protocol,
    )


@pytest.fixture(scope="module")
def comparison(problem):
    return compare_three(problem, None)


@pytest.mark.quick
def test_cell_matches_separate_replay(problem, comparison):
    """Evaluations are ten seconds apart, and the last four of twenty are scored."""
    cell = next(c for c in comparison.cells if (c.method, c.seed, c.stepsize) == ("pure", 1, 0.2))
    trace = ag.simulate(ag.methods.Pure(), ag.times.Normal(), n_workers=3, until_time=200, seed=1)
    result = ag.replay(trace, problem, 0.2, evaluations=trace.n_steps)  # every model
    steps_then = [int((trace.step_times <= 10.0 * k).sum()) for k in range(21)]
    norms = result.gradient_norm[steps_then, 0]
    assert cell.gradient_norm == np.median(norms[-4:])
    assert cell.loss == np.median(result.loss[steps_then, 0][-4:])
    assert (cell.n_steps, cell.tau_max) == (trace.n_steps, trace.summary.tau_max)
    saved = comparison.results["", "pure", 1]
    lane = saved.stepsizes.tolist().index(0.2)
    np.testing.assert_array_equal(saved.gradient_norm[:, lane], norms)
    np.testing.assert_array_equal(saved.times, np.linspace(0, 200, 21))
    np.testing.assert_array_equal(saved.steps, steps_then)


@pytest.mark.long
def test_scenarios_with_different_times_match_separate_comparisons(problem, error_line):
    options = {"stepsizes": [0.02, 0.2], "seeds": 1, "until_time": 50, "evaluations": 5}
    times = {"even": "fixed", "uneven": "linear"}
    both = ag.compare(problem, times, ["pure", "sync"], **options)
    for name, each in times.items():
        alone = ag.compare(problem, each, ["pure", "sync"], **options)
        for method in ("pure", "sync"):
            np.testing.assert_array_equal(
                both.results[name, method, 0].gradient_norm,
                alone.results["", method, 0].gradient_norm,
            )
    assert both.traces["pure", 0].header.times == "fixed"  # from the first scenario
    text = error_line(lambda: ag.compare({"a": problem}, times, "pure", **options))
    assert text == (
        "compare: the keys of times must match the problem names (a), got even, uneven."
    )


def test_link_times_depend_on_each_scenarios_model_size():
    """At 100 B/s, 4 float64 values take 0.32 s each way and 40 take 3.2 s.

    Rounds last 1.64 s and 7.4 s, so 37 s hold 22 and 5 of them.
    """
    problems = {str(dim): ag.problems.Tridiagonal(dim, n_workers=2) for dim in (40, 4)}
    comparison = ag.compare(
        problems, "fixed+links:bandwidth=100", ["sync", "ad-psgd"], stepsizes=[0.1], seeds=1,
        until_time=37,
    )  # fmt: skip
    steps = {cell.panel: cell.n_steps for cell in comparison.cells if cell.method == "sync"}
    assert steps == {"40": 5, "4": 22}
    assert [panel.name for panel in comparison.traced] == ["40"]
    sent = [note for note in comparison.notes if note.startswith("Sent between workers (")]
    assert len(sent) == 2
    text = render_page(replace(make_context(comparison, None), draw_summary=bytes))
    assert "Only the workers of 40 are shown" in text
    assert text.count("AD-PSGD</th><td>0.1</td><td>—</td><td>—") == 1  # its theorem needs a trace


def test_notes_report_encoded_bytes():
    """A gradient is 100 float64 values, or ten values with 4-byte indices.

    Each of five steps uses one job of four gradients, or two jobs while the third is canceled.
    """
    problem = ag.problems.Quadratic(np.linspace(0.1, 1, 100), n_workers=3)
    options = {"steps": 5, "seeds": 1, "stepsizes": [0.1]}
    comparison = ag.compare(
        problem, "fixed", ["m-sync:m=2", "pure+top-k:k=10+accumulation"], **options
    )
    (sent,) = (note for note in comparison.notes if note.startswith("Sent"))
    assert sent.endswith(
        ": m-sync:m=2 800 B per job, 8 kB in total; pure+accumulation+top-k:k=10 120 B per "
        "job, 600 B in total."
    )
    assert {line.method: line.n_computed for line in comparison.lines} == {
        "m-sync:m=2": 10,
        "pure+accumulation+top-k:k=10": 20,
    }


def test_scenarios_share_traces_if_links_have_only_latency(problem):
    problems = {"6": problem, "4": ag.problems.Tridiagonal(4, n_workers=problem.n_workers)}
    times = "fixed+links:latency=1"
    comparison = ag.compare(problems, times, ["sync"], stepsizes=[0.1], seeds=1, until_time=9)
    assert [panel.name for panel in comparison.traced] == ["6", "4"]


def test_diverged_stepsize_is_marked_and_not_chosen(comparison):
    for cell in comparison.cells:
        assert (cell.status == "diverged") == (cell.stepsize == 1000.0)
        assert not (cell.chosen and cell.status == "diverged")
    assert {line.method for line in comparison.lines} == {c.method for c in comparison.cells}
    assert all(line.stepsize in (0.02, 0.2) for line in comparison.lines)


def test_grid_is_complete_and_best_median_is_chosen(problem):
    """3 methods × 3 stepsizes × 3 seeds."""
    comparison = compare_three(problem, "grid")
    assert len(comparison.cells) == 27
    frame = pd.DataFrame([vars(cell) for cell in comparison.cells])
    for _, cells in frame.groupby("method"):
        medians = cells[cells.status == "finished"].groupby("stepsize").gradient_norm.median()
        assert set(cells[cells.chosen].stepsize) == {medians.idxmin()}


@pytest.mark.long
def test_network_is_compared_by_loss(error_line):
    networks = pytest.importorskip("asgrad.problems.networks")
    problem, times = networks.digits_mlp(2), ag.times.Linear()
    options = {"stepsizes": [0.02, 0.3], "steps": 30, "seeds": 2, "evaluations": 2}
    comparison = ag.compare(problem, times, ["sync", "pure"], **options)
    for method in ("sync", "pure"):
        cells = [cell for cell in comparison.cells if cell.method == method]
        medians = {
            stepsize: np.median([cell.loss for cell in cells if cell.stepsize == stepsize])
            for stepsize in (0.02, 0.3)
        }
        assert {c.stepsize for c in cells if c.chosen} == {min(medians, key=medians.get)}
    assert comparison.plot().axes[0].get_ylabel() == "loss"
    text = error_line(
        lambda: ag.compare(problem, times, ["pure"], metric="gradient_norm", **options)
    )
    assert "build it with gradient_norm=True" in text


@pytest.mark.quick
def test_default_target_follows_tuned_sync(problem):
    comparison = compare_three(problem, "grid")
    chosen = [c.gradient_norm for c in comparison.cells if c.method == "sync" and c.chosen]
    (panel,) = comparison.scenarios
    assert panel.targets == [1.25 * np.median(chosen)]
    for cell in comparison.cells:
        if cell.chosen and np.isfinite(cell.times_to_target[0]):
            result = comparison.results["", cell.method, cell.seed]
            lane = int(np.flatnonzero(result.stepsizes == cell.stepsize)[0])
            met = result.gradient_norm[:, lane] <= panel.targets[0]
            first = int(np.flatnonzero(met)[0])
            trace = comparison.traces[cell.method, cell.seed]
            assert cell.times_to_target[0] == trace.step_times[result.steps[first] - 1]


@pytest.mark.quick
def test_save_and_load_round_trip(comparison, tmp_path):
    folder = comparison.save(tmp_path / "deep" / "run")
    results = pd.read_parquet(folder / "results.parquet")
    assert len(results) == 27
    assert results.chosen.sum() == 9
    metrics = pd.read_parquet(folder / "metrics.parquet")
    assert len(metrics) == 3 * 3 * 3 * 21
    marked = metrics[metrics.chosen].groupby(["method", "time"])
    assert (marked.seed.nunique() == 3).all()  # at common times: ready to plot
    assert len(marked) == 3 * 21
    for name in ("convergence", "delays", "gantt"):
        assert (folder / "figures" / f"{name}.png").is_file()
    stored = ag.Comparison.load(folder)
    assert repr(stored.lines) == repr(comparison.lines)  # NaN accuracies are equal as text
    assert str(stored) == str(comparison)
    assert stored.complete
    assert dict(stored.traces).keys() == comparison.traces.keys()
    assert all(stored.traces[key].equals(trace) for key, trace in comparison.traces.items())
    assert stored.results.keys() == comparison.results.keys()
    for key, result in comparison.results.items():
        for name in ("steps", "times", "gradients", "loss", "gradient_norm", "stepsizes", "status"):
            np.testing.assert_array_equal(getattr(stored.results[key], name), getattr(result, name))
    assert [p.name for p in folder.parent.iterdir()] == ["run"]


def test_save_overwrites_only_runs_and_only_on_request(comparison, tmp_path, error_line):
    comparison.save(tmp_path / "run")
    before = (tmp_path / "run" / "run.json").stat().st_ino
    assert "overwrite=True" in error_line(lambda: comparison.save(tmp_path / "run"))
    assert (tmp_path / "run" / "run.json").stat().st_ino == before
    comparison.save(tmp_path / "run", overwrite=True)
    assert (tmp_path / "run" / "run.json").stat().st_ino != before
    folder = tmp_path / "mine"
    folder.mkdir()
    (folder / "thesis.tex").write_text("years of work")
    assert "is not an asgrad comparison" in error_line(
        lambda: comparison.save(folder, overwrite=True)
    )
    assert (folder / "thesis.tex").read_text() == "years of work"


def test_save_on_full_disk_leaves_nothing(comparison, tmp_path, monkeypatch):

    def full(descriptor):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(ag.AsgradError, match="No space left on device"):
        comparison.save(tmp_path / "run")
    assert list(tmp_path.iterdir()) == []


def test_damaged_run_is_rejected(comparison, tmp_path):
    folder = comparison.save(tmp_path / "run")
    (folder / "results.parquet").write_bytes(b"PAR1 nonsense")
    with pytest.raises(ag.AsgradError, match="is damaged"):
        ag.Comparison.load(folder)
    (folder / "results.parquet").unlink()
    with pytest.raises(ag.AsgradError, match="is damaged: the file is missing"):
        ag.Comparison.load(folder)
    (folder / MANIFEST).unlink()
    with pytest.raises(ag.AsgradError, match="no finished comparison found"):
        ag.Comparison.load(folder)
    (folder / "run.json").unlink()
    with pytest.raises(ag.AsgradError, match="no asgrad run found"):
        ag.Comparison.load(folder)


@pytest.mark.usefixtures("grid_protocol")
def test_interrupt_keeps_finished_methods(problem, monkeypatch):
    """Ctrl-C arrives when sync has finished and pure has not."""
    real_replay, real_wait = executor.replay, executor.wait
    interrupted = threading.Event()
    ended = set()

    def replay(trace, *arguments, **options):
        if trace.header.method == "pure":
            interrupted.wait(120)
            raise executor.Interrupted
        return real_replay(trace, *arguments, **options)

    def wait(pending, **options):
        comparison = real_wait(pending, timeout=0.01, **options)
        ended.update(comparison.done)
        if sum(future.result().stepsizes.size for future in ended) == 4:  # all lanes of sync
            interrupted.set()
            raise KeyboardInterrupt
        return comparison

    monkeypatch.setattr(executor, "replay", replay)
    monkeypatch.setattr(executor, "wait", wait)
    comparison = ag.compare(
        problem, ag.times.Linear(), ["sync", "pure"], stepsizes=[0.1, 0.2, 0.3, 0.4],
        seeds=1, until_time=100, threads=2,
    )  # fmt: skip
    assert not comparison.complete
    assert {line.method for line in comparison.lines} == {"sync"}
    assert len(comparison.cells) == 4
    assert set(comparison.traces) == {("sync", 0)}


@pytest.mark.usefixtures("grid_protocol")
def test_grid_is_extended_at_the_edge(problem):
    """With exact gradients of f = x²/2, each doubling up to γ = 1 helps, and γ = 2 oscillates.

    From 1/16 and 1/8 the grid grows by 1/4 and 1/2, then 1 and 2. Limited to two extensions, it
    stops at 1/2.
    """
    exact = ag.problems.Quadratic(np.ones(2), n_workers=2, noise=0.0)
    settings = {"stepsizes": [1 / 16, 1 / 8], "seeds": 1, "steps": 12}
    (line,) = ag.compare(exact, "fixed", "sync", max_grid_extensions=6, **settings).lines
    assert (line.stepsize, line.edge) == (1.0, "")
    comparison = ag.compare(exact, "fixed", "sync", max_grid_extensions=2, **settings)
    assert comparison.results["", "sync", 0].stepsizes.tolist() == [1 / 16, 1 / 8, 1 / 4, 1 / 2]
    assert (comparison.lines[0].stepsize, comparison.lines[0].edge) == (0.5, "largest")
    (line,) = ag.compare(
        exact, "fixed", "sync", **settings
    ).lines  # an explicit grid is not extended
    assert (line.stepsize, line.edge) == (1 / 8, "largest")
    down = ag.compare(
        exact, "fixed", "sync", max_grid_extensions=3, **{**settings, "stepsizes": [4.0, 8.0]}
    )
    assert down.lines[0].stepsize == 1.0  # 4 and 8 diverge, 2 oscillates
    # FedAsync's α is a fraction: larger is better here, but it is capped at 1.
    settings["stepsizes"] = [0.3, 0.6]
    (line,) = ag.compare(exact, "fixed", "fedasync:0.5", max_grid_extensions=2, **settings).lines
    assert (line.stepsize, line.edge) == (1.0, "")


@pytest.mark.usefixtures("grid_protocol")
def test_no_improvement_gives_no_target():
    """Starting at the optimum of a noisy problem, every step makes things worse."""

    class Done(ag.problems.Quadratic):
        """Starts at the minimizer."""

        @property
        def x0(self):
            """The minimizer of f = ‖x‖²/2 − b·x."""
            return self.vectors.mean(axis=0)

    noisy = Done(np.ones(2), n_workers=2, noise=1.0)
    comparison = ag.compare(noisy, "fixed", ["sync", "pure"], seeds=1, until_time=20)
    assert [line.helps for line in comparison.lines] == [False, False]
    assert comparison.scenarios[0].start["gradient_norm"] < 1e-15
    assert comparison.scenarios[0].targets == []
    sizes = {result.stepsizes.size for result in comparison.results.values()}
    assert min(sizes) > 8  # smaller ones were tried
    text = str(comparison)
    assert "No improvement in gradient norm at any stepsize: sync, pure." in text
    assert "Target: none, because no method improved." in comparison.notes
    assert "gradient norm after 20 simulated seconds, without a target." in text


@pytest.mark.long
def test_several_problems_match_separate_comparisons(problem):
    other = ag.problems.Quadratic(np.linspace(0.2, 2.0, 6), n_workers=3, noise=0.05)
    settings = {"seeds": 2, "until_time": 60, "evaluations": 10}
    both = ag.compare({"one": problem, "two": other}, "linear", ["sync", "pure"], **settings)
    for name, alone in (("one", problem), ("two", other)):
        single = ag.compare(alone, "linear", ["sync", "pure"], **settings)
        cells = [dataclasses.replace(c, panel="") for c in both.cells if c.panel == name]
        assert repr(cells) == repr(single.cells)
    assert [panel.name for panel in both.scenarios] == ["one", "two"]
    assert list(both.traces) == [(m, s) for m in ("sync", "pure") for s in (0, 1)]
    assert "\none. No verdict" in str(both)
    assert "<h3>two. No verdict" in both._repr_html_()
    uneven = ag.problems.Quadratic(np.ones(2), n_workers=2)
    with pytest.raises(ag.AsgradError, match="the same number of workers"):
        ag.compare({"one": problem, "two": uneven}, "linear", ["sync"], **settings)


@pytest.mark.quick
def test_selection_by_time_to_target(problem):
    """The best stepsize has the lowest median time to the first target."""
    comparison = ag.compare(
        problem, "linear", ["pure"], stepsizes=[0.02, 0.1, 0.5], seeds=3, until_time=100,
        metric="time_to_target", target=[0.9, 1.5],
    )  # fmt: skip
    assert comparison.scenarios[0].targets == [1.5, 0.9]  # the easiest first
    times = np.array(
        [[c.times_to_target[0] for c in comparison.cells if c.seed == s] for s in range(3)]
    )
    medians = np.median(times, axis=0)
    best = int(np.argmin(medians))
    (line,) = comparison.lines
    assert line.stepsize == [0.02, 0.1, 0.5][best]
    column = times[:, best]
    assert line.times_to_target[0] == (medians[best], column.min(), column.max())


@pytest.mark.usefixtures("grid_protocol")
def test_default_metric_follows_the_problem(problem):

    class Dead(type(problem)):
        """Uses the loss as its default metric."""

        default_metric = "loss"

    twin = Dead(np.linspace(0.1, 1.0, 6), n_workers=3, heterogeneity=1.0, noise=0.05)
    settings = {"stepsizes": [0.02, 0.2], "seeds": 1, "until_time": 50}
    comparison = ag.compare(twin, "linear", ["sync"], **settings)
    assert (comparison.rule.criterion, comparison.rule.metric_name) == ("loss", "loss")
    assert ag.compare(
        twin, "linear", "sync", metric="gradient_norm", **settings
    ).rule.criterion == ("gradient_norm")
    with pytest.raises(ag.AsgradError, match="its accuracy is not defined"):
        ag.compare(twin, "linear", "sync", metric="accuracy", **settings)


def test_instance_name_distinguishes_methods(problem):

    class Every(ag.Method):
        """Step with every k-th gradient, drop the others."""

        def __init__(self, k):
            self.k, self.name = k, f"every-{k}"

        def start(self, server):
            self.n = 0
            for worker in range(server.n_workers):
                server.assign(worker)

        def arrive(self, server, worker, read_step):
            self.n += 1
            if self.n % self.k == 0:
                server.apply()
                server.take_step()
            else:
                server.drop()
            server.assign(worker)

    comparison = ag.compare(
        problem, "linear", [Every(1), Every(2)], stepsizes=[0.1], seeds=1, until_time=20
    )
    assert {line.method: line.n_steps for line in comparison.lines} == {
        "every-1": 36,
        "every-2": 18,
    }
    broken = Every(1)
    broken.name = "two\nlines"
    with pytest.raises(ag.AsgradError, match="a method's name must be a single line"):
        ag.compare(problem, "linear", [broken], stepsizes=[0.1], seeds=1, until_time=20)


def test_evaluations_use_the_latest_model(problem):
    """Sync steps at 3, 6 and 9 s, so evaluating every second gives a staircase."""
    comparison = ag.compare(
        problem,
        "linear",
        "sync",
        stepsizes=[0.1],
        seeds=1,
        until_time=10,
        evaluations=10,
        evaluation_jitter=False,
    )
    result = comparison.results["", "sync", 0]
    assert result.steps.tolist() == [0, 0, 0, 1, 1, 1, 2, 2, 2, 3, 3]
    assert result.times.tolist() == list(range(11))
    assert len(set(result.loss[:, 0])) == 4


def test_repr_frame_and_plot(comparison):
    assert len(repr(comparison)) < 200
    assert "3 methods over 3 seeds; no clear winner" in repr(comparison)
    frame = comparison.to_frame()
    assert len(frame) == 3 * 3 * 3 * 21
    assert {"method", "seed", "stepsize", "time", "step", "gradient_norm", "chosen"} <= {*frame}
    figure = comparison.plot()
    assert len(figure.axes) == 2


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"methods": []}, "at least one method"),
        ({"methods": ["pure", "pure"]}, "given twice"),
        ({"stepsizes": []}, "at least one stepsize"),
        ({"stepsizes": [0.0]}, "stepsize must be finite and > 0"),
        ({"seeds": 0}, "seeds must be an integer >= 1"),
        ({"seeds": [1, 1]}, "non-empty and distinct"),
        ({"target": -1.0}, "target must be finite and > 0"),
        ({"until_time": None}, "compare: a limit is required; pass until_time"),
        ({"methods": ["ringmster"]}, "Did you mean 'ringmaster'"),
        ({"methods": None}, "methods must be a list of methods, got None"),
        ({"methods": 3}, "methods must be a list of methods, got 3"),
    ],
)
def test_invalid_argument_gives_one_line_error(problem, change, message):
    arguments = {"methods": ["pure"], "stepsizes": [0.1], "until_time": 10.0, **change}
    methods = arguments.pop("methods")
    with pytest.raises(ag.AsgradError, match=message) as caught:
        ag.compare(problem, ag.times.Linear(), methods, **arguments)
    assert "\n" not in str(caught.value)


def test_smoothness_may_be_unknown_but_not_invalid():
    class Flat(ag.Problem):
        """f = 0."""

        n_workers, dim = 2, 1

        def gradient(self, x, worker, draw=0, rng=None):
            """0."""
            return np.zeros(1)

        def loss(self, x):
            """0."""
            return 0.0

        def full_gradient(self, x):
            """0."""
            return np.zeros(1)

    comparison = ag.compare(Flat(), ag.times.Linear(), ["pure"], until_time=5)
    assert comparison.rankings[0].headline() == "No target was set, because no method improved."
    Flat.smoothness = 0.0
    with pytest.raises(ag.AsgradError, match="pass the stepsizes"):
        ag.compare(Flat(), ag.times.Linear(), ["pure"], until_time=5)


@pytest.mark.parametrize(
    ("noise", "stepsizes", "sync_stepsize"),
    [(0.0, None, 1.0), (0.5, None, 1.0), (0.5, "theory", None)],
)
@pytest.mark.usefixtures("grid_protocol")
def test_default_grid_is_centered_on_theoretical_stepsize(noise, stepsizes, sync_stepsize):
    """With L = 1 and no noise, the descent lemma gives 1/L for `sync`.

    For `pure` it gives the root of L γ + 2 (L γ)² τ_max τ_C = 1; `fedasync` has no theorem. With
    known noise, `sync` gets √(2 F0 n/(L T σ²)) if that is smaller, where F0 = Σ 1/λ / 2 for f = Σ λ
    x²/2 − Σ x, and σ² = d · noise².
    """
    spectrum = np.linspace(0.1, 1.0, 6)
    problem = ag.problems.Quadratic(spectrum, n_workers=3, noise=noise)
    options = {
        "stepsizes": stepsizes,
        "max_grid_extensions": 0,
        "seeds": 1,
        "steps": 4000,
        "evaluations": 2,
    }
    comparison = ag.compare(problem, "linear", ["sync", "pure", "fedasync"], **options)
    summary = comparison.traces["pure", 0].summary
    roots = np.roots([2.0 * summary.tau_max * summary.tau_c, 1.0, -1.0])
    constants = ag.theory.estimate_constants(problem)
    if sync_stepsize is None:
        sync_stepsize = np.sqrt(2 * constants.gap * 3 / (4000 * 6 * noise**2))
        assert sync_stepsize < 0.5
    else:
        pure = comparison.results["", "pure", 0].stepsizes
        assert abs(np.log2(pure[3] / max(roots))) <= 1.0
    sync = comparison.results["", "sync", 0].stepsizes
    assert sync.size == 8
    np.testing.assert_allclose(np.diff(np.log2(sync)), 2.0)
    assert abs(np.log2(sync[3] / sync_stepsize)) <= 1.0
    assert comparison.results["", "fedasync", 0].stepsizes.max() <= 1.0  # α is a fraction


@pytest.mark.usefixtures("grid_protocol")
def test_grid_is_capped_at_largest_stepsize():
    problem = ag.problems.Quadratic([0.001, 0.002], n_workers=2)
    comparison = ag.compare(
        problem,
        "linear",
        "fedasync",
        extra_stepsizes=[0.3, 3.0],
        max_grid_extensions=0,
        seeds=1,
        steps=9,
    )
    grid = comparison.results["", "fedasync", 0].stepsizes
    assert 0.3 in grid
    assert grid.max() == 1.0


@pytest.mark.usefixtures("grid_protocol")
def test_half_and_twice_the_best_are_tried():
    """One step of 1 minimizes ‖x‖²/2. With L declared as 2, the best of 4^k/L is 1/2."""

    class Careful(ag.problems.Quadratic):
        """Declares twice its true L."""

        smoothness = 2.0

    comparison = ag.compare(Careful(np.ones(3), n_workers=2), "fixed", "sync", seeds=1, steps=9)
    tried = comparison.results["", "sync", 0].stepsizes
    assert {0.25, 0.5, 1.0, 2.0} <= set(tried.tolist())
    assert comparison.lines[0].stepsize == 1.0
    assert tried.size == 10


@pytest.mark.usefixtures("grid_protocol")
def test_theory_grid_estimates_unknown_smoothness():
    """The true L is 1."""

    class Silent(ag.problems.Quadratic):
        """A quadratic with unknown L."""

        smoothness = np.nan

    problem = Silent(np.linspace(0.1, 1.0, 6), n_workers=2)
    comparison = ag.compare(
        problem, "linear", "sync", stepsizes="theory", max_grid_extensions=0, seeds=1, steps=9
    )
    np.testing.assert_allclose(comparison.results["", "sync", 0].stepsizes[3], 1.0, rtol=1e-3)


def test_toml_round_trip_omits_none():
    import tomllib

    config = {"data": 'a "b" \\ c', "methods": ["pure:wait=2", "ä"], "steps": None, "alpha": 0.5,
              "resources": [{"a 100": 1.0, "b": 0.5}, {}]}  # fmt: skip
    assert tomllib.loads(to_toml(config)) == {k: v for k, v in config.items() if v is not None}


NOT_RECIPES = [
    ("pure", "sync"),
    (),
    (ag.methods.Pure(), None),
    (ag.methods.Pure(),) * 2,
    ["pure"],
    3,
]


@pytest.mark.parametrize(
    ("override", "text"),
    [
        *(({"methods": [spec]}, "compare: a recipe must be a string") for spec in NOT_RECIPES[1:3]),
        *(({"methods": [spec]}, "compare: a recipe must be a string") for spec in NOT_RECIPES[4:]),
        *(({"methods": [NOT_RECIPES[i]]}, "is a method, not a part") for i in (0, 3)),
        (
            {"stepsizes": [[1, 2], [3]]},
            "or 'theory', got [[1, 2",
        ),
        ({"seeds": [[0], [1, 2]]}, "seeds must be an integer, got [[0], [1, 2]]"),
        ({"seeds": 10**9}, "seeds must be an integer <= 1000000"),
        ({"target": [[0.1, 0.2], 0.3]}, "target must be a number, got [0.1, 0.2]"),
        ({"evaluations": 10**9}, "evaluations would take"),
        ({"until_time": 1e300}, "would take"),
        ({"until_time": "9"}, "until_time must be a number"),
        ({"steps": 2.0}, "steps must be an integer"),
    ],
)
def test_malformed_or_oversized_arguments_are_rejected(override, text, problem, error_line):
    settings = {"methods": ["pure"], "stepsizes": [0.1], "seeds": 1, "until_time": 9, **override}
    assert text in error_line(lambda: ag.compare(problem, "linear", **settings))


def test_cost_estimate_excludes_scheduler_wait(problem, monkeypatch):
    """The process waits thirty years for a CPU at every clock reading."""
    clock, waited = time.perf_counter, [0.0]

    def queued():
        waited.append(waited[-1] + 1e9)
        return waited[-1]

    monkeypatch.setattr(time, "perf_counter", lambda: clock() + waited[-1])
    monkeypatch.setattr(system, "_run_queue_seconds", queued)
    assert ag.simulate("pure", "linear", n_workers=3, steps=200_000).n_steps == 200_000
    comparison = ag.compare(problem, "linear", ["pure"], stepsizes=[0.1], seeds=1, until_time=99)
    assert comparison.complete


@pytest.mark.usefixtures("grid_protocol")
def test_slow_external_gradients_are_rejected_early(monkeypatch, error_line):
    """Each gradient blocks for a minute. Two workers deliver 10 in 5 s, and 1000 in 500 s."""
    settings, clock = [], time.perf_counter

    class Elsewhere(ag.Problem):
        dim, n_workers, smoothness = 2, 2, 1.0

        def gradient(self, x, worker, draw=0, rng=None):
            settings.append(worker)
            return x

        def loss(self, x):
            return float(x @ x) / 2

        def full_gradient(self, x):
            return x

    monkeypatch.setattr(time, "perf_counter", lambda: clock() + 60 * len(settings))
    monkeypatch.setattr(system, "_run_queue_seconds", lambda: 0.0)
    options = {"stepsizes": [0.1], "seeds": 1, "threads": 1}
    text = error_line(lambda: ag.compare(Elsewhere(), "fixed", ["pure"], until_time=500, **options))
    assert "1,000 gradients, 17 hours" in text
    assert len(settings) < 5
    ag.compare(Elsewhere(), "fixed", ["pure"], until_time=5, **options)


@pytest.mark.parametrize("name", ["a\nb", "nul\0", "\ud800"])
def test_unprintable_problem_name_is_rejected(name, problem, error_line):
    text = error_line(lambda: ag.compare({name: problem}, "linear", ["pure"], until_time=9))
    assert "a problem's name must be a single line" in text


@pytest.mark.parametrize(
    ("attribute", "value", "text"),
    [
        ("smoothness", "3", "Mine: smoothness must be a number, got '3'"),
        ("default_metric", "speed", "unknown measure of a problem 'speed'"),
    ],
)
def test_invalid_problem_attribute_is_rejected(attribute, value, text, error_line):
    kind = type("Mine", (ag.problems.Quadratic,), {attribute: value})
    custom = kind(np.ones(2), n_workers=2)
    options = {"stepsizes": [0.1], "until_time": 9}
    assert text in error_line(lambda: ag.compare(custom, "linear", ["pure"], **options))


def test_numpy_scalars_can_be_saved(problem, tmp_path):
    ag.compare(
        problem, "linear", ["pure"], stepsizes=np.array([0.1], np.float32), seeds=np.int64(1),
        steps=np.int64(5), until_time=np.float32(9), window=np.float32(0.5), target=np.float32(0.5),
        evaluations=np.int64(2), out=tmp_path / "run",
    )  # fmt: skip
    assert ag.Comparison.load(tmp_path / "run").horizon == Horizon(5, 9.0, 2, jitter=True)


@pytest.mark.usefixtures("grid_protocol")
def test_interrupt_during_extension_keeps_common_stepsizes(problem, monkeypatch):
    """One seed has the new stepsize cached, and the other does not."""
    settings = {"stepsizes": [0.01], "until_time": 50, "threads": 1}
    before = ag.compare(problem, "linear", ["sync"], **{**settings, "stepsizes": [0.02]}, seeds=1)
    real, known = executor.ReplayPool._submit, before.results["", "sync", 0]

    def submit(self, request, waiting):
        if 0.02 in request.stepsizes:
            if request.key.seed == 1:
                raise KeyboardInterrupt
            self.cached[Key("", "sync", 0)] = known
        return real(self, request, waiting)

    monkeypatch.setattr(executor.ReplayPool, "_submit", submit)
    comparison = ag.compare(problem, "linear", ["sync"], **settings, seeds=2, max_grid_extensions=1)
    assert not comparison.complete
    saved = [result.stepsizes.tolist() for result in comparison.results.values()]
    assert saved == [[0.005, 0.01]] * 2  # the grid was also extended downward


@pytest.mark.usefixtures("grid_protocol")
def test_interrupt_omits_scenario_without_results(problem, monkeypatch):
    settings = {"stepsizes": [0.01], "until_time": 50, "seeds": 1, "target": 1e-3}
    before = ag.compare({"first": problem}, "linear", ["sync"], **settings)
    real = executor.ReplayPool._submit

    def submit(self, request, waiting):
        if request.key.scenario == "second":
            raise KeyboardInterrupt
        self.cached.update(before.results)
        return real(self, request, waiting)

    monkeypatch.setattr(executor.ReplayPool, "_submit", submit)
    problems = {"first": problem, "second": problem}
    comparison = ag.compare(problems, "linear", ["sync"], **settings)
    assert [panel.name for panel in comparison.scenarios] == ["first"]
    assert comparison._repr_html_().count("<table>") == 2  # the second has all columns


def test_links_carry_encoded_gradients(tmp_path):
    """At 100 B/s, a model or gradient of 40 float64 values takes 3.2 s.

    Top-k with k = 2 sends two values and two int32 indices, 24 bytes, in 0.24 s. Worker 0 computes
    a gradient in 1 s.
    """
    problem = ag.problems.Tridiagonal(40, n_workers=2)
    recipes = ["pure", "pure+top-k:k=2,feedback=true", "fedbuff:size=2,local_steps=3+rand-k:k=4"]
    comparison = ag.compare(
        problem, "linear+links:bandwidth=100+away:workers=1,begins=20,ends=30", recipes,
        stepsizes=[0.1], seeds=1, until_time=60, out=tmp_path / "run",
    )  # fmt: skip
    first = {label: trace.jobs.arrival_time[0] for (label, _), trace in comparison.traces.items()}
    code = 4 * (8 + 4) / 100
    np.testing.assert_allclose(
        list(first.values()), [3.2 + 1 + 3.2, 3.2 + 1 + 0.24, 3.2 + 3 + code]
    )
    assert all(trace.absences.worker.tolist() == [1] for trace in comparison.traces.values())
    loaded = ag.Comparison.load(tmp_path / "run")
    for key, trace in comparison.traces.items():
        assert loaded.traces[key].equals(trace)
        assert comparison.results["", key[0], 0].loss.tobytes() == (
            loaded.results["", key[0], 0].loss.tobytes()
        )
