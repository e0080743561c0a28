"""Train in virtual time, with callbacks and checkpoints."""

import numpy as np
from golden import expect

import asgrad as ag
from asgrad.training import EarlyStop

problem = ag.problems.Logistic("breast-cancer", n_workers=4, split="label", batch=8, strength=0.01)
workers = ag.Virtual("normal:scale=sqrt")
steps, arrivals = [], []
run = ag.train(
    problem, "shuffled", 0.05, workers=workers, steps=200, evaluate_every=20.0,
    on_step=lambda step, time: steps.append(step),
    on_arrival=lambda job: arrivals.append(job.worker),
    on_evaluation=lambda loss, model: {"length": float(np.linalg.norm(model))},
)  # fmt: skip
assert run.status == "steps"
expect("model", run.model)
expect("evaluations", [run.steps, run.times, run.loss, run.gradient_norm, run.metrics["length"]])
expect("callbacks", [steps[:20], arrivals[:20]])
trace = ag.simulate("shuffled", "normal:scale=sqrt", n_workers=4, steps=200)
assert run.trace.equals(trace)
assert np.array_equal(ag.replay(trace, problem, 0.05).models[:, 0], run.model)

kept = ag.Checkpoints("kept", steps=40)
for end in (90, 200):
    again = ag.train(
        problem, "shuffled", 0.05, workers=workers, steps=end, checkpoints=kept, resume=kept.begun
    )
assert np.array_equal(again.model, run.model)
assert np.array_equal(kept.model, run.model)
expect("x0", ag.train(problem, "pure", 0.02, workers=workers, steps=20, x0=kept.model).model)

ends = [
    ag.train(problem, "pure", 0.05, workers=workers, **limit)
    for limit in (
        {"until_time": 30},
        {"jobs": 30},
        {"steps": 5000, "target": 0.2},
        {"steps": 5000, "on_evaluation": EarlyStop("loss", patience=2)},
    )
]
expect("endings", [str(end.status) for end in ends])
expect("ended at", [end.trace.n_steps for end in ends])
