"""Sweeps that only Python can resume, because they have a user's class or a problem function.

`python -m compat.python_sweeps NAME` stores all but the last point in the folder NAME, and the
losses of the whole sweep in NAME.json.
"""

import json
import sys
from pathlib import Path

import asgrad as ag

OPTIONS = {"stepsizes": [0.3], "seeds": 1, "metric": "loss", "progress": False}


def sweep_subclass(is_whole, **options):
    from compat.own_rules import Discounted  # needs release 0.6.0

    problem = ag.problems.Tridiagonal(6, n_workers=3, noise=0.01)
    vary = {"until_time": [20, 30] if is_whole else [20]}
    return ag.sweep(problem, "linear", [Discounted()], vary=vary, **OPTIONS, **options)


def sweep_mixed(is_whole, **options):
    def problem(width):
        if width == 0:
            return ag.problems.Softmax("digits", n_workers=2, batch=4)
        return ag.problems.Perceptron("digits", hidden=[width], n_workers=2, batch=4)

    vary = {"width": [0, 8, 24] if is_whole else [0, 8]}
    return ag.sweep(problem, "linear", "pure", vary=vary, until_time=300, **OPTIONS, **options)


SWEEPS = {"sweep-subclass": sweep_subclass, "sweep-mixed": sweep_mixed}


def store(name):
    SWEEPS[name](False, evaluations=5, out=name)
    losses = SWEEPS[name](True, evaluations=5).to_frame().loss.tolist()
    Path(f"{name}.json").write_text(json.dumps(losses) + "\n", "utf-8")


if __name__ == "__main__":
    store(sys.argv[1])
