"""Whether `join` matches DDP at equal samples, at a script's learning rate and at √c times that.

All runs use virtual time. DDP is ideal: one AdamW on batches c times as large, where c is the
workers' total speed over that of the fastest. The scenario tuned-fine-tuning instead gives each
system its own rate from tuned.toml, with warm-up and clipping.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from bench.own_loop.trial import Trial, get_cached, summarize
from bench.own_loop.tuning import TUNED
from bench.own_loop.virtual import emulate
from bench.own_loop.workloads import Intents

SCENARIOS = {
    "fine-tuning": Trial("intents", lr=Intents.first_lr, total_steps=1250),
    "tuned-fine-tuning": Trial("intents", total_steps=1250, warmup=0.1, max_norm=1.0, seed=200),
    "rate-transformer": Trial("text", lr=TUNED["transformer"]["ddp"]["lr"], total_steps=2200),
    "rate-mlp": Trial("fashion", lr=TUNED["mlp"]["ddp"]["lr"], total_steps=2200),
}
"""The tasks from scratch have the samples of their other scenarios, and DDP's tuned rate."""
_SYSTEMS = {
    "one worker": {"system": "alone"},
    "ideal DDP": {"system": "ddp", "local_steps": 1},
    "join, slow steps": {},
    "join, fast steps": {"gigabits": 10},
}


def _list_rates(scenario: str) -> list[tuple[str, float]]:
    """Return the name of the system and the learning rate of each row."""
    if scenario in TUNED:
        return [(name, fields["lr"]) for name, fields in TUNED[scenario].items()]
    base = SCENARIOS[scenario]
    factors = 1.0, math.sqrt(base.capacity)
    return [(name, factor * base.lr) for name in _SYSTEMS for factor in factors]


def run(scenario: str, folder: Path, n_seeds: int) -> Iterator[dict[str, object]]:
    """Yield a row per system and rate, with the mean and the range over the seeds."""
    for name, lr in _list_rates(scenario):
        trial = replace(SCENARIOS[scenario], lr=lr, **_SYSTEMS[name])
        trials = [replace(trial, seed=trial.seed + index) for index in range(n_seeds)]
        results = [get_cached(folder / "virtual", each, emulate) for each in trials]
        losses = [result["loss"] for result in results]
        percents = [100 * result["accuracy"] for result in results if "accuracy" in result]
        yield {
            "job": f"{scenario}: {name}, lr {lr:.2g}",
            "asgrad": f"loss {summarize(losses, '.3f')}",
            "plain": f"accuracy {summarize(percents, '.1f')}" if percents else "",
            "ratio": None,
            "goal": None,
        }
