"""A worker's buffers and frozen parameters, which travel by name and without compression.

A worker uploads those that it has ever changed. During training it loads only the means of the
floating-point ones. When it joins, after a rejected update and at the end, it loads all of them, in
the run's shapes.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Mapping

import numpy as np
import torch

from asgrad.serving.messages import Arrays
from asgrad.serving.worker.module_names import ModuleNames, Tensors
from asgrad.serving.worker.tensors import CHUNK, is_equal, sum_bits, to_array

_LOG = logging.getLogger("asgrad")
_MAX_FROZEN_PERIOD = 32  # updates between two checks of a large frozen model for changes
_MAX_COPIES = 2  # a larger frozen part than so many copies of the trainable one is a base model


class NamedTensors:
    """Accounts for every change to the buffers in a state dict, and to frozen parameters.

    Parameters
    ----------
    names : ModuleNames
        The worker's module.

    Attributes
    ----------
    frozen_names : list of str
        The parameters that were frozen at the start.
    blends : bool
        Whether the tensors keep their progress when the trainable parameters do.
    received : dict of str to numpy.ndarray
        The server's values, as far as they are known.
    """

    def __init__(self, names: ModuleNames):
        self._names = names
        parameters = names.get_parameters()
        self.frozen_names = [name for name, p in parameters.items() if not p.requires_grad]
        self.blends = False
        self._frozen_sums = self._sum_frozen_bits()
        self._is_shared: dict[str, bool] = {}
        self.received = {name: to_array(buffer) for name, buffer in self.get_buffers().items()}
        self._changed_names: set[str] = set()
        self._uploaded: Arrays = {}
        """The values in the last update, until the server answers with its own."""
        self._n_reads = 0
        self._backups: Arrays = {}
        """The initial values of an EMA or a target network, until the server has some."""
        n_trainable = sum(p.numel() for p in parameters.values() if p.requires_grad)
        frozen = {name: p for name, p in self.get_frozen().items() if name in self._frozen_sums}
        if sum(p.numel() for p in frozen.values()) <= _MAX_COPIES * n_trainable:
            self._backups = {name: to_array(p) for name, p in frozen.items()}

    def get_buffers(self) -> Tensors:
        """Return the shared buffers, including those that were created after joining."""
        buffers = self._names.get_buffers()
        if new := buffers.keys() - self._is_shared.keys():
            keys = self._names.get_state_dict().keys()
            self._is_shared |= {name: name in keys and _is_dense(buffers[name]) for name in new}
        return {name: buffer for name, buffer in buffers.items() if self._is_shared[name]}

    def get_frozen(self) -> Tensors:
        """Return the parameters that were frozen at the start."""
        parameters = self._names.get_parameters() if self.frozen_names else {}
        return {name: parameters[name] for name in self.frozen_names if name in parameters}

    def describe_frozen(self) -> tuple[int, str]:
        """Return the CRC-32 and the dtypes of the frozen parameters.

        PEFT replaces each of its `modules_to_save` by a trained copy. The unused original, which
        is random for a new head, does not count.
        """
        parts = (name.partition(".modules_to_save.") for name in self._names.get_parameters())
        replaced = tuple(f"{owner}.original_module." for owner, _, rest in parts if rest)
        checksum = 0
        frozen = [p for name, p in self.get_frozen().items() if not name.startswith(replaced)]
        for parameter in frozen:
            for chunk in parameter.detach().reshape(-1).split(CHUNK):
                checksum = zlib.crc32(chunk.contiguous().view(torch.uint8).cpu().numpy(), checksum)
        dtypes = {str(parameter.dtype).removeprefix("torch.") for parameter in frozen}
        return checksum, " and ".join(sorted(dtypes))

    def warn_of_local_state(self) -> None:
        """Warn if the state dict has an entry that cannot be shared."""
        buffers = self._names.get_buffers()
        for key in self._names.get_state_dict():
            if key in buffers and not _is_dense(buffers[key]):
                kind = "a sparse, complex or quantized buffer"
                hint = "Make it equal on all workers, and register it with persistent=False."
            elif key.rpartition(".")[2] == "_extra_state":
                kind = "a module's extra state"
                hint = "Keep that state in buffers, or save it yourself."
            else:
                continue
            _LOG.warning("join: %r is %s, so it is neither shared nor saved. %s", key, kind, hint)
            return

    def read_changed(self, is_last: bool = True) -> Arrays:
        """Return the values for an update: all that have ever changed.

        Constants, such as masks and the base model of an adapter, are never sent. A large frozen
        model is checked for changes only periodically, and if the update `is_last`.
        """
        buffers = {name: to_array(buffer) for name, buffer in self.get_buffers().items()}
        frozen = self.get_frozen()
        for name, array in buffers.items():
            if name not in self.received or not np.array_equal(array, self.received[name]):
                self._changed_names.add(name)
        period = min(1 + sum(p.numel() for p in frozen.values()) // CHUNK, _MAX_FROZEN_PERIOD)
        if is_last or self._n_reads % period == 0:
            self._changed_names |= self._find_changed_frozen()
        self._n_reads += 1
        self._uploaded = {name: a for name, a in buffers.items() if name in self._changed_names}
        self._uploaded |= {n: to_array(p) for n, p in frozen.items() if n in self._changed_names}
        return self._uploaded

    def read_differences(self, since_upload: bool = False) -> Arrays:
        """Return the values that differ from the server's, or else from a later upload."""
        known = self.received | (self._uploaded if since_upload else {})
        changed = self._find_changed_frozen() | known.keys()
        tensors = self.get_buffers() | {n: p for n, p in self.get_frozen().items() if n in changed}
        return {
            name: to_array(tensor)
            for name, tensor in tensors.items()
            if name not in known or not is_equal(tensor, known[name])
        }

    def load(self, arrays: Arrays, is_whole: bool, keep_progress: bool) -> None:
        """Load the server's `arrays`. If they are its whole state, discard all local changes."""
        uploaded = self._uploaded if keep_progress and self.blends else {}
        self._uploaded = {n: a for n, a in self._uploaded.items() if not (is_whole or n in arrays)}
        self.received |= {name: array.copy() for name, array in arrays.items()}
        if is_whole:
            self.write(self._backups | self.received)
            return
        if self._n_reads:
            self._backups = {}
        tensors = self.get_buffers() | self.get_frozen() if arrays else {}
        for name in arrays.keys() & tensors.keys():
            values = self.received[name]
            if values.shape != tensors[name].shape:  # the loop may rely on the size that it chose
                continue
            if name in uploaded and uploaded[name].shape == values.shape:
                values = _blend(to_array(tensors[name]), uploaded[name], values)
            tensors[name].detach().copy_(torch.from_numpy(values))

    def list_loaded(self) -> set[str]:
        """Return the names of the tensors that a load may overwrite."""
        return {*self.received, *self._backups}

    def restore(self, with_integers: bool) -> None:
        """Reset the tensors to the server's values. It sends integers only with its whole state."""
        self.write({n: a for n, a in self.received.items() if with_integers or a.dtype.kind == "f"})

    def write(self, arrays: Mapping[str, np.ndarray]) -> None:
        """Overwrite tensors, and resize or create buffers as needed."""
        tensors = self.get_buffers() | self.get_frozen() if arrays else {}
        for name, array in arrays.items():
            values = torch.from_numpy(array)
            if name in tensors and tensors[name].shape == array.shape:
                tensors[name].detach().copy_(values)
            elif path := self._names.find_path(name):
                allocate(self._names.module, path, array.shape, values.dtype).copy_(values)

    def _find_changed_frozen(self) -> set[str]:
        sums = self._sum_frozen_bits().items()
        return {name for name, total in sums if total != self._frozen_sums.get(name)}

    def _sum_frozen_bits(self) -> dict[str, int]:
        """Return checksums, except of quantized weights, which their kernels may rearrange."""
        frozen = {
            name: p
            for name, p in self.get_frozen().items()
            if p.dtype not in (torch.uint8, torch.int8) and not p.is_complex()
        }
        return dict(zip(frozen, sum_bits(frozen.values()), strict=True))


