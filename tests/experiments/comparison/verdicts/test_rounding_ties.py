"""Rounding names no winner among converged runs."""

from functools import partial

import numpy as np
import pytest

import asgrad as ag
from asgrad._display.page import document

pytestmark = pytest.mark.slow
A = np.random.default_rng(1).normal(size=(120, 5))
B = A.sum(axis=1) + np.random.default_rng(2).normal(size=120)
SOLUTION = np.linalg.lstsq(A, B, rcond=None)[0]
make_score = partial(ag.Score, name="<b>gap", response="model", greater_is_better=False)
GAP = make_score(lambda problem, x: problem.loss(x) - problem.loss(SOLUTION))
METRICS = ["loss", "gradient_norm", GAP, make_score(lambda _, x: np.linalg.norm(x - SOLUTION))]


class Single(ag.problems.LeastSquares):
    dtype = "float32"


def compare(problem, metric, until_time, **options):
    rates = {"sync": 0.4, "pure": 0.1}
    options |= {"metric": metric, "until_time": until_time, "seeds": 6, "evaluations": 20}
    return ag.compare(problem, "linear", list(rates), stepsizes=rates, **options)


@pytest.mark.parametrize("metric", METRICS)
@pytest.mark.parametrize("kind", [ag.problems.LeastSquares, Single])
def test_only_converged_runs_tie(kind, metric):
    problem = kind(A, B, n_workers=4, split="shared")
    short, converged = (compare(problem, metric, time).rankings[0] for time in (40, 1000))
    assert short.winner == "pure"
    assert "rounding" not in " ".join(short.sentences())
    assert converged.winner is None
    assert "equal up to rounding" in converged.headline()
    assert "Converged up to rounding: pure, sync" in " ".join(converged.notes())


@pytest.mark.parametrize("protocol", ["raced-3", "grid"])
def test_equal_runs_that_still_fall_have_not_converged(protocol):
    rates = {"pure": 0.001, "pure+delayed-nesterov:momentum=0,every=3": 0.003}  # the same steps
    problem = Single(A, B, n_workers=3, split="shared", batch=8)
    options = {"metric": GAP, "steps": 12, "seeds": 6, "evaluations": 4, "protocol": protocol}
    comparison = ag.compare(problem, "linear", list(rates), stepsizes=rates, **options)
    first, second = (comparison.runs("", method)[0].loss[:, 0] for method in rates)
    np.testing.assert_allclose(first, second, rtol=1e-6)
    assert (np.diff(first) < -0.001).all()
    assert "Converged" not in str(comparison)


def test_tiny_values_that_still_fall_keep_their_winner():
    problem = ag.problems.LeastSquares(A, 0 * B, n_workers=4, split="shared", x0="ones")
    (ranking,) = compare(problem, "gradient_norm", 1000).rankings
    assert ranking.outcomes["sync"].spread("gradient_norm")[0] < 1e-20
    assert ranking.winner == "pure"
    assert "rounding" not in " ".join(ranking.sentences())


@pytest.mark.parametrize("distance", [1, 1e8])
def test_distant_start_keeps_the_winner_at_the_noise_floor(distance):
    x0 = np.full(5, distance)
    problem = ag.problems.LeastSquares(A, B, n_workers=4, split="shared", batch=8, x0=x0)
    options = {"metric": "loss", "until_time": 2000, "seeds": 6, "evaluations": 20}
    options |= {"stepsizes": {"sync": 0.1, "pure": 0.1}}
    (ranking,) = ag.compare(problem, "linear", ["sync", "pure"], **options).rankings
    assert ranking.winner == "sync"  # it averages four batches
    assert "rounding" not in " ".join(ranking.sentences())


@pytest.mark.long
def test_stored_run_keeps_its_precision_and_escapes_the_name(tmp_path, monkeypatch):
    charts, compress = [], document._compress
    monkeypatch.setattr(document, "_compress", lambda text: charts.append(text) or compress(text))
    compare(Single(A, B, n_workers=4, split="shared"), METRICS[-1], 1000, out=tmp_path / "run")
    loaded = ag.experiments.Comparison.load(tmp_path / "run")
    assert loaded.rankings[0].difference("pure").is_rounding
    assert '"text":"&lt;b&gt;gap' in "".join(charts)
    assert '"text":"<b>gap' not in "".join(charts)
