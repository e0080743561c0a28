"""What a trace says of its run.

A reader refuses only what it cannot understand. On disk a header is a table of its fields:

- a field that is not there has its default, where one is stated here;
- one that a reader does not know is refused, since it may change what the tables mean, unless its
  writer has named it in the list `may_skip`: whoever adds a field without which a replay gives the
  same numbers puts it there. So neither asks for a new version number.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields

from asgrad.errors import sanitize_name

SCHEMA_VERSION = 1
_SKIPPED = {"may_skip": True}


@dataclass(frozen=True)
class Header:
    """What a trace says of its run.

    Attributes
    ----------
    method, times : str
        The method and the worker times, as the command line takes them.
    n_workers : int
    seed : int
        Fixes the method's choices, the times, and, on replay, the sampled rows and the noise.
    end_time : float
        When the run ended, in seconds.
    stopped_by : str
        "steps", "jobs" or "time": the limit that ended the run.
    versions : dict
        Versions of asgrad, NumPy and Numba that made the trace.
    schema_version : int
    recipe : str
        The method with its parts, with which a replay is made unless told otherwise; by default the
        method alone.
    bound : dict of str to float
        What the parts took from a live run (concurrency, n_workers, smoothness), by name: there a
        replay reads it. Of threads on copies that are averaged also `apart`: the most steps from
        the beginning of one average to the end of the next. Empty where nothing was computed yet,
        as in a simulation: a replay then takes it from trace and problem.
    own_models : bool
        Whether every worker has a model of its own, in place of a server's: who mixes with whom
        stands in the mixings, and x_s is the mean over the workers.
    replayable : bool
        Whether every gradient was taken at a model that a step had left. False where threads read
        what others were writing: then nobody can tell from a trace what they read.
    quantity : "gradient" or "delta"
        What a job delivered: a sum of gradients, or how far its worker went from the model it read.
    gradients : "recomputed", "stored" or "not kept"
        Where a replay of this very run has them from: its problem; what was kept beside the trace;
        nowhere, and then the trace serves other problems, and as measured times.
    nodes : list of (worker, node, seconds)
        Which machine took which worker's place when, where they have names.
    names : list of str
        What the workers are called in the table of their times; empty where they are numbers.
    start : str
        The SHA-256 of the x0 that `train` was given; empty where the run began at its problem's.
    """

    method: str
    times: str
    n_workers: int
    seed: int
    end_time: float
    stopped_by: str
    versions: dict[str, str] = field(default_factory=dict, metadata=_SKIPPED)
    schema_version: int = SCHEMA_VERSION
    recipe: str = ""
    bound: dict[str, float] = field(default_factory=dict)
    replayable: bool = True
    own_models: bool = False
    quantity: str = field(default="gradient", metadata=_SKIPPED)
    gradients: str = field(default="recomputed", metadata=_SKIPPED)
    nodes: list[list] = field(default_factory=list, metadata=_SKIPPED)
    names: list[str] = field(default_factory=list, metadata=_SKIPPED)
    start: str = field(default="", compare=False, metadata=_SKIPPED)

    def __post_init__(self) -> None:
        if not self.recipe:
            object.__setattr__(self, "recipe", self.method)

    def called(self, worker: int) -> str:
        """Return a worker's name as part of a line, or its number where it has none."""
        return sanitize_name(self.names[worker], 40) if self.names else str(worker)


MAY_SKIP = [each.name for each in fields(Header) if each.metadata.get("may_skip")]
"""The fields that a reader which does not know them may pass over."""
