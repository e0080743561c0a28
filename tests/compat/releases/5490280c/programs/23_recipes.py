"""Check every method, recipe component and worker-time model against recorded values.

Each trace must have the recorded digest, and each final model must agree to 1e-9. The lists are
fixed: names added to asgrad later need no change here.
"""

import sys

from golden import differs, digest

import asgrad as ag

METHODS = """
ace ace:wait=false ata buffered:size=3 local-sgd:n=4,least=1 m-sync:m=2 malenia
mindflayer:allotted=4 minibatch:batch=2 pure pure:wait=2 random rennala:batch=3 reshuffling
ringleader ringmaster ringmaster:max_delay=3,stop_stale=true shuffled shuffled:once=true sync
""".split()  # noqa: SIM905
PARTS = """
constant fleet hinge koloskova koloskova:stale=drop mishchenko polynomial
cosine:length=40,warm_up=5 linear-decay:length=60,by=seconds step-decay:length=10
warm-up:length=20,by=gradients accumulation:n=3 local-adam:n=2 local-steps:n=3,stepsize=0.02
clip:threshold=0.5 drops:share=0.2 drops:share=0.2,feedback=true natural private-momentum qsgd
quantize:bits=3,rounding=stochastic rand-k:share=0.3 sign sign:feedback=true top-k:share=0.2
top-k:k=3,feedback=true delay-compensation mixing adam adam:weight_decay=0.1,decoupled=true amsgrad
delayed-nesterov heavy-ball nesterov s-ggt:window=5,share=0.3,epsilon=0.1
s-mfac:window=5,share=0.3,damping=1 sgd:weight_decay=0.01
""".split()  # noqa: SIM905
WHOLE = """
ad-psgd choco+top-k:share=0.3 d-psgd d2 defacto detag dsgt local-gossip:every=3
d-psgd:path d-psgd:star d-psgd:complete d-psgd:hypercube d-psgd:exponential d-psgd:torus
d-psgd:random-regular:degree=2 dsgt:atc=true dc-asgd fadas:size=2 fedasync:local_stepsize=0.05
fedbuff:size=2,local_steps=2 sync+faults:n=1 sync+quantize:4,twice=true sync+power-sgd
pure+koloskova+cosine:length=40+local-steps:n=2+clip+top-k:share=0.5+delay-compensation+nesterov
""".split()  # noqa: SIM905
TIMES = """
exponential fixed:scale=1/1/2/5 gamma half-normal linear log-normal normal pareto poisson
shifted-exponential sqrt stragglers uniform weibull linear+mixture linear+phases:fast_time=5
linear+links:latency=0.2,bandwidth=500,size=240 exponential+outages:uptime=10,downtime=2
linear+away:workers=1,begins=3,ends=9
""".split()  # noqa: SIM905

cases = [(recipe, "exponential") for recipe in (*METHODS, *WHOLE)]
cases += [(f"pure+{part}", "linear") for part in PARTS]
for i in range(2 * len(PARTS)):  # each component with two more methods and varying worker times
    method, part = METHODS[(7 * i + 3) % len(METHODS)], PARTS[i % len(PARTS)]
    cases.append((f"{method}+{part}", TIMES[i % len(TIMES)]))

problem = ag.problems.Logistic("breast-cancer", n_workers=4, split="label", batch=8, strength=0.01)
faults = []
for recipe, times in cases:
    name = f"{recipe} on {times}"
    try:
        trace = ag.simulate(recipe, times, n_workers=4, steps=40, seed=1)
        model = ag.replay(trace, problem, 0.03, evaluations=0).models[:, 0]
    except Exception as error:
        faults.append(f"{name}: {type(error).__name__}: {error}")
        continue
    faults.append(differs(f"{name}: trace", digest(trace)) or differs(f"{name}: model", model))

if faults := [fault for fault in faults if fault]:
    print(*faults, sep="\n")
    sys.exit(f"{len(faults)} of {len(cases)} recipes differ; the first: {faults[0]}")
