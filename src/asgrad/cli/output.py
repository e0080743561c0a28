"""What the commands print."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from asgrad._utils.console import new_table, print_untruncated, make_console
from asgrad.errors import AsgradError, pluralize


def label(problem: Any) -> str:
    """Return a problem in a few words."""
    return str(getattr(problem, "label", problem.name))


def print_notes(*built: Any) -> None:
    """Print what was chosen for the user when problems were built, and why; each note once."""
    for note in dict.fromkeys(note for problem in built for note in problem.notes):
        print(f"note: {note}")


def print_times(times: Any) -> None:
    """Print how long the jobs of every worker took."""
    import numpy as np

    titles = "worker", "jobs", "median s", "mean s", "deviation", "slowest 1%", "times slower"
    table = new_table(*titles, n_words=0)
    medians = [float(np.median(took)) if took.size else np.nan for took in times]
    for worker, took in enumerate(times):
        numbers = (medians[worker], took.mean(), took.std(), np.quantile(took, 0.99),
                   medians[worker] / np.nanmin(medians)) if took.size else ()  # fmt: skip
        table.add_row(str(worker), str(took.size), *(f"{number:.3g}" for number in numbers))
    print_untruncated(table)


def share(accuracy: float) -> str:
    """Return an accuracy as a text; there is none where there are no labels."""
    return "-" if math.isnan(accuracy) else f"{accuracy:.1%}"


def print_training(title: str, run: Any) -> None:
    """Print how a stored training ended."""
    names = "gradient_norm", "loss", "accuracy", "test_loss"
    norm, loss, accuracy, test_loss = (run.metrics[name] for name in names)
    print(f"{title}: stopped by {run.metadata['status']}")
    print_summary(run.trace)
    if run.metadata["n_refused"]:
        print(f"refused {run.metadata['n_refused']} gradients that held NaN or infinity")
    if loss.size == 0:
        print("nothing was evaluated")
        return
    fall = "" if math.isnan(norm[0]) else f"‖∇f‖ {norm[0]:.3e} → {norm[-1]:.3e}, "
    tested = f", test loss {test_loss[0]:.5g} → {test_loss[-1]:.5g}"
    tested = "" if math.isnan(test_loss[0]) else tested
    print(f"{fall}loss {loss[0]:.5g} → {loss[-1]:.5g}{tested}, accuracy {share(accuracy[-1])}")


def print_failures(done: Any) -> None:
    """Print how many jobs and checkpoints of a live run failed, if any, and how the first did."""
    if done.failures:
        print(f"{pluralize(len(done.failures), 'failure')}, first: {done.failures[0]}")


def print_lanes(result: Any) -> None:
    """Print how every lane of a replay ended."""
    tested = not math.isnan(result.test_loss[0, 0])
    titles = "stepsize", "status", "final ‖∇f‖", "loss", *["test loss"] * tested, "accuracy"
    table = new_table(*titles, n_words=0)
    for lane, stepsize in enumerate(result.stepsizes):
        table.add_row(
            f"{stepsize:.4g}",
            result.status[lane],
            _number(result.gradient_norm[-1, lane], ".3e"),
            _number(result.loss[-1, lane], ".5g"),
            *[_number(result.test_loss[-1, lane], ".5g")] * tested,
            share(result.accuracy[-1, lane]),
        )
    print_untruncated(table)


def print_schedules(schedules: Any) -> None:
    """Print what rounds came to under each rule: time, loss, and how far views were."""
    table = new_table("rule", "seconds", "waited", "late", "B", "bound", "loss", "accuracy")
    for each in schedules:
        seconds, consistency = each.times[-1], each.consistency
        table.add_row(
            each.rule.label,
            f"{seconds:.4g}",
            f"{each.waited.sum(axis=0).mean() / max(seconds, 1e-300):.0%}",
            f"{each.late.mean():.0%}",
            f"{consistency.measured:.3g}",
            f"{consistency.formula} = {consistency.bound:.3g}",
            f"{each.loss[-1]:.5g}",
            share(each.accuracy[-1]),
        )
    print_untruncated(table)
    print("waited: of the time; late: of the layers used; B: how far views were, in stepsizes")


def _number(value: float, form: str) -> str:
    """Return a number as text, a dash where there is none: of a run that diverged, say."""
    return "—" if math.isnan(value) else format(value, form)


def print_page(folder: Path) -> None:
    """Print where a run's page stands, or how to get one."""
    from asgrad._runs.folder import quoted
    from asgrad._utils.files import REPORT_FILE

    if (folder / REPORT_FILE).exists():
        print(f"Report for a browser: {folder / REPORT_FILE}")
    elif find_spec("plotly") is None:
        way = f"pip install 'asgrad[report]', then asgrad report {quoted(folder)}"
        print(f"No report for a browser, which needs Plotly: {way}")


