"""The ways in which a served run did not do what was asked, for its workers and its summary.

The server compares the work that was done with the budget. What only a worker can see, it reports
in a `Shortfall` message; see `asgrad.serving.worker.loop_audit`.

The warnings have these limits:

- A budget is not reached if training stops below 95% of it. Ctrl-C, a trainer's early stopping and
  `worker.wait(early_stop=True)` cause no warning. A worker that leaves before the budget is spent
  warns only if it was training alone.
- Loading a checkpoint inside the block causes a warning, but a recurring change of the weights,
  such as a clamp, does not.
- An event is missed if a callback or Lightning module waits for an epoch or step that its trainer
  never reached. Computed thresholds go unnoticed. Only the leader's missed events are sure to reach
  the summary.
"""

from __future__ import annotations

import time

from asgrad.errors import sanitize_name
from asgrad.serving.messages import MIN_SPENT_BUDGET, Shortfall
from asgrad.serving.server.membership import Member, Membership

_MAX_KINDS = 20
_MAX_LENGTH = 400


class Shortfalls:
    """Collects the first shortfall of each kind.

    Parameters
    ----------
    members : Membership
        The workers, and their statistics.
    """

    def __init__(self, members: Membership):
        self._members = members
        self._kinds: set[str] = set()
        self.texts: list[str] = []
        """The text of each shortfall. The list grows in place, so the summary can share it."""
        self.is_stopped_on_purpose = False
        """Whether a loop has said that it stops early, so that the budget need not be spent."""

    def record(self, member: Member | None, shortfall: Shortfall) -> None:
        """Record a shortfall that a worker has found. It may have left since."""
        if shortfall.kind not in self._kinds and len(self._kinds) < _MAX_KINDS:
            source = f"worker {member.slot}" if member and member.slot >= 0 else "a worker"
            self._kinds.add(shortfall.kind)
            self.texts.append(f"{source}: {sanitize_name(shortfall.text, _MAX_LENGTH)}")

    def announce(self, shortfall: Shortfall) -> None:
        """Record a shortfall that the server has found, and send it to the connected workers."""
        if shortfall.kind not in self._kinds:
            self._kinds.add(shortfall.kind)
            self.texts.append(shortfall.text)
            for connection_id in self._members.by_connection:
                self._members.endpoint.post(connection_id, shortfall)

    def get_deserted_seconds(self) -> float:
        """Return the seconds since the last worker stopped training, or 0 if one still trains."""
        members = self._members
        if members.by_slot or not members.statistics:
            return 0.0
        return time.time() - max(worker.last_seen for worker in members.statistics)

    def check_outcome(self, n_steps: int, spent: float | None) -> None:
        """Check a run that has ended by itself.

        Parameters
        ----------
        n_steps : int
            The local steps of all workers since the server was started.
        spent : float or None
            The fraction of the budget that was spent on training, or None without a budget.
        """
        if self.is_stopped_on_purpose:
            return
        if not n_steps:
            has_resumed = any(worker.steps for worker in self._members.statistics)
            hint = (
                "To train on, resume it with a larger budget."
                if has_resumed and (spent or 0) >= MIN_SPENT_BUDGET
                else "Check that the loop gets batches, and that its optimizer holds the model's "
                "parameters."
            )
            subject = "the resumed run" if has_resumed else "the run"
            self.announce(Shortfall("steps", f"{subject} took no steps. {hint}"))
        elif spent is not None and spent < MIN_SPENT_BUDGET:
            text = (
                f"the workers stopped at {spent:.0%} of the budget, so the rest of the training "
                "and of the learning-rate decay is missing. Repeat the data until worker.done, or "
                "raise the trainer's max_steps."
            )
            self.announce(Shortfall("budget", text))
