"""Detection of a module or loss whose behavior changes during a run."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

import numpy as np
import torch

from asgrad.errors import AsgradError
from asgrad.problems.torch.data.batch import Batch
from asgrad.problems.torch.global_rng import seed_global_rngs
from asgrad.problems.torch.modules.copying import walk
from asgrad.problems.torch.modules.flat_module import FlatModule, as_array
from asgrad.problems.torch.modules.replica import ModuleReplica

FIRST_CHECK = 64  # a thread's first check follows this many gradients
_MAX_INTERVAL = 1024


class DriftMonitor:
    """Detects a module or loss that changes during a run, by recomputing one small gradient.

    If calls change a number that the module or the loss stores, such as a counter, the check
    follows every gradient, including the last of a run. Otherwise it follows a thread's gradients
    64, 128, ..., 1024 and then every 1024th. It also precedes evaluations, such as the last one of
    a run.

    Attributes
    ----------
    changing : list of str
        Attributes that change with every call.
    batch : Batch or None
        The samples of the check. They are not pickled, because they belong to one worker.
    has_run : bool
        Whether this process has computed gradients, apart from a single one that is a probe.
    """

    def __init__(self, changing: list[str] | None = None):
        self.changing = changing or []
        self.batch: Batch | None = None
        self.has_run = False
        self._expected: dict[torch.dtype, np.ndarray] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle without the expected results, which depend on the processor and the data."""
        return DriftMonitor, (self.changing,)

    def start(self, module: FlatModule, batch: Batch) -> None:
        """Record the gradient on `batch` for later checks; find attributes that calls change."""
        self.batch, replica = batch, module.get_replica(module.numpy_dtype)
        self._expected[replica.dtype] = self._measure(module, replica, True)
        before = _get_numbers(replica.module, module.loss)
        self._measure(module, replica, True)
        after = _get_numbers(replica.module, module.loss)
        self.changing = [name for name, value in after.items() if before.get(name) != value]

    def check(self, module: FlatModule, replica: ModuleReplica, is_random: bool) -> None:
        """Raise if a thread's module copy no longer gives the recorded gradient and loss.

        Otherwise schedule the next check of that copy.
        """
        actual = self._measure(module, replica, is_random)
        expected = self._expected.setdefault(replica.dtype, actual)
        tolerance = 1e-5 if module.device.type == "cpu" else module.tolerance
        floor = tolerance**2 * np.nan_to_num(expected).max()
        same = np.isclose(actual, expected, rtol=tolerance, atol=floor, equal_nan=True)
        if not same.all():
            quantities = [*(f"the gradient of {name}" for name in module.names), "the loss"]
            state = ", ".join(self.changing[:3]) or "a call counter, for example"
            raise AsgradError(
                "TorchProblem: the module and loss must not change during a run, but "
                f"{quantities[int(np.argmin(same))]} changed for the same parameters and samples, "
                f"so the run cannot be replayed; remove the state ({state}), and train each phase "
                "as its own problem with x0."
            )
        interval = min(max(replica.n_gradients, FIRST_CHECK), _MAX_INTERVAL)
        replica.next_check = replica.n_gradients + (1 if self.changing else interval)

    def _measure(self, module: FlatModule, replica: ModuleReplica, is_random: bool) -> np.ndarray:
        """Return the gradient norm of every tensor, and the loss, at a fixed model and batch."""
        assert self.batch is not None
        x = as_array(module.start.to(replica.dtype))
        x[x == 0] = 0.01  # zeros would hide earlier layers
        with seed_global_rngs(0) if is_random else nullcontext():
            loss = module.call_with_loss(replica.prepare(x), *self.batch, replica.dtype)[0]
            replica.differentiate(loss, x)  # the replica has its own copy of x
        norms = [torch.linalg.vector_norm(part) for part in module.split(torch.from_numpy(x))]
        return np.array([*map(float, norms), loss.item()])


def _get_numbers(module: torch.nn.Module, loss: Any) -> dict[str, str]:
    """Return the numbers and scalar tensors that a module, its classes and a loss store."""
    stored = [*walk(module), *((f"loss{path}", value) for path, value in walk(loss))]
    for kind in {type(layer) for layer in module.modules()}:
        stored += [(f"{kind.__name__}.{name}", value) for name, value in vars(kind).items()]
    return {
        path.replace("._modules", "").lstrip("."): repr(value)
        for path, value in stored
        if isinstance(value, int | float | np.number)
        or (isinstance(value, torch.Tensor) and value.numel() == 1)
    }
