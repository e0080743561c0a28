"""Compute the stored tables of a suite, or repeat them with another base seed.

Usage: python -m bench.suite_tables [--tables default,precise] [--processes N] [--resume]
                                    [--problems networks] [--seed 1 --scenarios NAME,...]

Each row is one comparison of one method, and is saved in bench/results/suite when it ends. --resume
computes only the missing rows. A complete table replaces the one in the package. The network suite
has only the default table, and needs Fashion-MNIST.

With --seed, the package stays unchanged. Each method's overall score is then tested against that of
its stored times, so any difference is a false alarm.
"""

from __future__ import annotations

import argparse
import csv
import gc
import io
import shutil
import time
import warnings
from itertools import product
from pathlib import Path

from joblib import Parallel, delayed

import asgrad as ag
from asgrad._base.files import replace_path
from asgrad.experiments.standard_suite.definition import (
    LATEST,
    NETWORKS,
    SMALL,
    Definition,
    read_times,
    round_times,
)
from asgrad.experiments.standard_suite.score import Scorer
from asgrad.methods.recipes import parse_recipe

FOLDER = Path(__file__).parent / "results" / "suite"
COLUMNS = ("scenario", "method", "recipe", "stepsize", "times")


def compute_row(
    suite: Definition, scenario: str, method: str, precise: bool, seed: int = 0
) -> dict[str, str]:
    """Tune `method` alone in `scenario`, and return its row of the table."""
    arguments = suite.make_arguments(scenario, precise)
    recipe = suite.make_recipe(scenario, parse_recipe("suite", method))
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ag.errors.AsgradWarning)
        run = ag.compare(methods=[recipe], **arguments, seed=seed, threads=1, progress=False)
    if not run.complete:
        raise KeyboardInterrupt
    (outcome,), (settings,) = run.outcomes(), run.tuning.settings
    times = " ".join(f"{each:g}" for each in round_times(outcome.times))
    values = scenario, method, settings.recipe, repr(outcome.stepsize), times
    return dict(zip(COLUMNS, values, strict=True))


def write_rows(path: Path, rows: list[dict[str, str]]) -> None:
    """Replace the table at `path`."""
    text = io.StringIO()
    writer = csv.DictWriter(text, COLUMNS, lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    path.with_suffix(".partial").write_text(text.getvalue(), "utf-8", newline="")
    replace_path(path.with_suffix(".partial"), path)


def _save_row(path: Path, suite: Definition, *arguments: object) -> None:
    gc.set_threshold(20_000)  # as on the command line
    start = time.process_time()
    write_rows(path, [compute_row(suite, *arguments)])
    print(f"{path.parent.name}/{path.stem}: {time.process_time() - start:.0f} CPU-s", flush=True)


def _get_folder(suite: Definition, table: str, seed: int) -> Path:
    return FOLDER / f"{suite.folder}-{table}-seed{seed}"


def compute_table(
    suite: Definition, scenarios: list[str], precise: bool, options: argparse.Namespace
) -> Path:
    """Compute the rows of `scenarios`, and return the path of a table with all of them."""
    folder = _get_folder(suite, suite.get_path(precise).stem, options.seed)
    folder.mkdir(parents=True, exist_ok=True)
    paths = {
        (scenario, method): folder / f"{scenario}-{method.partition('+')[0]}.csv"
        for scenario, method in product(scenarios, suite.methods)
    }
    Parallel(options.processes, batch_size=1)(
        delayed(_save_row)(path, suite, *pair, precise, options.seed)
        for pair, path in paths.items()
        if not path.exists()
    )
    rows = [next(csv.DictReader(p.read_text("utf-8").splitlines())) for p in paths.values()]
    is_stored = options.seed == 0 and scenarios == list(suite.scenarios)
    table = suite.get_path(precise) if is_stored else folder.with_suffix(".csv")
    write_rows(table, rows)
    return table


def print_false_alarms(suite: Definition, table: Path, scenarios: list[str], precise: bool) -> None:
    """Print each method's overall speed-up in `table` over its stored self."""
    stored, repeated = read_times(suite.get_path(precise)), read_times(table)
    scorer = Scorer(stored, scenarios, precise)
    leads = {method: scorer.test(repeated[method], stored[method]) for method in suite.methods}
    for method, lead in leads.items():
        print(f"  {method}: {lead}, {lead.verdict}")
    n_alarms = sum(lead.verdict in ("faster", "slower") for lead in leads.values())
    print(f"{table.stem}: {n_alarms} of {len(leads)} methods differ from themselves")


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--problems", choices=[SMALL, NETWORKS], default=SMALL)
    parser.add_argument("--tables")
    parser.add_argument("--scenarios")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--processes", type=int, default=-1)
    parser.add_argument("--resume", action="store_true")
    options = parser.parse_args()
    suite = Definition.load(LATEST, options.problems)
    scenarios = options.scenarios.split(",") if options.scenarios else list(suite.scenarios)
    known = ["default", "precise"] if suite.problems == SMALL else ["default"]
    tables = options.tables.split(",") if options.tables else known
    if unknown := {*scenarios} - suite.scenarios.keys() | {*tables} - {*known}:
        parser.error(f"unknown scenario or table: {', '.join(sorted(unknown))}")
    for name in () if options.resume else tables:  # so that resuming mixes in no older row
        shutil.rmtree(_get_folder(suite, name, options.seed), ignore_errors=True)
    for precise in (name == "precise" for name in tables):
        table = compute_table(suite, scenarios, precise, options)
        print(table)
        if options.seed:
            print_false_alarms(suite, table, scenarios, precise)


if __name__ == "__main__":
    main()
