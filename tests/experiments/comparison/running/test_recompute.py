"""`recompute` replaces the runs of some methods, and keeps those of the others."""

from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest

import asgrad as ag
from asgrad._base.migrations.comparisons import CORRECTIONS
from asgrad._runs.folder import read_run_json, write_metadata
from asgrad.errors import AsgradWarning
from asgrad.experiments.comparison.storage.writer import ComparisonWriter
from asgrad.training.workers.ray.connection import connect
from compat.stored_files import unchanged
from support.short_jobs import Killed, assert_same_bits, run_in_short_jobs, save_at_every_step

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_figures")]
PROBLEM = ag.problems.Tridiagonal(6, n_workers=4, noise=0.01)
OPTIONS = {"until_time": 40, "evaluations": 4, "metric": "gradient_norm", "seeds": 2, "threads": 1}


def make_methods(sign):
    """With a positive `sign`, the rule amplifies stale messages, which is a bug."""

    @dataclass(frozen=True)
    class Outer(ag.Aggregator):
        power: float | None = None

        def receive(self, server, message, job):
            return message * (1 + server.step - job.step) ** (sign * (self.power or 0))

        def tuning_range(self, n_workers):
            return ag.methods.TuningRange("power", [0, 1], minimum=0, maximum=1)

    return {"sync": "sync", "ours": ("pure", Outer())}


def compare(sign, **options):
    options = OPTIONS | {"tuning_runs": 6, "tune_momentum": False} | options
    return ag.compare(PROBLEM, "fixed:1,1,8,20", make_methods(sign), **options)


def sweep(sign, **options):
    options = OPTIONS | {"tuning_runs": 3, "vary": {"until_time": [20, 30]}} | options
    return ag.sweep(PROBLEM, "linear", make_methods(sign), progress=False, **options)


def assert_same_runs(actual, expected):
    """Include the tuning runs, because tuning may choose a setting that an edit does not affect."""
    if isinstance(actual, ag.Sweep):
        for point, other in zip(actual.points, expected.points, strict=True):
            assert_same_runs(point.comparison, other.comparison)
    else:
        assert actual.to_frame().equals(expected.to_frame())
        assert not actual.tuning or repr(actual.tuning.trials) == repr(expected.tuning.trials)


@pytest.fixture
def computed(monkeypatch):
    """The method of each replay that is saved. The number `limit` of them ends a job."""

    class Methods(list):
        limit = None

    methods, save = Methods(), ComparisonWriter.save_piece

    def save_piece(writer, key, result, method):
        save(writer, key, result, method)
        methods.append(method)
        if len(methods) == methods.limit:
            raise Killed

    monkeypatch.setattr(ComparisonWriter, "save_piece", save_piece)
    return methods


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"tuning_runs": None, "protocol": "grid"},
        pytest.param(
            {"tuning_runs": None, "tune_momentum": True, "target": 0.3, "seeds": None},
            marks=pytest.mark.long,
        ),
    ],
)
def test_corrected_rule_is_tuned_again(options, tmp_path, computed, error_line):
    run = partial(compare, out=tmp_path / "run", resume="auto", **options)
    run(1)
    assert set(computed) == {"sync", "ours"}
    assert "recompute=['ours']" in error_line(lambda: run(-1))
    computed.clear()
    corrected = run(-1, recompute=["ours"])
    assert "ours" in computed
    assert "sync" not in computed or "target" in options  # a close pair may get further seeds
    assert_same_runs(corrected, expected := compare(-1, **options))
    assert str(corrected) == str(expected) == str(run(-1))


def test_old_runs_stay_until_the_new_ones_are_stored(tmp_path, computed):
    run = partial(compare, out=tmp_path / "run", resume="auto")
    run(1)
    computed.limit = len(computed) + 2
    with unchanged(tmp_path / "run"), pytest.raises(Killed):
        run(-1, recompute="ours")
    assert_same_runs(run(-1), compare(-1))  # the folder remembers what is being recomputed


@pytest.mark.parametrize("study", [compare, pytest.param(sweep, marks=pytest.mark.long)])
@pytest.mark.parametrize("is_finished", [False, True])
def test_requeued_job_continues_to_recompute(study, is_finished, tmp_path, computed):
    run = partial(study, out=tmp_path / "run", resume="auto")
    computed.limit = None if is_finished else 11
    with suppress(Killed):
        run(1)
    assert "ours" in computed
    for _ in range(9):
        computed.clear()
        computed.limit = 4
        with suppress(Killed):
            result = run(-1, recompute="ours")
            break
    else:
        pytest.fail("The jobs make no progress.")
    assert_same_runs(result, study(-1))


