"""How well a simulation with profiled times predicts real runs.

Usage: python -m bench.prediction [SETTING ...] [--out FOLDER] [--no-scores]

Each setting is profiled as by `asgrad profile --check`, and each method then runs once on the real
workers. `compare` predicts the winner, with the suggested times and with the plain profile. Errors
are simulated / measured - 1. The real time to the target comes from replays of the real trace at
the stepsize that `compare` chose: it is the steps needed, divided by the mean steps per second.
This omits the slow first jobs of `cold-start`. Traces of sleeping workers are replayed on softmax
regression. Measurements in FOLDER are reused. Use an idle machine.

Except in the setting `cnn`, a gradient sleeps until its time is over. Like a computation, this
cannot be interrupted. A model is made large with coordinates whose gradient is zero.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from numba import types

import asgrad as ag
from asgrad._runs.config import TrainConfig
from asgrad.methods.recipes import parse_recipe
from asgrad.training.from_config import profile, time_recipe
from asgrad.training.profile_check import check_profile, suggest_times
from bench.processor import describe_processor

N_SAMPLES, N_FEATURES, N_CLASSES = 128, 16, 4
REGULARIZATION = 0.01
TARGET_GAP = 0.04  # share of the initial suboptimality
CNN_TARGET = 1.0
LOCAL = "sync+local-steps:n=4,stepsize=0.1"
CHECKED, PLAIN = "with --check", "without --check"
_usleep = types.ExternalFunction("usleep", types.int32(types.uint32))


@dataclass(eq=False)
class Sleepers(ag.Problem):
    """Workers whose gradients take a log-normal time around `ms`."""

    n_workers: int = 8
    dim: int = 1000
    ms: float = 20.0
    sigma: float = 0.1
    n_slow: int = 0  # workers that take `slow` times as long
    slow: float = 5.0
    period: float = 0.0  # for half of each period, jobs take `slow` times as long
    together: bool = True  # whether all workers are slow at once
    cold: float = 0.0  # extra seconds of a worker's first job

    def gradient(self, x: np.ndarray, worker: int, draw: int = 0, rng: Any = None) -> np.ndarray:
        """Return the full gradient when the job's time is over."""
        start = time.monotonic()
        seconds = self.ms / 1000 * rng.lognormal(0, self.sigma)
        shift = 0 if self.together else worker / self.n_workers
        if worker < self.n_slow or (self.period and (start / self.period + shift) % 1 < 0.5):
            seconds *= self.slow
        gradient = self.full_gradient(x)
        time.sleep(max(0.0, start + seconds + self.cold * (draw == 0) - time.monotonic()))
        return gradient

    def loss(self, x: np.ndarray) -> float:
        """Return a quadratic in the first coordinate."""
        return float((x[0] - 1) ** 2 / 2)

    def full_gradient(self, x: np.ndarray) -> np.ndarray:
        """Return the gradient of `loss`."""
        gradient = np.zeros(x.size)
        gradient[0] = x[0] - 1
        return gradient


class SlowStep(ag.optimizers.Optimizer):
    """SGD that takes 10 ms per step, like a large model on a server with its own cores."""

    name = "slow-step"

    def parameters(self) -> list[float]:
        """Return the microseconds per step."""
        return [10_000.0]

    def n_blocks(self) -> int:
        """Return 0, because there is no state."""
        return 0

    @staticmethod
    def kernel(parameters, stepsizes, step, delay, direction, memory, x, x_new):
        """Sleep, and then take the step."""
        _usleep(np.uint32(parameters[0]))
        for i in range(x.shape[0]):
            for lane in range(x.shape[1]):
                x_new[i, lane] = x[i, lane] - stepsizes[lane] * direction[i, lane]


