"""Short runs with one user-defined object of any kind."""

import asgrad as ag
from asgrad.methods.recipes import is_part


def place(component):
    """Return a problem, worker times and a recipe, one of which has `component`."""
    problem = ag.problems.Tridiagonal(3, n_workers=4, noise=0.1)
    match component:
        case ag.Problem():
            return component, "sqrt", "pure"
        case ag.times.AnyTimes():
            return problem, component, "pure"
        case ag.times.Condition():
            return problem, (ag.times.Fixed(), component), "pure"
        case ag.graphs.Graph():
            return problem, "sqrt", ag.gossip.DPSGD(component)
    return problem, "sqrt", ("pure", component) if is_part(component) else component


def train(component, **options):
    problem, times, recipe = place(component)
    has_rounds = isinstance(recipe, ag.gossip.Gossip)  # they are deterministic on threads
    workers = ag.Threads() if has_rounds else ag.Virtual(times)
    run = ag.train(problem, recipe, 0.1, workers=workers, steps=8, **options)
    assert not run.failures, run.failures[0]
    header = run.trace.header
    return [run.model.tolist(), has_rounds or header.end_time, header.recipe, header.times]


def compare(component, **options):
    problem, times, recipe = place(component)
    quick = {"stepsizes": [0.1], "seeds": 1, "metric": "loss", "evaluations": 2, "threads": 1}
    result = ag.compare(problem, times, [recipe], steps=8, **quick, **options)
    (line,) = result.lines
    return [line.loss, line.method, line.parameter]


def train_all(module):
    """Return the result of each class in a copy of `user_classes`."""
    return {name: train(cls()) for name, cls in vars(module).items() if name.startswith("Own")}
