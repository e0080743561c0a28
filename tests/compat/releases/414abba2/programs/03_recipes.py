"""The golden master of the methods and parts that 414abba2 added."""

import sys

from golden import differs, digest

import asgrad as ag

RECIPES = """
aced aced:max_delay=3,wait=false ca2fl ca2fl:size=2 rescaled ssp ssp:staleness=1 fedavg
fedavg:local_steps=2,weighted=true fedprox:mu=0.5 ringmaster-lmo detag-star
fadas:size=2,rule=authors
rounds rounds:seconds=3,quorum=2,grace=1 rounds:weights=samples+int8+nesterov:momentum=0.5+download
pure+mind-the-step pure+tail pure+muon pure+bf16 pure+int8 sync+download:format=bf16
"""

problem = ag.problems.Logistic(
    "breast-cancer", n_workers=4, split="label", batch=8, regularization=0.01
)
faults = []
for recipe in RECIPES.split():
    for times in ("linear", "exponential"):
        name = f"{recipe} on {times}"
        trace = ag.simulate(recipe, times, n_workers=4, steps=30, seed=1)
        model = ag.replay(trace, problem, 0.03, evaluations=0).models[:, 0]
        faults.append(differs(f"{name}: trace", digest(trace)) or differs(f"{name}: model", model))
if faults := [fault for fault in faults if fault]:
    sys.exit(f"{len(faults)} recipes differ; the first: {faults[0]}")
