"""Bound the error of a trace (guarantees.md), and read the setup of a comparison (results.md)."""

import json

from golden import command, expect, expect_among, expect_at_most, setup_rows

import asgrad as ag

# A bound may get tighter, but not fall below the exact error.
problem = ag.problems.Quadratic([0.1, 0.5, 1.0], n_workers=6, noise=0.01)
constants = ag.theory.estimate_constants(problem)
for recipe, times in (("pure", "stragglers:slowdown=50"), ("buffered:size=2", "exponential")):
    trace = ag.simulate(recipe, times, n_workers=6, steps=300)
    bound = ag.theory.trace_bound(trace, constants, 0.1)
    exact = ag.theory.expected_error(trace, problem, 0.1).squared_gradient_norm[:-1].mean()
    assert bound.holds
    assert bound.own_stepsize == 0.1
    assert float(bound) == bound.value >= exact
    expect_at_most(recipe, bound.value, rtol=0.02)  # its search stops at about 1%
assert not ag.theory.trace_bound(trace, constants, 5.0).holds
trace = ag.simulate("pure+koloskova", "stragglers:slowdown=50", n_workers=6, steps=300)
certificate = ag.theory.certify(trace, problem, 0.1, constants=constants)
assert certificate.trace_bound.value >= certificate.measured
expect_at_most("adaptive", certificate.trace_bound.value, rtol=0.02)

data = "--data breast-cancer --workers 3 --split shared"
command(f"train {data} --on virtual --stepsize 0.02 --steps 60 --out run")
(result,) = json.loads(command("certify run --quick --json"))["results"]
expect_among("keys of certify", result)
for key in ("best_bound", "trace_bound"):
    expect_among(f"keys of {key}", result[key])

# Fixed job times, so the evaluations are shifted.
problem = ag.problems.Logistic("breast-cancer", n_workers=4, split="iid", batch=8)
found = ag.compare(problem, "linear", ["sync", "pure+heavy-ball"], stepsizes=[0.05, 0.5],
                   target=0.3, until_time=60, seeds=2, evaluations=8)  # fmt: skip
for line in found.lines:
    expect(line.method, [line.stepsize, *line.times_to_target[0]])
expect("evaluated steps", found.to_frame().query("method != 'sync'").step.unique())
expect_among("columns", found.to_frame(all_evaluations=True).columns)
setup = found.setup()
expect_among("keys of the setup", [*setup.to_dict(), *setup.to_dict()["components"][0]])
expect_among("settings", (row for row in setup_rows(setup.to_dict()) if "checksum" not in row))
assert all("momentum" in text for text in (str(setup), setup.to_markdown(), setup.to_latex()))