@dataclass(frozen=True)
class Setting:
    """Real workers, and the training whose time to a target is predicted."""

    seconds: float  # of each run; the profile takes twice as long
    sleepers: Sleepers | None  # None for two workers that compute a CNN
    batch: int = 4
    optimizer: str = ""
    on: str = "threads"

    @property
    def methods(self) -> list[str]:
        """The methods; `m-sync` cancels the slowest quarter of the jobs, rounded up."""
        n_workers = self.sleepers.n_workers if self.sleepers else 2
        return ["sync", "pure", f"m-sync:m={3 * n_workers // 4}", LOCAL]

    def make_problem(self) -> tuple[ag.Problem, float]:
        """Return the problem on which traces are replayed, and its target loss."""
        if self.sleepers is None:
            options = {"problem": "cnn", "workers": 2, "split": "shuffled", "batch": self.batch}
            return TrainConfig.read(None, options).build_problem(), CNN_TARGET
        rng, labels = np.random.default_rng(0), np.arange(N_SAMPLES) % N_CLASSES
        centers = 0.6 * rng.normal(size=(N_CLASSES, N_FEATURES))
        features = centers[labels] + rng.normal(size=(N_SAMPLES, N_FEATURES))
        problem = ag.problems.Softmax(
            (features * np.geomspace(1, 0.2, N_FEATURES), labels), split="shared",
            n_workers=self.sleepers.n_workers, batch=self.batch, regularization=REGULARIZATION,
        )  # fmt: skip
        x = np.zeros(problem.dim)
        for _ in range(500):
            x -= problem.full_gradient(x)
        return problem, problem.loss(x) + TARGET_GAP * (np.log(N_CLASSES) - problem.loss(x))


NESTEROV = "+nesterov:momentum=0.7"
SETTINGS = {
    "cnn": Setting(2, None, 64, "+adam"),
    "ray": Setting(4, Sleepers(4, ms=40, sigma=0.7), 32, on="ray"),
    "ray-2-ms": Setting(1, Sleepers(2, ms=2), 32, on="ray"),
    "straggler": Setting(2, Sleepers(n_slow=1)),
    "heavy-tail": Setting(4, Sleepers(sigma=0.8), 16),
    "server": Setting(3, Sleepers(16, ms=30, sigma=0.5), 2, "+slow-step"),
    "32-workers": Setting(3, Sleepers(32, ms=60, sigma=0.5), 2, NESTEROV),
    "1-ms": Setting(1, Sleepers(4, ms=1, n_slow=1), 8),
    "slow-together": Setting(2, Sleepers(period=1, slow=4), 4, NESTEROV),
    "slow-in-turn": Setting(2, Sleepers(period=1, slow=4, together=False), 4, NESTEROV),
    "cold-start": Setting(4, Sleepers(cold=1), 4, NESTEROV),
    "1e6-adam": Setting(5, Sleepers(dim=10**6, ms=150, sigma=0.3), 8, "+adam"),
    "1e7": Setting(8, Sleepers(4, dim=10**7, ms=200), 32, NESTEROV),
}


def get_run_folder(folder: Path, method: str) -> Path:
    """Return the folder of a method's real trace."""
    return folder / method.partition(":")[0]


def measure(setting: Setting, folder: Path) -> None:
    """Save a checked profile and a real trace of each method in `folder`."""
    problem = setting.sleepers or setting.make_problem()[0]
    config = TrainConfig.read(None, {"on": setting.on, "method": "pure" + setting.optimizer})
    profile(config, problem, 2 * setting.seconds).trace.save(folder / "profile", overwrite=True)
    check_profile(config, problem, folder / "profile", setting.seconds / 2)
    if setting.sleepers:  # a cold start says nothing about the speed of a long run
        problem = replace(setting.sleepers, cold=0.0)
    config = config.model_copy(update={"seed": 2})  # the profile and its check had 0 and 1
    for method in setting.methods:
        recipe = parse_recipe("prediction", method + setting.optimizer)
        trace = time_recipe(config, problem, recipe, setting.seconds).trace
        trace.save(get_run_folder(folder, method), overwrite=True)


def get_speed(trace: ag.Trace) -> float:
    """Return the steps per second."""
    return float(trace.n_steps / trace.step_times[-1])


