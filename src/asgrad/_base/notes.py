"""Notes on results, which keep their finding apart from the advice to whoever ran the experiment.

A table for a paper gets only the findings. They cannot be cut from the text afterward, because it
contains the user's names. A plain string counts as a finding, so formatting a note loses no fact.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping


class Note(str):
    """The full text of a note. Public results hold plain strings, which any serializer accepts."""

    finding: str

    def __new__(cls, text: str, finding: str = "") -> Note:
        note = super().__new__(cls, text)
        note.finding = finding or str(text)
        return note


class TuningNote(Note):
    """A note on what tuning did or might still gain, which a LaTeX table leaves out."""


def about_tuning(note: str) -> TuningNote:
    """Return `note`, marked as one on tuning."""
    return TuningNote(note, get_finding(note))


def with_advice(finding: str, advice: str, separator: str = ". ") -> Note:
    """Return the note of a `finding` and its `advice`, both given without a final period."""
    return Note(f"{finding}{separator}{advice}.", f"{finding}.")


def get_finding(note: str) -> str:
    """Return the part of `note` that belongs in a paper."""
    return note.finding if isinstance(note, Note) else note


def join_notes(*notes: str) -> Note:
    """Join `notes` with spaces, and likewise their findings."""
    return Note(" ".join(notes), " ".join(map(get_finding, notes)))


def rename_recipes(text: str, recipes: Iterable[str], name: Callable[[str], str]) -> str:
    """Return `text` with the display `name` of each of the labels `recipes`."""
    labels = "|".join(map(re.escape, sorted(recipes, key=len, reverse=True)))
    # Quoted words are names in the user's data, and "at random" is no method.
    whole_recipe = rf"(?<![\w+=/'-])(?<! at )(?:{labels})(?![\w+=-]|[:.,]\w)"
    return re.sub(whole_recipe, lambda match: name(match[0]), text) if labels else text


def map_findings(notes: Iterable[str]) -> dict[str, str]:
    """Return the finding of each note that has advice, by its full text, as runs store it."""
    return {str(note): get_finding(note) for note in notes if get_finding(note) != note}


def restore_notes(texts: Iterable[str], findings: Mapping[str, str]) -> list[str]:
    """Return the notes of `texts`, given the result of `map_findings`."""
    return [Note(text, findings.get(text, text)) for text in texts]