def test_second_edit_starts_the_recomputation_again(tmp_path, computed, error_line):
    run = partial(compare, out=tmp_path / "run", resume="auto")
    run(1)
    computed.limit = len(computed) + 5
    with pytest.raises(Killed):
        run(2, recompute="ours")
    assert "sign changed" in error_line(lambda: run(-1))
    assert_same_runs(run(-1, recompute="ours"), compare(-1))


def test_method_with_another_trace_can_be_recomputed(tmp_path):
    def run(base, **options):
        method = type("Mine", (base,), {"name": "mine"})()
        return ag.compare(PROBLEM, "linear", [method, "ace"], stepsizes=[0.1], **OPTIONS | options)

    run(ag.methods.Pure, out=tmp_path / "run")
    edited = run(ag.methods.Sync, out=tmp_path / "run", resume=True, recompute="mine")
    assert_same_bits(edited, run(ag.methods.Sync))


def make_study(config):
    def gradient(x, worker):
        return x - config["shift"] * (x[0] > 0.2) - 1

    problem = ag.Problem(gradient=gradient, loss=lambda x: np.sum((x - 1) ** 2), dim=2, n_workers=3)
    options = {"stepsizes": [0.02], "steps": 40, "seeds": 1, "metric": "loss", "threads": 1}
    return partial(ag.compare, problem, "linear", "pure", evaluations=8, **options)


@pytest.mark.parametrize("target", [None, 1.5])
def test_sweep_finds_its_default_target_again_with_the_runs_behind_it(target, tmp_path):
    def run(rate, **options):
        problem = ag.Problem(
            gradient=lambda x: rate * (x - 1),
            loss=lambda x: np.sum((x - 1) ** 2),
            dim=2,
            n_workers=3,
        )
        options |= {"stepsizes": [0.05], "until_time": 40, "evaluations": 10, "seeds": 1}
        options |= {"vary": {"window": [0.2]}, "progress": False, "force": True}
        return ag.sweep(problem, "linear", "sync", **options)

    old = run(0.2, out=tmp_path / "run", target=target)
    new = run(1, out=tmp_path / "run", resume=True, recompute="sync")
    assert new.target == run(1, target=target).target
    assert (new.target == old.target) == (target is not None)


def test_checkpoint_survives_an_edit_and_is_not_reused_by_recompute(tmp_path, error_line):
    with save_at_every_step(n_saves=30), pytest.raises(Killed):
        make_study({"shift": 1})(out=tmp_path / "run")
    edited = partial(make_study({"shift": 2}), out=tmp_path / "run", resume=True)
    with unchanged(tmp_path):
        assert "config['shift'] changed" in error_line(edited)
    assert_same_bits(edited(recompute="pure"), make_study({"shift": 2})())


@pytest.mark.parametrize("recompute", [(), "pure"])
def test_jobs_with_other_ids_keep_their_checkpoints(recompute, tmp_path):
    ids = iter(range(99))

    def run_job(**options):
        study = make_study({"shift": 1, "job_id": next(ids)})
        return study(ignore_changes="job_id", recompute=recompute, **options)

    assert_same_bits(run_in_short_jobs(run_job, tmp_path, n_saves=15), make_study({"shift": 1})())


def test_late_counter_is_no_edit_after_an_interruption(tmp_path):
    counts = {"late": 0}

    def gradient(x, worker):
        counts["late"] += int(x[0] > 0.3)
        return x - 1

    problem = ag.Problem(gradient=gradient, loss=np.sum, dim=2, n_workers=3)
    options = {"stepsizes": [0.02], "steps": 40, "seeds": 1, "metric": "loss", "threads": 1}
    run = partial(ag.compare, problem, "linear", "pure", evaluations=8, **options)
    assert_same_bits(run_in_short_jobs(run, tmp_path, n_saves=15), run())


def edit_metadata(folder, edit):
    for path in folder.rglob("run.json"):
        metadata = read_run_json(path.parent)
        if "code" in metadata:
            edit(metadata)
            write_metadata(path.parent, metadata)


