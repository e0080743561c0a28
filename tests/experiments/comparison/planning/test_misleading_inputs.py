"""Inputs that can decide a verdict are reported once, and ordinary ones are not."""

import warnings
from contextlib import contextmanager

import numpy as np
import pandas as pd
import pytest
from scipy import sparse

import asgrad as ag
from asgrad.problems._data_caveats import describe_majority, describe_offset
from asgrad.problems.linear_models import select_model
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


def with_codes(values, *codes):
    return np.concatenate([codes, values[len(codes) :]])


def record(method, folder, times="log-normal:scale=1,sigma=1"):
    ag.simulate(method, times, n_workers=2, until_time=900).save(folder)
    return ag.times.FromRun(str(folder), ordered=True)


@pytest.mark.long
@pytest.mark.parametrize("is_sweep", [False, True])
def test_each_note_is_stored_and_shown_once(is_sweep, tmp_path):
    notes = {
        "mean, 300, is": "Subtract",
        "9999 is far from": "otherwise",
        "often waited": "asgrad profile",
    }
    table, out = TABLE.assign(y=SIGNAL + 300, b=with_codes(X[:, 1], -9999, -9999)), tmp_path / "run"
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
        assert advice in stored.to_markdown()
        assert advice not in stored.to_latex()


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


def test_offset_is_not_claimed_for_an_unknown_start():
    class Warm(ag.problems.LeastSquares):
        x0 = property(lambda self: np.array([0.0, 0.0, 300.0]))

    assert not describe_offset(Warm(TABLE.assign(y=SIGNAL + 300), **DATA))


@pytest.mark.parametrize(("missing", "count"), [(None, 1), (["-9999"], 0)])
def test_codes_in_a_separate_test_table(missing, count):
    table = TABLE.assign(y=SIGNAL)
    test = table.assign(b=with_codes(X[:, 1], -9999, -9999), unused=with_codes(X[:, 0], 999, 999))
    with collect() as texts:
        problem = ag.problems.LeastSquares(table, test=test, missing=missing, **DATA)
        run = ag.compare(problem, "fixed", "sync", **QUICK)
    for notes in (texts, run.scenarios[0].warnings):
        assert sum("-9999 is far from" in text for text in notes) == count


def test_check_of_ordered_times_does_not_call_other_models():
    class Own(ag.times.FromRun):
        def measured(self):
            pytest.fail("A further call would change random measurements.")

    assert not describe_order_bias(Own("unused"))


@pytest.mark.parametrize(
    ("constant", "offset", "x0", "warns"),
    [
        (1, -300, None, True),
        (1, 300, "normal", True),
        (1, 300, [0, 0, 300], False),
        (1, 3, None, False),
        (0, 300, None, False),
    ],
)
def test_offset_needs_an_intercept_that_starts_far_away(constant, offset, x0, warns):
    features = sparse.csr_matrix(np.c_[X, np.full(100, constant)], dtype=np.float32)
    problem = ag.problems.LeastSquares(features, SIGNAL + offset, n_workers=2, x0=x0)
    with collect() as texts:
        ag.train(problem, "sync", 0.1, workers=ag.Virtual("fixed"), steps=2)
    assert [f"mean, {offset}, is" in text for text in texts] == [True] * warns


@pytest.mark.long
def test_advice_names_the_mean():
    problem = ag.problems.LeastSquares(TABLE.assign(y=SIGNAL + 300), **DATA)
    with collect():
        advice = ag.advise("fixed:1/2", problem, stepsizes=[0.1])
    assert " ".join(str(advice).split()).count("mean, 300, is") == 1


@pytest.mark.parametrize(
    ("column", "values", "codes"),
    [
        ("b", with_codes(X[:, 1], -9999, -9999, np.nan), "-9999"),
        ("b", with_codes(X[:, 1], -99, -99, 999, 999), "-99,999"),
        ("y", with_codes(SIGNAL, 999, 999), "999"),
        ("b", with_codes(X[:, 1], 999), ""),
        ("b", with_codes(500 + 100 * X[:, 1], 999, 999), ""),
    ],
)
def test_codes_for_missing_values(column, values, codes):
    table = TABLE.assign(**{"y": SIGNAL, column: values})
    with collect() as texts:
        ag.problems.load(table, label="y")
        ag.problems.load(table, label="y", missing=["NA"])
        fixed = ag.problems.load(table, label="y", missing=["NA", *codes.split(",")]).table
    texts = [text for text in texts if "is far from" in text]
    assert [f"--missing NA,{codes};" in text for text in texts] == [True] * bool(codes)
    assert (np.nanmax(np.abs([fixed.labels, fixed.columns["b"]])) < 9) == bool(codes)


@pytest.mark.parametrize(("n_rare", "count"), [(7, 1), (30, 0)])
def test_share_of_the_largest_class(n_rare, count):
    problem = ag.problems.Logistic(TABLE.assign(y=np.arange(100) < n_rare), **DATA)
    run = ag.compare(problem, "fixed", "sync", **QUICK)
    assert str(run).count(f"class has an accuracy of about {100 - n_rare}.0%") == count


@pytest.mark.parametrize("name", ["digits", "breast-cancer"])
def test_bundled_data_has_no_note(name):
    problem = select_model(ag.problems.load(name))[0](name, n_workers=2)
    assert not any([describe_offset(problem), describe_majority(problem), *problem._caveats])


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
