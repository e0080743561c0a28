"""How much the derived round lengths lose against the best ones, and whether they favor a method.

Usage: python -m bench.round_lengths OUT [--first 2000] [--count 15]

Each number draws a setting (`settings.py`). For each method, `compare` tunes the rates and the
momentum in 20 runs, at a quarter of the derived length to four times it. Around the best length,
it tries both equal steps and steps that follow the speeds. The range grows while the best length is
at its edge. Four seeds choose a length, and four others give its time to the target, so a ratio can
be below 1.

- "derived" is the length of `tuning_runs`. "neighbors" is the best of half, it and double, at
  which the default search starts.
- A lead is false if a method seems over 1.2 times as fast as another, but is not faster at the best
  lengths.
- The edge of `decoupled` is the other methods' mean ratio divided by its own.

The folder OUT gets one file per setting, and a repeated call continues. Use numbers below 1000
while you change the rule.
"""

from __future__ import annotations

import argparse
import json
import warnings
from itertools import combinations
from pathlib import Path
from statistics import geometric_mean
from typing import Any

from bench.round_lengths.measures import METHODS, LengthSearch
from bench.round_lengths.settings import draw_setting

_LEAD = 1.2
_N_WORST = 4
type Record = dict[str, Any]


def measure(number: int) -> Record:
    """Return the results of all methods in one setting."""
    setting = draw_setting(number)
    methods = {method: LengthSearch(setting, method).measure() for method in METHODS}
    return {"setting": setting.description, "is_iid": setting.is_iid, "methods": methods}


def get_ratio(record: Record, method: str, choice: str) -> float:
    """Return the time of `method` at the length `choice` over its time at the best length."""
    result = record["methods"][method]
    return float(result[choice]["time"] / result["best"]["time"])


def has_false_lead(record: Record, pair: tuple[str, str], choice: str) -> bool:
    """Return True if one of `pair` seems clearly faster, although it is not at the best lengths."""
    first, second = (record["methods"][method] for method in pair)
    seen, true = (second[name]["time"] / first[name]["time"] for name in (choice, "best"))
    return bool((seen > _LEAD and true <= 1) or (seen < 1 / _LEAD and true >= 1))


def summarize(records: list[Record], choice: str) -> str:
    """Return the measures of one choice of lengths, and its worst cases."""
    cases = [(get_ratio(r, method, choice), method, r) for r in records for method in METHODS]
    means = {m: geometric_mean(get_ratio(r, m, choice) for r in records) for m in METHODS}
    edge = geometric_mean(x for m, x in means.items() if m != "decoupled") / means["decoupled"]
    leads = [has_false_lead(r, pair, choice) for r in records for pair in combinations(METHODS, 2)]
    worst_iid = max(ratio for ratio, _, record in cases if record["is_iid"])
    lines = [
        f"{choice}: geometric mean {geometric_mean(means.values()):.2f}, worst on IID data "
        f"{worst_iid:.2f}, false leads {sum(leads)}/{len(leads)}, edge of decoupled {edge:.2f}",
        "  " + ", ".join(f"{method} {mean:.2f}" for method, mean in means.items()),
    ]
    for ratio, method, record in sorted(cases, key=lambda case: -case[0])[:_N_WORST]:
        own, best = (record["methods"][method][name] for name in (choice, "best"))
        lines.append(f"  {ratio:.2f} {method}, {record['setting']}: {own} against {best}")
    return "\n".join(lines)


def main() -> None:
    """Measure the settings that OUT lacks, and print the summary."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out", type=Path)
    parser.add_argument("--first", type=int, default=2000)
    parser.add_argument("--count", type=int, default=15)
    arguments = parser.parse_args()
    arguments.out.mkdir(parents=True, exist_ok=True)
    warnings.simplefilter("ignore")
    records = []
    for number in range(arguments.first, arguments.first + arguments.count):
        if not (path := arguments.out / f"{number}.json").exists():
            path.write_text(json.dumps(measure(number)))
        records.append(json.loads(path.read_text()))
        print(number, records[-1]["setting"], flush=True)
    for choice in ("derived", "neighbors"):
        print(summarize(records, choice))


if __name__ == "__main__":
    main()
