"""The advice for the loss against brute force and scikit-learn, in seeded settings on real data.

python -m bench.advice [--first 2000] [--count 16] [--out FOLDER]

Brute force searches about 100 recipes for the advice's own target. Its choice and the advice, with
the advised learning rate, then run on 64 fresh seeds, which chose neither. The slowdown is the
ratio of their geometric mean times. The score is the median test accuracy, or R², of seven advised
runs that last twice the predicted time. The gap is their distance from the minimum that L-BFGS
finds, as a share of the possible improvement.

Settings below 1100 served the design of `advise`. Each finished setting is saved in ``--out``, so
an interrupted run resumes. Delete that folder after changing `advise`.
"""

import argparse
import functools
import json
import math
import time
import warnings
from pathlib import Path

import numpy as np
from sklearn import datasets, linear_model, neural_network

import asgrad as ag

TIMES = (
    "fixed", "linear", "sqrt", "stragglers:share=0.25,slowdown=5", "log-normal:scale=1.0",
    "exponential:scale=1.0", "exponential", "half-normal:scale=sqrt", "pareto:scale=sqrt",
    "stragglers:share=0.3,slowdown=20.0", "linear+links:latency=0.2",
    "sqrt+outages:uptime=50,downtime=10",
)  # fmt: skip
TASKS = ("cancer", "diabetes", "odd-digits", "wine", "four-digits", "perceptron")


