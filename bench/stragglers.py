"""Five methods on real threads, of which one is a straggler.

python -m bench.stragglers [--seconds 15] [--seeds 3] [--equal] [--figure FILE]

Four threads train a small CNN on the digits. Three workers sleep for 20 ms per job. The fourth
sleeps for 110 ms, so that its jobs take five times as long (20 ms with ``--equal``). Each method's
stepsize is tuned first by replaying a trace simulated with the measured worker times.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

import numpy as np

import asgrad as ag
from asgrad.problems.networks import digits_cnn
from bench.processor import describe_processor

METHODS = {
    "sync": ag.methods.Sync(),
    "m-sync, m = 3": ag.methods.MSync(m=3),
    "pure": ag.methods.Pure(),
    "ringmaster": ag.methods.Ringmaster(max_delay=4),
    "shuffled": ag.methods.Shuffled(),
}
SPLITS = {"shuffled": 0.97, "label": 0.9}
"""Target test accuracy for each data split."""
STEPSIZES = 0.0125 * 2.0 ** np.arange(8)
FAST, SLOW = 0.020, 0.110


def make_workers(slow: float) -> ag.Threads:
    """Return three fast workers and one that sleeps for `slow` seconds per job."""
    return ag.Threads(sleep=ag.times.Fixed(scale=[FAST, FAST, FAST, slow]))


def get_time_to_target(times: np.ndarray, accuracy: np.ndarray, target: float) -> float:
    """Return the first time at which the accuracy reaches `target`, or infinity."""
    reached = np.flatnonzero(accuracy >= target)
    return float(times[reached[0]]) if reached.size else np.inf


def tune_stepsize(
    problem: ag.Problem, method: ag.Method, times: ag.times.FromRun, seconds: float, target: float
) -> float:
    """Return the stepsize that reaches `target` first in a replay, or else comes closest."""
    trace = ag.simulate(method, times, n_workers=4, until_time=seconds, seed=100)
    result = ag.replay(trace, problem, STEPSIZES, dtype="float32", evaluations=60)
    accuracy = np.nan_to_num(result.accuracy)
    keys = [
        (get_time_to_target(result.times, accuracy[:, lane], target), -accuracy[:, lane].max())
        for lane in range(STEPSIZES.size)
    ]
    return float(STEPSIZES[min(range(len(keys)), key=keys.__getitem__)])


def main() -> None:
    """Tune the stepsizes, train, print a table and save the figure."""
    from matplotlib.figure import Figure

    parser = argparse.ArgumentParser(prog="bench.stragglers")
    parser.add_argument("--seconds", type=float, default=15.0, help="run length (default: 15)")
    parser.add_argument("--seeds", type=int, default=3, help="runs per method (default: 3)")
    parser.add_argument("--equal", action="store_true", help="run without a straggler")
    parser.add_argument("--figure", default="stragglers.png", help="output image")
    args = parser.parse_args()
    print(f"Processor: {describe_processor()}")
    slow = FAST if args.equal else SLOW
    figure = Figure(figsize=(11, 4.6), layout="constrained")
    axes = figure.subplots(1, 2)
    for axis, (split, target) in zip(axes, SPLITS.items(), strict=True):
        problem = digits_cnn(4, split=split, batch=32)
        with tempfile.TemporaryDirectory() as folder:
            profile = ag.train(
                problem, ag.methods.Pure(), 1e-9, workers=make_workers(slow), until_time=8.0,
                dtype="float32", evaluate_every=0.5,
            )  # fmt: skip
            times = ag.times.FromRun(str(profile.trace.save(Path(folder) / "trace")))
            durations = profile.trace.jobs.arrival_time - profile.trace.jobs.start_time
            medians = [np.nanmedian(durations[profile.trace.jobs.worker == w]) for w in range(4)]
            print(f"split {split}: median job times {np.round(1e3 * np.array(medians), 1)} ms")
            stepsizes = {
                name: tune_stepsize(problem, method, times, args.seconds, target)
                for name, method in METHODS.items()
            }
        print(f"| method | stepsize | steps/s | seconds to {target:.0%} | final accuracy |")
        print("|---|---|---|---|---|")
        for name, method in METHODS.items():
            runs = [
                ag.train(
                    problem, method, stepsizes[name], workers=make_workers(slow),
                    until_time=args.seconds, dtype="float32", evaluate_every=0.25, seed=seed,
                )
                for seed in range(args.seeds)
            ]  # fmt: skip
            reached = [get_time_to_target(run.times, run.accuracy, target) for run in runs]
            spread = ", ".join("never" if t == np.inf else f"{t:.1f}" for t in sorted(reached))
            speed = np.median([run.trace.n_steps / args.seconds for run in runs])
            final = np.median([run.accuracy[-1] for run in runs])
            print(f"| {name} | {stepsizes[name]:g} | {speed:.0f} | {spread} | {final:.1%} |",
                  flush=True)  # fmt: skip
            grid = np.linspace(0.25, args.seconds, 120)
            curves = np.array([np.interp(grid, run.times, run.accuracy) for run in runs])
            (line,) = axis.plot(grid, np.median(curves, axis=0), label=name)
            axis.fill_between(
                grid, curves.min(axis=0), curves.max(axis=0), color=line.get_color(), alpha=0.15
            )
        axis.axhline(target, color="0.6", linewidth=0.8)
        axis.set(title=f"data split: {split}", xlabel="seconds", ylabel="test accuracy")
        axis.set_ylim(0.4, 1.0)
        axis.legend()
    figure.savefig(args.figure, dpi=120)
    print(f"figure: {args.figure}")


if __name__ == "__main__":
    main()
