"""Define the manual's classes in this script, and take each through the steps of a study.

Usage, in an empty folder: python manual_study.py [CLASS ...]

It prints a line of JSON per class and step, with the messages of the errors and warnings.
"""

import ast
import json
import re
import sys
import traceback
import warnings
from contextlib import chdir, closing
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.testing import assert_array_equal

import asgrad as ag
from asgrad._base.subclasses import get_base_package
from asgrad.training.workers.ray.connection import connect, import_ray

ROOT = Path(__file__).parents[2]
STEPSIZE = 0.05
SMALL = {"until_time": 20, "stepsizes": [STEPSIZE], "metric": "loss", "evaluations": 3}


class Study(NamedTuple):
    problem: ag.Problem
    times: Any = "linear"
    recipe: Any = "pure"
    clients: Any = None

    def compare(self, **options):
        options |= SMALL | {"clients": self.clients, "threads": 1}
        return ag.compare(self.problem, self.times, [self.recipe], **options)

    def sweep(self, values, **options):
        options |= SMALL | {"clients": self.clients, "threads": 1, "seeds": 1, "progress": False}
        vary = {"k": values}
        return ag.sweep(lambda k: self.problem, self.times, [self.recipe], vary=vary, **options)

    def train(self, steps, workers=None, **options):
        if workers is None:  # gossip has no virtual workers, but its rounds are deterministic
            is_gossip = isinstance(self.recipe, ag.gossip.Gossip)
            workers = ag.Threads() if is_gossip else ag.Virtual(self.times)
        options |= {"clients": self.clients, "workers": workers}
        run = ag.train(self.problem, self.recipe, STEPSIZE, steps=steps, seed=3, **options)
        assert run.trace.n_steps == steps
        assert np.abs(run.model - self.problem.x0).max() > 0
        return run


def make_unequal_shards(n_workers):
    features = np.random.default_rng(0).normal(size=(80, 3))
    options = {"n_workers": n_workers, "split": "dirichlet", "alpha": 10, "batch": 8}
    return ag.problems.Logistic(features, np.sign(features[:, 0]), regularization=0.1, **options)


def make_study(cls, n_workers=4):
    package = get_base_package(cls).rpartition(".")[2]
    required = {"Weighted": [-1], "LogCosh": [np.ones((n_workers, 3))]}
    part = cls(*required.get(cls.__name__, []))
    if package == "problems":
        part.n_workers = n_workers
        return Study(part)
    problem = ag.problems.Tridiagonal(6, n_workers=n_workers, noise=0.01)
    if package == "times":
        return Study(problem, times=part)
    if isinstance(part, ag.work.LocalEstimator):
        clients = ag.Clients(epochs=1, stepsize=0.1)
        return Study(make_unequal_shards(n_workers), recipe=("fedavg", part), clients=clients)
    if getattr(part, "needs_sample_counts", False):
        return Study(make_unequal_shards(n_workers), recipe=part)
    if isinstance(part, ag.Aggregator):
        return Study(problem, recipe=("fedavg", part), clients=ag.Clients(steps=2, stepsize=0.1))
    return Study(problem, recipe=part if package in ("methods", "gossip") else ("sync", part))


def assert_same_table(table, expected):
    assert len(expected.to_frame()) > 0
    assert table.to_frame().equals(expected.to_frame())


def resumed_comparison(cls):
    study = make_study(cls)
    study.compare(seeds=1, out="comparison")
    study.compare(seeds=2, out="comparison", resume=True)
    assert_same_table(ag.Comparison.load("comparison"), study.compare(seeds=2))


def resumed_sweep(cls):
    study = make_study(cls)
    study.sweep([1], out="sweep")
    study.sweep([1, 2], out="sweep", resume=True)
    assert_same_table(ag.Sweep.load("sweep"), study.sweep([1, 2]))


def resumed_training(cls):
    study = make_study(cls)
    study.train(16, checkpoints=ag.Checkpoints("run"))
    resumed = study.train(32, checkpoints=ag.Checkpoints("run"), resume=True)
    assert_array_equal(resumed.model, study.train(32).model)


def check_saved_trace(study, workers, folder):
    if isinstance(study.times, ag.times.AnyTimes):  # only virtual workers follow a time model
        workers = None
    waits = type(study.recipe).__name__ == "Periodic"  # two seconds per step
    run = study.train(1 if waits else 16, workers)
    trace = ag.Trace.load(run.trace.save(folder), recipe=run.trace.recipe)
    assert_array_equal(ag.replay(trace, study.problem, STEPSIZE).models[:, 0], run.model)


def training_on_threads(cls):
    # In a short run, one thread may take every step.
    warnings.filterwarnings("ignore", "train: the run ended without")
    check_saved_trace(make_study(cls), ag.Threads(), "threads")


def certificate(cls):
    study = make_study(cls)
    assert not ag.theory.certify(study.train(16).trace, study.problem, STEPSIZE).violated


def comparison_on_ray(cls):
    study = make_study(cls)
    assert_same_table(study.compare(seeds=2, on="ray"), study.compare(seeds=2))


def training_on_ray(cls):
    n_workers = 2 if issubclass(cls, ag.gossip.Gossip) else 1  # each takes seconds to start
    check_saved_trace(make_study(cls, n_workers), ag.Ray(wait_timeout=600), "ray")


STEPS = (
    resumed_comparison,
    resumed_sweep,
    resumed_training,
    training_on_threads,
    certificate,
    comparison_on_ray,
    training_on_ray,
)


def define_classes():
    """Execute the definitions of each page here, and yield the subclasses of asgrad's classes."""
    pages = [*ROOT.glob("docs/**/*.md"), *ROOT.glob("tests/docs/programs/*.md")]
    for page in [ROOT / "README.md", *sorted(pages)]:
        blocks = re.findall(r"```python\n(.*?)```", page.read_text("utf-8"), re.S)
        code = "".join(block for block in blocks if "import torch" not in block)
        if not re.search("^class ", code, re.M):
            continue
        for node in ast.parse(code).body:
            if isinstance(node, ast.Import | ast.ImportFrom | ast.FunctionDef | ast.ClassDef):
                exec(ast.unparse(node), globals())
            if isinstance(node, ast.ClassDef) and get_base_package(globals()[node.name]):
                yield globals()[node.name]


def run_step(step, cls):
    errors = []
    with warnings.catch_warnings(record=True, action="always") as caught:
        warnings.simplefilter("ignore", ResourceWarning)  # Ray leaves files open
        warnings.filterwarnings(
            "ignore", category=DeprecationWarning, module="matplotlib|pyparsing"
        )
        try:
            step(cls)
        except ag.AsgradError as error:
            errors.append(f"refused: {error}")
        except Exception:
            errors.append(traceback.format_exc())
    return errors + sorted({f"warned: {warning.message}" for warning in caught})


def main(names):
    with closing(connect(import_ray(), "local", 2)):
        for number, cls in enumerate(define_classes()):
            if names and cls.__name__ not in names:
                continue
            Path(str(number)).mkdir()
            with chdir(str(number)):
                for step in STEPS:
                    cell = cls.__name__, step.__name__, run_step(step, cls)
                    print(json.dumps(cell), flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