def score(setting: Setting, times: Any, folder: Path) -> list[dict[str, Any]]:
    """Return the simulated and measured values of each method, the predicted winner first."""
    problem, target = setting.make_problem()
    optimizer = setting.optimizer.removesuffix("+slow-step")
    options: dict[str, Any] = {"until_time": setting.seconds, "evaluations": 30}
    if setting.sleepers is None:  # replays of the CNN are costly
        options = {"steps": 40, "evaluations": 8, "stepsizes": [0.003, 0.01], "seeds": 3}
    options["tune_momentum"] = False  # the real runs train these recipes
    recipes = [parse_recipe("prediction", method + optimizer) for method in setting.methods]
    comparison = ag.compare(problem, times, recipes, metric="loss", target=target, **options)
    rows = []
    for method, recipe in zip(setting.methods, recipes, strict=True):
        outcome = comparison.rankings[0].outcomes[recipe.label]
        real = ag.Trace.load(get_run_folder(folder, method))
        limits = {"n_workers": problem.n_workers, "until_time": setting.seconds}
        speeds = [get_speed(ag.simulate(method, times, seed=seed, **limits)) for seed in range(7)]
        start = real.until(min(real.n_steps, options.get("steps", real.n_steps)))
        steps = np.unique(np.geomspace(1, start.n_steps + 1, options["evaluations"]).round()) - 1
        replayed = ag.replay(
            start, problem, outcome.stepsize, recipe=recipe,
            seeds=range(options.get("seeds", 12)), evaluations=steps.astype(int).tolist(),
        )  # fmt: skip
        curve = np.minimum.accumulate(np.median(np.nan_to_num(replayed.loss, nan=np.inf), axis=1))
        needed = np.interp(-target, -curve, replayed.steps, right=np.inf)
        rows.append({
            "method": method, "error": np.median(speeds) / get_speed(real) - 1,
            "speed": get_speed(real), "predicted": outcome.median_time,
            "measured": needed / get_speed(real),
        })  # fmt: skip
    return sorted(rows, key=lambda row: row["predicted"])


def print_results(title: str, results: dict[str, list[dict[str, Any]]]) -> None:
    """Print the rows of every setting, and their summary."""
    print(f"\n{title:31} steps/s  error  seconds to the target: predicted, measured")
    errors, ratios = [], []
    for name, rows in results.items():
        for row in rows:
            cells = "{method:16.16} {speed:7.1f} {error:+6.0%} {predicted:7.3f} {measured:7.3f}"
            print(f"{name:14} {cells.format(**row)}")
            errors.append(abs(row["error"]))
        ratios.append(rows[0]["measured"] / min(row["measured"] for row in rows))
    print(
        f"Error: median {np.median(errors):.1%}, worst {max(errors):.0%}. The predicted winner was "
        f"the fastest in {ratios.count(1)} of {len(ratios)} settings, and took up to "
        f"{np.max(ratios):.2f} times as long as the fastest."
    )


def main() -> None:
    """Measure all settings, and then score the predictions, which needs no idle machine."""
    parser = argparse.ArgumentParser(prog="python -m bench.prediction")
    parser.add_argument("settings", nargs="*", help=", ".join(SETTINGS))
    parser.add_argument("--out", type=Path)
    parser.add_argument("--no-scores", action="store_true", help="only measure")
    options = parser.parse_args()
    out, names = options.out or Path(tempfile.mkdtemp()), options.settings or list(SETTINGS)
    if unknown := set(names) - set(SETTINGS):
        parser.error(f"unknown settings: {', '.join(unknown)}")
    print(describe_processor())
    for name in names:
        if not get_run_folder(out / name, SETTINGS[name].methods[-1]).exists():
            measure(SETTINGS[name], out / name)
        print(suggest_times(out / name / "profile").label, flush=True)
    if options.no_scores:
        return
    for title, get_times in {CHECKED: suggest_times, PLAIN: Path}.items():
        results = {}
        for name in names:
            if not (file := out / name / f"{title.split()[0]}-check.json").exists():
                rows = score(SETTINGS[name], get_times(out / name / "profile"), out / name)
                file.write_text(json.dumps(rows), "utf-8")
            results[name] = json.loads(file.read_text("utf-8"))
        print_results(title, results)


if __name__ == "__main__":
    main()
