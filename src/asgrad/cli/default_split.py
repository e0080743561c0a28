"""The note that the default split, which suits the bundled data, sorts a user's own rows."""

from __future__ import annotations

from asgrad._runs.config_paths import builtin_names
from asgrad._runs.problem_config import ProblemConfig

_SORTED = (
    "the rows are sorted by label before they are divided, which makes the workers' data differ "
    "(non-IID). If your workers can share or shuffle the data, pass --split iid"
)


def splits_own_data(config: ProblemConfig) -> bool:
    """Return True if `config` divides data that is not bundled among several workers."""
    is_own = config.data not in builtin_names("data")
    return is_own and config.workers > 1 and "split" in config.get_problem_settings()


def list_split_notes(config: ProblemConfig) -> list[str]:
    """Return the note if `config` sorts the user's data only because no split was given.

    A split that follows from the data's owners, or that a run has stored, counts as given.
    """
    if "split" in config.model_fields_set or not splits_own_data(config):
        return []
    if len(config.get_splits()) > 1:
        return [f"without --split, there are two scenarios. In the second, {_SORTED}"]
    return [f"without --split, {_SORTED}"]