def print_table(comparison: Any) -> None:
    """Print the tables of a comparison, as wide as they need where nobody watches."""
    from asgrad.report import print_comparison

    print_comparison(make_console(), comparison)


def print_summary(trace: Any) -> None:
    """Print what can be read off a trace."""
    import numpy as np

    summary = trace.summary
    workers = pluralize(trace.n_workers, "worker")
    print(f"{trace.header.recipe}, times {trace.header.times}, {workers}")
    print(f"steps {summary.n_steps} in {summary.end_time:g} s")
    lost = f"lost {summary.n_lost}, " if summary.n_lost else ""
    print(f"jobs {summary.n_jobs}: applied {summary.n_applied}, dropped {summary.n_dropped}, "
          f"cancelled {summary.n_cancelled}, {lost}in flight {summary.n_in_flight}")  # fmt: skip
    print(f"delay: average {summary.tau_avg:.2f}, largest {summary.tau_max}, with the jobs still "
          f"in flight; concurrency {summary.tau_c}")  # fmt: skip
    known = [
        f"{name}={n:.3g}"
        for name, n in trace.header.bound.items()
        if name not in ("apart", "rounding")  # from which `certify` has B's bound
    ]
    if known:
        print("with", ", ".join(known))
    if trace.n_sent:
        print(f"workers sent one another {trace.n_sent} vectors, {_size_of_messages(trace)}")
    if "+" in trace.header.recipe and (n_missed := _count_missed(trace)):
        print(f"{n_missed} messages were lost or late")
    apart = trace.jobs.view_distance[~np.isnan(trace.jobs.view_distance)]
    if apart.size:
        print(f"views ‖x_now − view‖/γ of {apart.size} jobs that were measured: average "
              f"{apart.mean():.3g}, largest {apart.max():.3g}; "
              f"{trace.jobs.retries.sum()} retries")  # fmt: skip
    idle = summary.idle_times.sum() / max(summary.end_time * trace.n_workers, 1e-300)
    print(f"idle {max(idle, 0.0):.1%} of all workers' time; largest share of the jobs "
          f"{summary.work_shares.max():.1%}, smallest {summary.work_shares.min():.1%}")  # fmt: skip


def _size_of_messages(trace: Any) -> str:
    """Return how large a vector was that workers sent one another."""
    from asgrad._utils.registry import label
    from asgrad.recipes import parts_of

    with suppress(AsgradError):
        encoder = parts_of("show", None, trace.header).encoder
        if encoder and trace.header.own_models:  # otherwise it is gradients that it shortens
            return f"each a model's after {label(encoder)}"
    return "each as large as a model"


def _count_missed(trace: Any) -> int:
    """Return how many messages failed; 0 where only its user knows the recipe."""
    from asgrad.recipes import parts_of
    from asgrad.theory.residuals import n_missed

    with suppress(AsgradError):
        return n_missed(trace, parts_of("show", None, trace.header))
    return 0


@contextmanager
def progress_callbacks(title: str) -> Iterator[dict[str, Any]]:
    """Follow a live run on a terminal; stay quiet elsewhere."""
    if not sys.stderr.isatty():
        yield {}
        return
    from asgrad.report.live import progress_callbacks

    with progress_callbacks(title) as callbacks:
        yield callbacks
