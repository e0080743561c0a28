"""Resuming with data that differ in the last bit names the processor as a cause."""

import numpy as np
import pytest

import asgrad as ag

QUICK = {"stepsizes": [0.1], "seeds": 1, "metric": "loss", "progress": False}


def train(problem, out, resume):
    options = {"checkpoints": ag.Checkpoints(out), "resume": resume}
    ag.train(problem, "pure", 0.1, workers=ag.Virtual("linear"), steps=4, **options)


def compare(problem, out, resume):
    ag.compare(problem, "linear", "pure", steps=4, out=out, resume=resume, **QUICK)


def sweep(problem, out, resume):
    ag.sweep(problem, "linear", "pure", vary={"steps": [4]}, out=out, resume=resume, **QUICK)


@pytest.mark.usefixtures("no_figures")
@pytest.mark.parametrize("run", [train, compare, sweep])
def test_only_other_data_name_the_processor(run, tmp_path, error_line):
    rows = np.random.default_rng(0).normal(size=(8, 2))
    targets = rows.sum(axis=1)

    def start(targets, batch, resume):
        problem = ag.problems.LeastSquares((rows, targets), n_workers=2, batch=batch)
        run(problem, tmp_path / "run", resume)

    start(targets, 2, False)
    assert "another processor" in error_line(lambda: start(np.nextafter(targets, 0), 2, True))
    assert "another processor" not in error_line(lambda: start(targets, 3, True))
    start(targets, 2, True)
