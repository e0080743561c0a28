"""Change a baseline (extending.md), and write only the server's rule (federated.md)."""

import shutil

from golden import command, digest, expect, sketch

import asgrad as ag
import own_rules
from own_rules import RECIPES, Discounted, Weighted

problem = ag.problems.Logistic("breast-cancer", n_workers=4, split="dirichlet", alpha=1.0, batch=8)
times = "exponential+outages:uptime=20,downtime=2"
for name, recipe in (RECIPES | {"sampled": (Discounted(2, concurrency=3), "polynomial")}).items():
    run = ag.train(problem, recipe, 0.1, workers=ag.Virtual(times), steps=20)
    expect(f"{name}: trace", [run.trace.header.recipe, digest(run.trace)])
    expect(f"{name}: model", sketch(run.model))
    assert (ag.replay(run.trace, problem, 0.1, recipe=recipe).models[:, 0] == run.model).all()

# The subclass is tuned like its base, and the aggregator's clients like those of the baselines.
options = {"seeds": 2, "evaluations": 4, "protocol": "staged", "metric": "loss"}
found = ag.compare(problem, "linear", [Discounted()], until_time=30, **options)
expect("tuned subclass", [cell.method for cell in found.cells[:1]])
expect("its result", [found.lines[0].stepsize, found.lines[0].loss])
found = ag.compare(problem, "linear", [("fedavg", Weighted(beta=0.25))], jobs=16,
                   clients=ag.Clients(concurrency=2, steps=2), **options)  # fmt: skip
expect("tuned aggregator", [found.lines[0].stepsize, found.lines[0].loss])

shutil.copyfile(own_rules.__file__, "mine.py")
command("--with mine.py train --data breast-cancer --workers 3 --on virtual --stepsize 0.5 "
        "--method Discounted:size=2+Weighted:n=2,stepsize=0.1 --steps 10 --out run")  # fmt: skip
expect("plugin", sketch(ag.Checkpoints("run/checkpoints").model))
