"""Simulate threads (shared-memory.md), and bound a run on non-IID data (guarantees.md)."""

import json

from golden import command, digest, expect, expect_among, expect_at_most, sketch

import asgrad as ag

problem = ag.problems.Logistic("breast-cancer", n_workers=8, split="shared", batch=8)
for recipe in ("hogwild", "assm", "locked", "leashed", "leashed:max_retries=1", "sync",
               "hogwild+top-k:share=0.2,feedback=true"):  # fmt: skip
    trace = ag.simulate(
        recipe, "gamma:scale=1,k=16+memory:write=0.2,read=0.1", n_workers=8, steps=80
    )
    expect(f"{recipe}: trace", digest(trace))
    expect(f"{recipe}: model", sketch(ag.replay(trace, problem, 0.05).models))

# The final model does not depend on what is evaluated.
early = ag.replay(trace, problem, 0.05, evaluations=[0, 10])
assert early.steps.tolist() == [0, 10]
assert (early.models == ag.replay(trace, problem, 0.05).models).all()

alone = ag.problems.Logistic("breast-cancer", n_workers=1, batch=8)
expect("one real thread", sketch(ag.train(alone, "leashed", 0.05, steps=30).model))

# A bound may get tighter, but not fall below the exact error.
problem = ag.problems.Quadratic([0.1, 0.5, 1.0], n_workers=5, heterogeneity=1.0)
constants = ag.theory.estimate_constants(problem)
for recipe in ("pure", "random", "shuffled", "ace"):
    trace = ag.simulate(recipe, "linear", n_workers=5, steps=400)
    bound = ag.theory.trace_bound(trace, constants, 0.02)
    norms = ag.replay(trace, problem, 0.02, evaluations=400).gradient_norm[:-1]
    assert bound.holds
    assert bound.value >= (norms**2).mean()
    expect_at_most(f"{recipe}: bound", bound.value, rtol=0.02)
expect("terms", [term.name for term in bound.terms])

command("train --data breast-cancer --workers 3 --split label --method shuffled --on virtual "
        "--stepsize 0.005 --steps 60 --out run")  # fmt: skip
(result,) = json.loads(command("certify run --quick --json"))["results"]
expect_among("keys of trace_bound", result["trace_bound"])
expect_at_most("certify", result["trace_bound"]["value"], rtol=0.02)
