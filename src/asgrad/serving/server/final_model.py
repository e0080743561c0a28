"""The final model of a served run: the server's, with what a loop changed after its last step.

Such changes, like a clamp or averaged weights, are not updates. They have a file of their own, so
the replay still reproduces the server's model, and a resumed run continues from that.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import numpy as np

from asgrad._base.files import read_arrays, replace_path, write_arrays
from asgrad.errors import AsgradError, warn
from asgrad.serving.messages import Arrays, FinalChanges
from asgrad.serving.served_model import Served

CHANGES_FILE = "final_changes.safetensors"
_STEP_KEY = "asgrad:step"


class FinalModel:
    """Holds the tensors in which the leader's model differs from the server's newest one.

    Parameters
    ----------
    folder : Path
        The run folder, which may have the changes of an earlier end.
    problem : Served
        The server's model.
    """

    def __init__(self, folder: Path, problem: Served):
        self._problem = problem
        self._specs = {t.name: t for t in problem.tensors if t.name not in problem.buffer_values}
        self._held = _read_changes(folder)

    def offer(self, changes: FinalChanges) -> bool:
        """Keep a worker's changes unless better ones are held; return True if the model changed.

        Changes to a later server step are better, and after that the leader's.
        """
        held = self._held
        if changes.step < held.step or (changes.step == held.step and not changes.is_leader):
            return False
        if name := self._problem.find_nonfinite(changes.arrays):
            warn(f"serve: a loop left NaN or infinity in {name!r}; its last changes are not saved.")
            return False
        earlier = self.get_changes(changes.step)
        arrays = earlier | changes.arrays if changes.is_done else changes.arrays
        buffers = self._problem.buffer_values
        arrays = {n: a for n, a in arrays.items() if not np.array_equal(a, buffers.get(n, ()))}
        self._held = changes._replace(arrays=arrays)
        return bool(changes.arrays or (earlier and not changes.is_done))

    def discard_before(self, step: int) -> None:
        """Free the changes to models before `step`."""
        if self._held.step < step:
            self._held = self._held._replace(arrays={})

    def get_changes(self, step: int) -> Arrays:
        """Return the tensors that replace those of the server's model at `step`."""
        return self._held.arrays if self._held.step == step else {}

    def apply(self, step: int, x: np.ndarray) -> tuple[np.ndarray, Arrays]:
        """Return the final flat model, which is `x` if it is unchanged, and the changed buffers."""
        changes = self.get_changes(step)
        if names := changes.keys() & self._specs.keys():
            x = x.copy()
            for name in names:
                x[self._specs[name].begin : self._specs[name].end] = changes[name].reshape(-1)
        return x, {name: array for name, array in changes.items() if name not in names}

    def save(self, folder: Path, step: int, x: np.ndarray) -> Arrays:
        """Store the changes to the server's model `x` at `step`; return the result by name."""
        if changes := self.get_changes(step):
            temporary = folder / f".{CHANGES_FILE}.writing"
            write_arrays(temporary, changes | {_STEP_KEY: np.array(step)})
            replace_path(temporary, folder / CHANGES_FILE)
        else:
            (folder / CHANGES_FILE).unlink(missing_ok=True)
        return self._problem.arrays(x) | changes


def verify_changes(model_file: Path, step: int, names: Mapping[str, str]) -> set[str]:
    """Check that a model file has the stored changes at `step`, and return their names.

    `names` maps the keys of the file to the names of the tensors.
    """
    changes = _read_changes(model_file.parent)
    if changes.step != step:
        return set()
    saved = read_arrays(model_file)
    for key, name in names.items():
        if name in changes.arrays and not np.array_equal(saved.get(key, ()), changes.arrays[name]):
            raise AsgradError(f"verify: {key!r} in {model_file} differs from {CHANGES_FILE}.")
    return set(changes.arrays)


def _read_changes(folder: Path) -> FinalChanges:
    arrays = read_arrays(folder / CHANGES_FILE) if (folder / CHANGES_FILE).exists() else {}
    step = int(arrays.pop(_STEP_KEY, -1))
    return FinalChanges(step, arrays, is_leader=True, is_done=True)
