"""The standard names and flags; a deprecated one gives the same result (upgrading.md)."""

import json

import numpy as np
from golden import command, expect, expect_among
from safetensors.numpy import load_file

import asgrad as ag

assert ag.Training is ag.TrainingResult
assert ag.trace.Fate is ag.trace.JobStatus
assert ag.memory.HalfLocked is ag.memory.ASSM
assert ag.times.Away is ag.times.ScheduledOutages

problem = ag.problems.Logistic("breast-cancer", n_workers=3, batch=8, regularization=0.01)
workers = ag.Threads(timeout_factor=50, min_timeout=60)
run = ag.train(problem, "sync", 0.05, workers=workers, steps=20, max_nonfinite=3)
assert isinstance(run, ag.TrainingResult)
assert not run.missing_workers
expect("model", run.model)
found = ag.compare(problem, "linear", ["sync", "pure"], until_time=30,
                   seeds=1, metric="loss", max_grid_extensions=0, force=True)  # fmt: skip
expect("best", [line.stepsize for line in found.lines])

start = "train --data breast-cancer --workers 3 --on virtual --times linear --steps 30"
command(f"{start} --lr 0.02 --batch-size 8 --regularization 0.01 --quiet --out new")
command(f"{start} --stepsize 0.02 --batch 8 --strength 0.01 --out old")
models = [load_file(f"{name}/model.safetensors")["model"] for name in ("new", "old")]
assert np.array_equal(*models)
expect("flags", models[0])
command(f"{start} --lr 0.02 --momentum 0.5 --weight-decay 0.1 --out momentum")
expect("momentum", load_file("momentum/model.safetensors")["model"])
command("train --data breast-cancer --workers 3 --on virtual --times linear --epochs 2 --out e")
expect("steps in two epochs", ag.Trace.load("e/trace").n_steps)


def keys(value, prefix=""):
    """Yield the dotted keys of a JSON value."""
    for each in value if isinstance(value, list) else ():
        yield from keys(each, prefix)
    for key, each in value.items() if isinstance(value, dict) else ():
        yield prefix + key
        yield from keys(each, f"{prefix}{key}.")


command("compare --data breast-cancer --workers 3 --methods sync,pure --lr 0.1 --steps 9 --out c")
for line in ("show new", "verify new", "show c", "advise --times linear --workers 3"):
    expect_among(f"keys of {line} --json", keys(json.loads(command(f"{line} --json"))))