def draw(number):
    """Return the description, the worker times, and the problem without and with a test set."""
    rng = np.random.default_rng(number)
    task = TASKS[number % len(TASKS)]
    load = {"cancer": "breast_cancer", "diabetes": "diabetes", "wine": "wine"}.get(task, "digits")
    a, y = getattr(datasets, f"load_{load}")(return_X_y=True)
    if load == "digits":  # 4 × 4 pixels keep the audit cheap
        a = a.reshape(-1, 4, 2, 4, 2).mean((2, 4)).reshape(-1, 16) / 16
        kept = np.isin(y, rng.permutation(10)[: 10 if task == "odd-digits" else 4])
        a, y = a[kept], y[kept] % (2 if task == "odd-digits" else 10)
    else:
        a = (a - a.mean(0)) / a.std(0)
    a = np.c_[a, np.ones(len(a))]
    train, test = np.split(rng.permutation(len(y)), [min(400, len(y) * 3 // 4)])
    options = {
        "n_workers": int(rng.integers(4, 17)),
        "split": str(rng.choice(["shared", "iid", "label"])),
        "batch": int(rng.choice([4, 8, 16, 32])),
    }
    times = str(rng.choice(TIMES))
    kind = {"diabetes": "LeastSquares", "cancer": "Logistic", "odd-digits": "Logistic"}
    kind = (kind | {"perceptron": "Perceptron"}).get(task, "Softmax")
    model = {"regularization": 1e-3}
    if task == "perceptron":
        model = {"hidden": [8], "gradient_norm": False}
    problem = getattr(ag.problems, kind)(a[train], y[train], **options, **model)
    scored = type(problem)(a[train], y[train], test=(a[test], y[test]), **options, **model)
    text = "{}, {split}, batch {batch}, {n_workers} × {}".format(task, times, **options)
    return text, times, problem, scored


SERVER = ["nesterov:momentum=0.7", "nesterov:momentum=0.9"]
WORKER = [f"private-momentum:momentum={beta},nesterov=true" for beta in (0.7, 0.9)]
SHARES = {
    "m-sync:m={}": (0, 0.3, 0.5, 0.7, 0.85),
    "ringmaster:max_delay={}": (1,),
    "ringmaster:max_delay={},stop_stale=true": (0.4, 1, 2),
    "rennala:batch={}": (1,),
    "rennala:batch={},stop_stale=true": (0.3, 0.6, 1, 3),
    "pure:wait={}": (0.25, 0.5),
    "shuffled:wait={}": (0.5,),
    "buffered:size={}": (0.3, 1),
}
FRESH = range(500, 564)
REPORT = """{} {setting}
  advice: {advice}, after {seconds:.0f} CPU-seconds
  brute force: {best}
  slowdown {slowdown:.2f} ± {error:.2f}
  gap {gap:.1%}, score {score:.3f}, scikit-learn {peer:.3f}"""


def list_recipes(n):
    """Yield the recipes that brute force tries on `n` workers."""
    methods = ["sync", "pure", "shuffled", "ringleader", "ace", "rescaled", "pure+mishchenko"]
    methods += ["ca2fl:size=1"]
    methods += [f"malenia:batch={n - 1}{stop}" for stop in ("", ",stop_stale=true")]
    methods += [m.format(max(1, round(s * n))) for m, shares in SHARES.items() for s in shares]
    for method in dict.fromkeys(methods):
        is_fresh = method.startswith(("sync", "m-sync", "rennala", "malenia"))
        yield method
        yield from (f"{method}+{part}" for part in (SERVER if is_fresh else SERVER[:1] + WORKER))


def make_timer(times, problem, advice, until):
    """Return a function that gives log times to the target, by seed and learning rate."""
    k = np.arange(31.0)
    k[1:-1] += k[1:-1] * 0.618034 % 1 - 0.5  # so that evaluations keep no time with the workers
    at, target = until * k / 30, advice.target
    offsets = np.arange(-8, 9)[:, None]
    inside = abs(offsets) <= np.maximum(np.arange(31) // 4, 2)[:, None, None]

    @functools.lru_cache(100)
    def simulate(method, seed):
        return ag.simulate(method, times, n_workers=problem.n_workers, until_time=until, seed=seed)

    def measure(recipe, rates, seed):
        trace = simulate(recipe if "local" in recipe else recipe.split("+")[0], seed)
        steps, rows = np.unique(np.searchsorted(trace.step_times, at, "right"), return_inverse=True)
        result = ag.replay(trace, problem, rates, recipe=recipe, evaluations=steps, threads=1)
        c = np.nan_to_num(getattr(result, advice.measure)[rows], nan=1e99, posinf=1e99)
        # As in `compare`, excursions shorter than a quarter of the run so far are forgiven.
        padded = np.r_[c[[0] * 8], c, c[-2:-10:-1]][np.arange(31)[:, None] + np.arange(17)]
        narrow = np.sort(padded[:, 6:11], 1)[:, 2]
        wide = np.sort(np.where(inside, padded, np.copysign(np.inf, offsets)), 1)[:, 8]
        worst = np.minimum(*(np.maximum.accumulate(each[::-1]) for each in (narrow, wide)))
        worst = np.maximum(worst, np.minimum.accumulate(narrow)[::-1])  # from the end
        # A miss counts as the run's length, times the ratio by which it missed.
        return [math.log(np.interp(target, w, at[::-1]) * max(w[0] / target, 1)) for w in worst.T]

    return lambda recipe, rates, seeds: np.array([measure(recipe, rates, s) for s in seeds])


def search(timer, problem, advice):
    """Return the fastest recipe and learning rate, by successive halving.

    The three leading recipes of `advice` enter late, so that one unlucky seed cannot hide them.
    """
    scale = 1.0 if math.isnan(problem.smoothness) else 2 / problem.smoothness
    found = {}
    for recipe in list_recipes(problem.n_workers):
        found[recipe] = 0.0, scale / (2 if recipe.startswith(("ace", "ringleader")) else 1)
    rounds = (999, 3.0, [100]), (24, 2**0.5, [101, 102]), (7, 2**0.33, range(103, 111))
    for count, ratio, seeds in (*rounds, (3, 2**0.25, range(111, 143))):
        found = {recipe: found[recipe] for recipe in sorted(found, key=found.get)[:count]}
        if count == 7:
            found |= {c.recipe: (0.0, c.stepsize) for c in advice.ranking[:3] if c.stepsize > 0}
        for recipe, (_, rate) in found.items():
            rates = rate * ratio ** (np.arange(-4, 4) - (ratio == 3))
            means = timer(recipe, rates, seeds).mean(0)
            found[recipe] = means.min(), rates[means.argmin()]
    best = min(found, key=found.get)
    return best, found[best][1]


def describe_model(times, scored, choice):
    """Return the median gap and test score after the advised run, and scikit-learn's score."""
    a, y, start = scored.features, scored.targets, scored.loss(scored.x0)
    is_regression = isinstance(scored, ag.problems.LeastSquares)
    if isinstance(scored, ag.problems.Perceptron):
        peer = neural_network.MLPClassifier((8,), solver="lbfgs", random_state=0).fit(a, y)
        lowest = peer.loss_
    else:
        peer = linear_model.LogisticRegression(C=1e3 / y.size, fit_intercept=False)
        if is_regression:
            peer, start = linear_model.Ridge(1e-3 * y.size, fit_intercept=False), y.var() / 2
        peer.fit(a, y)
        lowest = ag.theory.estimate_constants(scored, n_samples=2).f_star
    rows, limits = [], {"n_workers": scored.n_workers, "until_time": 2 * choice.time}
    for seed in FRESH[:7]:
        trace = ag.simulate(choice.recipe, times, seed=seed, **limits)
        r = ag.replay(trace, scored, choice.stepsize, evaluations=1, threads=1)
        score = 1 - 2 * r.test_loss / scored.test_targets.var() if is_regression else r.accuracy
        rows.append(((r.loss[-1, 0] - lowest) / (start - lowest), score[-1, 0]))
    gap, score = np.median(rows, 0)
    reference = peer.score(scored.test_features, scored.test_targets)
    return {"gap": float(gap), "score": float(score), "peer": float(reference)}


def audit(number):
    """Return the findings of one setting. An error of `advise` counts as infinitely slow."""
    text, times, problem, scored = draw(number)
    start = time.process_time()
    try:
        advice = ag.advise(times, problem, metric="loss", threads=1)
    except ag.AsgradError as error:
        failed = dict.fromkeys(("gap", "score", "peer", "error", "seconds"), math.nan)
        return failed | {"setting": text, "advice": str(error), "best": "", "slowdown": math.inf}
    seconds, best = time.process_time() - start, advice.best
    timer = make_timer(times, problem, advice, 2.5 * best.time)
    recipe, rate = search(timer, problem, advice)
    logs = timer(best.recipe, [best.stepsize], FRESH) - timer(recipe, [rate], FRESH)
    return describe_model(times, scored, best) | {
        "setting": text,
        "advice": f"{best.recipe} at {best.stepsize:.3g}",
        "best": f"{recipe} at {rate:.3g}",
        "slowdown": math.exp(logs.mean()),
        "error": float(logs.std()) / len(FRESH) ** 0.5,
        "seconds": seconds,
    }


def main():
    """Print the findings of each setting, and a summary."""
    parser = argparse.ArgumentParser(prog="bench.advice")
    parser.add_argument("--first", type=int, default=2000, help="first setting (default: 2000)")
    parser.add_argument("--count", type=int, default=16, help="number of settings (default: 16)")
    parser.add_argument("--out", type=Path, default="bench/results/advice", help="results folder")
    args = parser.parse_args()
    warnings.simplefilter("ignore")  # of scikit-learn's iteration limit
    args.out.mkdir(parents=True, exist_ok=True)
    rows = []
    for number in range(args.first, args.first + args.count):
        path = args.out / f"{number}.json"
        if not path.exists():
            path.with_suffix(".writing").write_text(json.dumps(audit(number)))
            path.with_suffix(".writing").replace(path)
        rows.append(json.loads(path.read_text()))
        print(REPORT.format(number, **rows[-1]), flush=True)
    slowdowns = np.array([row["slowdown"] for row in rows])
    print(
        f"Of {len(rows)} settings, {(slowdowns <= 1.1).sum()} are within 10% of brute force, and "
        f"{(slowdowns <= 1.3).sum()} within 1.3×; the worst takes {slowdowns.max():.2f}×. The "
        f"score is at worst {100 * np.max([row['peer'] - row['score'] for row in rows]):.1f} "
        "points behind scikit-learn's."
    )


if __name__ == "__main__":
    main()