@pytest.mark.parametrize(
    "edit",
    [lambda run: run.pop("code"), lambda run: run["code"].update(format="2 cpython-311")],
)
def test_run_without_a_comparable_digest_needs_a_decision(edit, tmp_path, computed, error_line):
    run = partial(compare, 1, out=tmp_path / "run", resume="auto")
    expected = str(run())
    edit_metadata(tmp_path, edit)
    with unchanged(tmp_path):
        text = error_line(partial(run, ignore_changes="sign"))
    assert "cannot be compared" in text
    assert "recompute=['ours']" in text
    computed.clear()
    assert str(run(ignore_changes=True)) == str(run()) == expected
    assert not computed


@pytest.mark.parametrize("study", [compare, sweep])
def test_outdated_run_is_returned_only_for_its_code(study, tmp_path, error_line):
    run = partial(study, out=tmp_path / "run", resume="auto")
    expected = run(1).to_frame()
    edit_metadata(tmp_path, lambda run: run["asked"].update({CORRECTIONS: ["a rule"]}))
    with unchanged(tmp_path):
        assert "sign changed, which affects ours" in error_line(lambda: run(-1))
        assert "cannot extend" in error_line(lambda: run(-1, recompute="ours"))
        for call in (lambda: run(1), lambda: run(-1, ignore_changes="sign")):
            with pytest.warns(AsgradWarning, match="this is the stored result"):
                assert call().to_frame().equals(expected)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"recompute": "our"}, "ours"),
        ({"recompute": "ours", "resume": False}, "require resume"),
        ({"ignore_changes": True, "resume": False}, "require resume"),
        ({"recompute": True}, "recompute must be a list of methods"),
        ({"ignore_changes": [3]}, "must be True or names"),
        ({"ignore_changes": ""}, "must be True or names"),
    ],
)
@pytest.mark.parametrize("study", [compare, sweep])
def test_invalid_remedy(study, options, text, tmp_path, error_line):
    options = {"out": tmp_path / "run", "resume": "auto"} | options
    assert text in error_line(lambda: study(1, **options))
    assert not list(tmp_path.iterdir())


@pytest.mark.long
def test_suite_recomputes_one_method(tmp_path, computed, error_line):
    def run(factor, **options):
        class Scaled(ag.Aggregator):
            def direction(self, server, total):
                return factor * total

        options |= {"scenarios": "equal-labels", "resume": "auto", "progress": False}
        return ag.suite(["sync", ("sync", Scaled())], out=tmp_path, **options)

    before = run(1)
    assert "recompute=['sync+Scaled']" in error_line(lambda: run(4))
    computed.clear()
    after = run(4, recompute="sync+Scaled")
    assert set(computed) == {"sync+Scaled"}
    old, new = (result.settings["sync+Scaled", "equal-labels"] for result in (before, after))
    assert old.stepsize / 8 <= new.stepsize <= old.stepsize / 2


@pytest.mark.long
def test_point_that_runs_whole_on_ray_keeps_its_digests(tmp_path, error_line):
    def run(weight):
        class Mine(ag.Method):
            def start(self, server):
                server.assign(0)

            def arrive(self, server, worker, read_step):
                server.apply(weight=weight)
                server.take_step()
                server.assign(worker)

        options = {"scenarios": "equal-labels", "resume": "auto", "progress": False, "on": "ray"}
        return ag.suite([Mine()], out=tmp_path, **options)

    with closing(connect(pytest.importorskip("ray"), "local", 2)):
        run(1)
        assert "weight changed" in error_line(lambda: run(2))


def test_methods_of_loaded_runs(tmp_path, error_line):
    """A recipe finds the name that it had, and a point of a sweep gets the methods that it has."""
    methods = make_methods(-1)
    vary = {"methods": {"one": ["sync"], "both": methods}}
    options = OPTIONS | {"stepsizes": [0.1], "progress": False, "out": tmp_path / "run"}
    ag.sweep(PROBLEM, "linear", vary=vary, **options)
    for given in ([methods["ours"]], methods):
        loaded = ag.Sweep.load(tmp_path / "run", methods=given).points[1].comparison
        model = loaded.model(PROBLEM, "ours", seed=1)  # only that of the first seed is stored
        assert PROBLEM.loss(model) == pytest.approx(loaded.runs("", "ours")[1].loss[-1, 0])
    assert "unknown method" in error_line(lambda: ag.Sweep.load(tmp_path / "run", methods="ace"))