def allocate(
    module: torch.nn.Module, path: str, shape: tuple[int, ...], dtype: torch.dtype
) -> torch.Tensor:
    """Give the buffer or frozen parameter at `path` a shape, and return its data.

    A buffer that does not exist yet gets `dtype` and the device of its module.
    """
    owner_path, _, leaf = path.rpartition(".")
    owner = module.get_submodule(owner_path)
    old = getattr(owner, leaf, None)
    if old is None:
        device = next(owner.parameters(), next(module.parameters())).device
        vars(owner).pop(leaf, None)
        owner.register_buffer(leaf, torch.empty(shape, dtype=dtype, device=device))
    elif old.shape != shape and isinstance(old, torch.nn.Parameter):
        old.data = old.new_empty(shape)
    elif old.shape != shape:
        setattr(owner, leaf, old.new_empty(shape))
    return getattr(owner, leaf).detach()


def _is_dense(buffer: torch.Tensor) -> bool:
    return buffer.layout == torch.strided and not (buffer.is_complex() or buffer.is_quantized)


def _blend(current: np.ndarray, uploaded: np.ndarray, mean: np.ndarray) -> np.ndarray:
    """Move a buffer toward the workers' `mean`, keeping its change since it was `uploaded`.

    The whole difference could make fast statistics oscillate, because it is a round old. No value
    crosses zero unless the mean has, so variances stay positive.
    """
    with np.errstate(invalid="ignore"):
        blended = current + (mean - uploaded) / 2
        crosses = (np.sign(current) == np.sign(mean)) & (np.sign(blended) != np.sign(mean))
    blended = np.where(np.isfinite(blended) & ~crosses, blended, mean)
    return np.where(mean == uploaded, current, blended)
