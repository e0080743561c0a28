"""Inputs that can decide a verdict are reported once, and ordinary ones are not."""

import warnings
from contextlib import contextmanager

import numpy as np
import pandas as pd
import pytest

import asgrad as ag
from asgrad.problems.datasets.caveats import describe_majority
from asgrad.problems.linear.models import select_model
from asgrad.times.measured import describe_order_bias

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_figures")]

X = np.random.default_rng(0).normal(size=(100, 2))
TABLE = pd.DataFrame(X, columns=["a", "b"])
SIGNAL = X.sum(1) - X.sum(1).mean()
DATA = {"label": "y", "n_workers": 2, "split": "shuffled", "batch": 4}
QUICK = {"stepsizes": [0.1], "seeds": 1, "until_time": 30}


@contextmanager
def collect():
    texts = []
    with warnings.catch_warnings(action="always"):
        warnings.showwarning = lambda message, *_: texts.append(str(message))
        yield texts


def record(method, folder, times="log-normal:scale=1,sigma=1"):
    ag.simulate(method, times, n_workers=2, until_time=900).save(folder)
    return ag.times.FromRun(str(folder), ordered=True)


@pytest.mark.long
@pytest.mark.parametrize("is_sweep", [False, True])
def test_each_note_is_stored_and_shown_once(is_sweep, tmp_path):
    notes = {
        "often waited": "asgrad profile",
    }
    table, out = TABLE.assign(y=SIGNAL + 300), tmp_path / "run"
    times = record("sync", tmp_path / "times")
    run, options = (ag.sweep, {"vary": {"evaluations": [9, 10]}}) if is_sweep else (ag.compare, {})
    with collect():
        problems = dict.fromkeys("AB", ag.problems.LeastSquares(table, **DATA))
        for _ in range(2):
            method = "pure+cosine:length=5,by=seconds"
            result = run(problems, times, method, out=out, resume="auto", **QUICK, **options)
    stored = type(result).load(out)
    page = ag.report.write_page(stored, tmp_path / "page.html").read_text("utf-8")
    for text in (str(stored), page, stored.to_markdown(), stored.to_latex()):
        assert [" ".join(text.split()).count(finding) for finding in notes] == [1] * len(notes)
    for advice in notes.values():
        assert advice in stored.to_markdown(verbose=True)
        assert advice not in stored.to_markdown() + stored.to_latex()


@pytest.mark.parametrize("clients", [None, "steps=1,stepsize=0.1"])
def test_method_does_not_stall_because_its_schedule_has_ended(clients, tmp_path):
    problem = ag.problems.Tridiagonal(5, n_workers=2, noise=0)
    methods = ["sync+cosine:30,by=steps", "pure+cosine:30,by=steps", "pure"]
    options = {"target": 1e-9, "clients": clients, "out": tmp_path / "run"}
    with collect() as texts:
        run = ag.compare(problem, "fixed", methods, **options, **QUICK)
    with collect():
        resumed = ag.compare(problem, "fixed", methods, resume=True, **options, **QUICK)
    for result in (run, resumed, type(run).load(tmp_path / "run")):
        assert [outcome.miss for outcome in result.outcomes()] == [None, None, "too slow"]
        assert np.isfinite([outcome.extended_final for outcome in result.outcomes()]).all()
        assert "stall" not in result.to_markdown()
    assert not texts


def test_check_of_ordered_times_does_not_call_other_models():
    class Own(ag.times.FromRun):
        def measured(self):
            pytest.fail("A further call would change random measurements.")

    assert not describe_order_bias(Own("unused"))


@pytest.mark.parametrize(("n_rare", "count"), [(7, 1), (30, 0)])
def test_share_of_the_largest_class(n_rare, count):
    problem = ag.problems.Logistic(TABLE.assign(y=np.arange(100) < n_rare), **DATA)
    run = ag.compare(problem, "fixed", "sync", **QUICK)
    assert str(run).count(f"class has an accuracy of about {100 - n_rare}.0%") == count


@pytest.mark.parametrize("name", ["digits", "breast-cancer"])
def test_bundled_data_has_no_note(name):
    problem = select_model(ag.problems.load(name))[0](name, n_workers=2)
    assert not any([describe_majority(problem), *problem._caveats])


def test_ordered_times_warn_by_their_true_bias(tmp_path):
    def count_steps(times):
        return ag.simulate("pure", times, n_workers=2, until_time=90_000, record=False).n_steps

    with collect() as texts:
        count_steps(record("pure", tmp_path / "busy"))
        count_steps(record("sync", tmp_path / "steady", "fixed:1/5"))
        ordered = record("sync", tmp_path / "waiting")
        bias = count_steps(ordered) / count_steps(ag.times.FromRun(ordered.run))
    (text,) = texts
    assert float(text.split(" times")[0].split()[-1]) == pytest.approx(bias, abs=0.07)
