"""The rows of a scheduler's log that are no finished jobs: other states, and the steps of jobs."""

from __future__ import annotations

import re
from collections import Counter

TITLE = re.compile(r"((job|task|run)_?)?(state|status)|st")
TIMED_OUT = re.compile(r"time(d.?)?out|to$", re.IGNORECASE)
_STOPPED = r"time(d.?)?out|cancel|preempt|evict|interrupt|deadline|kill|pruned|abort"
CUT_OFF = re.compile(rf"{_STOPPED}|(ca|dl|pr|to)$", re.IGNORECASE)
"""The states of jobs that were stopped from outside, and would have taken longer."""
PREEMPTED = re.compile(r"preempt|evict|pr$", re.IGNORECASE)
"""Those among them that make room for another job, whether the stopped one is slow or not."""
JOB_TITLE = re.compile(r"job_?(id(_?raw)?|name)")
_OWN_STEPS = "batch", "extern"  # Slurm adds them to every job
_STEP = re.compile(r"(?P<job>\d[\d_+]*)\.(?P<step>\d+|(bat|ext|int)[a-z]*\+?)")  # sacct may cut it
_UNFINISHED = re.compile(
    r"(?!no_)(\w+_)?fail|running|pending|queued|waiting|in.?progress|incomplete|unfinished|lost"
    rf"|out_of_me|oom|requeue|suspended|revoked|configuring|resizing|crash|error|{_STOPPED}",
    re.IGNORECASE,
)
_SLURM = re.compile(r"BF|CA|CF|DL|F|NF|OOM|PD|PR|R[DFHQSV]?|S[EIT]?|TO", re.IGNORECASE)
_AMBIGUOUS = {"CA", "F", "R", "S"}  # California; in PBS, F means finished


def list_unfinished(stem: str, states: list[str]) -> list[str]:
    """Return those distinct `states` of the column named `stem` that mark unfinished jobs."""
    found = set(map(str.upper, filter(None, states)))
    are_codes = all(map(_SLURM.fullmatch, found - {"CG"}))
    is_slurm = "CD" in found or (are_codes and (stem == "st" or not found <= _AMBIGUOUS))
    return [s for s in states if _UNFINISHED.match(s) or (is_slurm and _SLURM.fullmatch(s))]


def list_steps(stem: str, cells: list[str]) -> list[str]:
    """Return those distinct `cells` of a column of job IDs or names that are steps of listed jobs.

    Without their job, numbered steps and batch scripts are the work that was timed.
    """
    if stem.endswith("name"):
        is_slurm = "extern" in cells or (stem == "jobname" and "batch" in cells)
        steps = _OWN_STEPS if set(cells).difference(_OWN_STEPS) else ("extern",)
        return [cell for cell in cells if is_slurm and cell in steps]
    jobs, matches = set(cells), filter(None, map(_STEP.fullmatch, cells))
    return [m[0] for m in matches if m["job"] in jobs or m["step"].startswith("ext")]


def find_divided_job(steps: list[str]) -> str:
    """Return a job that has several numbered `steps`, each of which may be a task, or ""."""
    matches = filter(None, map(_STEP.fullmatch, steps))
    counts = Counter(match["job"] for match in matches if match["step"].isdecimal())
    return next((job for job, count in counts.items() if count > 1), "")
