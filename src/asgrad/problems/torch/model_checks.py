"""What a few rows tell of a module and its loss before a run; needs the extra `torch`."""

from __future__ import annotations

import math
import time
import warnings
import zlib
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import numpy as np
import torch

from asgrad.errors import AsgradError, AsgradWarning, describe_error
from asgrad.problems.torch.batch import (
    Batch,
    are_equal,
    dense_parts,
    map_tensors,
    iter_leaves,
    iter_arrays,
    get_tensors,
)
from asgrad.problems.torch.module import (
    UPDATE_BUFFERS,
    TRAIN,
    PREDICT,
    Buffers,
    FlatModule,
    as_array,
    copy_module,
)
from asgrad.problems.torch.random import seed_global_rngs

_HAVE_MODES = torch.nn.modules.dropout._DropoutNd, torch.nn.modules.batchnorm._BatchNorm
NO_GRAD_MESSAGE = "not require grad"  # in what autograd raises where it is off
_CLEARLY = 1.1  # a tie is not to be decided by chance
_MOST_TIMED, _ENOUGH = 6, 0.4  # times that two ways are compared, unless that takes so many seconds


TARGETS_HINT = (
    "; a module that computes its loss itself, or decodes, needs the targets among its inputs: let "
    'collate_fn return (batch, batch["labels"])'
)


def warn_of_evaluation_mode(module: torch.nn.Module) -> None:
    """Warn of a module that is in evaluation mode throughout, and would learn otherwise."""
    parts = list(module.modules())
    learns = any(part.training for part in parts)
    if hasattr(module, "peft_config") and hasattr(module, "get_base_model"):
        learns = module.get_base_model().training  # type: ignore[operator]  # what is new does
    if not learns and any(isinstance(part, _HAVE_MODES) for part in parts):
        warnings.warn(
            "TorchProblem: the module is in evaluation mode, as from_pretrained returns it, and "
            "learns in it: without Dropout, and with BatchNorm's statistics as they are. Call "
            "module.train() before, for it to learn as usual.",
            AsgradWarning,
            stacklevel=3,
        )


def perturb_zeros(flat: torch.Tensor) -> torch.Tensor:
    """Return parameters with small numbers in the place of 0, as they are after some steps.

    A layer that begins with zeros, as adapters do, hides all that is done before it.
    """
    if bool(flat.all()):
        return flat
    stirred = torch.rand(len(flat), dtype=flat.dtype, generator=torch.Generator().manual_seed(0))
    return stirred.to(flat.device).mul_(flat == 0).mul_(0.02).add_(flat)


def check_outputs(module: FlatModule, flat: torch.Tensor, batch: Batch) -> Any:
    """Return the module's outputs; refuse a loss that is not of the needed kind."""
    _check_that_parameters_stay(module, batch)  # first: others share what it writes to
    loss, targets = module.loss, module.as_targets(batch.targets, flat.dtype)
    with torch.no_grad():
        outputs = module.outputs(flat, batch.inputs)
    with warnings.catch_warnings(record=True) as said, module.autocast_context():
        warnings.simplefilter("always")
        value = loss(outputs, targets)
    if any("Using a target size" in str(warning.message) for warning in said):
        shapes = [tuple(part.shape) for part in get_tensors((outputs, targets))]
        raise AsgradError(
            f"TorchProblem: targets must have the outputs' shape {shapes[0]} for this "
            f"loss, got {shapes[-1]}; it would pair every row with every other one. Give "
            "targets of that shape, or let the module return outputs of the targets'."
        )
    if not isinstance(value, torch.Tensor):
        got = type(value).__name__
    elif value.ndim > 0:
        got = f"one of shape {tuple(value.shape)}"
    elif not value.is_floating_point():
        got = f"one of {value.dtype}"
    else:
        got = ""
    if got:
        remedy = TARGETS_HINT if value is None else ""
        raise AsgradError(
            "TorchProblem: loss must return a real tensor without dimensions, the mean over the "
            f"rows, got {got}{remedy}."
        )
    if value.requires_grad:
        raise AsgradError(
            "TorchProblem: loss must depend on parameters through the module's outputs alone, got "
            "one that has parameters at hand itself; a copy of the module is trained, so let the "
            "module return what a regulariser needs."
        )
    if not module.losses(flat.detach().requires_grad_(), *batch)[0].requires_grad:
        raise AsgradError(
            "TorchProblem: loss(module(inputs), targets) must depend on the module's parameters, "
            "got one without a gradient; is it detached?"
        )
    return outputs


def _check_that_parameters_stay(module: FlatModule, batch: Batch) -> None:
    """Refuse a module that writes to its parameters, or puts others in their place.

    Others may be reading the same numbers, and what stands in their place would not learn. A large
    model is not copied for that: what is changed here is refused.
    """

    def mark(part: torch.Tensor) -> tuple[int, int]:
        numbers: Any = next(iter_arrays(part))
        # Where they lie, too: with part.data = ... it would no longer be given models.
        is_trained_here = part.requires_grad and part.is_cpu
        return zlib.crc32(numbers), part.data_ptr() if is_trained_here else 0

    called = copy_module(module.module, module.module.parameters())
    kept = _kept_tensors(called)
    before = {name: (part, mark(part)) for name, part in called.named_parameters()}
    try:
        with torch.no_grad(), warnings.catch_warnings():
            warnings.simplefilter("ignore")
            module.differentiates = _differentiates(module, called, batch)
            module.call_with_loss(called, *batch)
    finally:
        after = dict(called.named_parameters())
        for name, (part, known) in before.items():
            if after.get(name) is not part or mark(part) != known:
                raise AsgradError(
                    "TorchProblem: the module must leave its parameters alone, got one that "
                    f"changes {name} when it is called; compute with a changed copy, and do not "
                    "store it."
                )
    for name, tensor in _kept_tensors(called).items():
        if kept.get(name) is not tensor and name.rpartition(".")[2] in module.read_by_loss:
            raise AsgradError(
                "TorchProblem: loss must see what the module computes in its outputs alone, got "
                f"one that reads {name}, which the module sets when it is called; a copy of the "
                "module is trained, so let it return that, too."
            )


def _differentiates(module: FlatModule, called: torch.nn.Module, batch: Batch) -> bool:
    """Say whether a module needs autograd where it is off, or turns it on."""
    try:
        found = get_tensors(module.call_with_loss(called, *batch))
    except RuntimeError as error:
        return NO_GRAD_MESSAGE in str(error)
    return any(part.grad_fn is not None for part in found)


def _kept_tensors(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the tensors that layers hold as plain attributes, by name."""
    return {
        f"{place}.{name}".lstrip("."): part
        for place, layer in module.named_modules()
        for name, part in vars(layer).items()
        if isinstance(part, torch.Tensor)
    }


def check_that_loss_sees_outputs(module: FlatModule, flat: torch.Tensor, batch: Batch) -> None:
    """Refuse a loss that reads what hooks have left somewhere when layers were last called.

    Threads call their copies at the same time, and would find what others have left.
    """

    def value(*later: torch.Tensor) -> float:
        with seed_global_rngs(0), torch.no_grad():
            outputs = module.outputs(flat, batch.inputs)
        for other in later:
            with seed_global_rngs(0), torch.no_grad():
                module.outputs(other, batch.inputs)
        with seed_global_rngs(0), torch.no_grad(), module.autocast_context():
            return float(module.loss(outputs, module.as_targets(batch.targets, flat.dtype)))

    now, after = value(), value(1.5 * flat)
    if abs(now - after) > 1e-3 * abs(now):  # NaN passes
        raise AsgradError(
            "TorchProblem: loss must follow from outputs and targets alone, got one that changes "
            "when the module is called again in between, as if a hook had left it something; "
            "other threads would change that, so let the module return it."
        )


def check_that_loss_is_a_mean(
    module: FlatModule, flat: torch.Tensor, batch: Batch, n_rows: int
) -> None:
    """Refuse a loss that changes when every row stands there twice; a mean of any kind does not.

    Class weights pass, and so does BatchNorm: mean and variance of a batch stay what they are. So
    does a loss in which rows meet, such as a contrastive one. Of a module that draws the outputs
    are repeated, not the inputs. A batch that is not made of tensors with a row a sample tells
    nothing.
    """
    for part in iter_leaves(batch):
        if not isinstance(part, torch.Tensor) or part.ndim == 0 or len(part) != n_rows:
            return

    def pick(nested: Any, rows: torch.Tensor) -> Any:
        return map_tensors(lambda part: part[rows.to(part.device)], nested)

    def of_inputs(rows: torch.Tensor) -> float:
        return float(module.losses(flat, *pick(batch, rows))[0])

    def of_outputs(rows: torch.Tensor) -> float:
        targets = module.as_targets(pick(batch.targets, rows), flat.dtype)
        with module.autocast_context():
            return float(module.loss(pick(outputs, rows), targets))

    with torch.no_grad():
        computed = module.losses(flat, *batch)[0], *module.frozen.values()
        halves = module.autocast or any(part.element_size() <= 2 for part in computed)
        every, tolerance = torch.arange(n_rows), 0.05 if halves else 1e-3
        if of_inputs(every) == of_inputs(every):
            sums = _sums(of_inputs, every, tolerance)
        else:
            outputs, sums = module.outputs(flat, batch.inputs), None
            with suppress(Exception):  # they have no row a sample, or rows meet there
                sums = _sums(of_outputs, every, tolerance)
    if sums:
        raise AsgradError(
            "TorchProblem: loss(module(inputs), targets) must be a mean over the rows, got "
            f"{sums[0]:.4g} for {n_rows} rows and {sums[1]:.4g} for the same rows twice; use "
            "reduction='mean', or divide by their number."
        )


def _sums(
    value: Callable[[torch.Tensor], float], every: torch.Tensor, tolerance: float
) -> tuple[float, float] | None:
    """Return a loss of all rows, and of all twice, if it adds them up; None if it does not."""

    def differ(one: float, other: float) -> bool:  # NaN does not
        return abs(one - other) > tolerance * abs(other) + 1e-9

    once, twice = value(every), value(every.repeat(2))
    if not differ(twice, once) or once != value(every):
        return None
    # What grows by a power of the number of rows is a sum, or a norm; and so is what of two halves
    # together is the mean of each taken twice: every row adds its own.
    half = len(every) // 2
    first, last = every[:half], every[half : 2 * half]
    if half and differ(value(every.repeat(4)) * once, twice * twice):
        apart = value(first.repeat(2)) + value(last.repeat(2))
        if differ(apart, 2 * value(torch.cat([first, last]))):
            return None
    return once, twice


def check_test_loss(module: FlatModule, flat: torch.Tensor, batch: Batch) -> None:
    """Refuse test rows where the loss does not take what the module returns in evaluation mode."""
    try:
        with torch.no_grad():
            module.losses(flat, *batch, PREDICT)
    except Exception as error:
        raise AsgradError(
            "TorchProblem: with test the loss must take what module.eval() returns, got "
            f"{describe_error(error).rstrip('.')}; leave test out, and measure with "
            "module_at(x).eval() on rows of your own."
        ) from error


def check_parameters_are_registered(module: FlatModule, flat: torch.Tensor, batch: Batch) -> None:
    """Refuse a module that holds parameters elsewhere than in its layers, as in a list of them.

    Those are not found where others are put in their place, so that f and its slope would be wrong.
    """
    flat = flat.detach().requires_grad_()
    with seed_global_rngs(0):
        module.losses(flat, *batch)[0].backward()
    slope = torch.zeros_like(flat) if flat.grad is None else flat.grad
    x, found = as_array(flat), np.empty(len(flat), as_array(flat).dtype)
    learner = module.get_replica(x.dtype)
    with seed_global_rngs(0):
        learner.differentiate(module.call_with_loss(learner.prepare(x), *batch)[0], found)
    size = np.linalg.norm(found)
    found -= as_array(slope)  # a large model has no room for one more
    if np.linalg.norm(found) > 0.01 * size:  # NaN passes
        raise AsgradError(
            "TorchProblem: the module must compute with the parameters of its layers, got one that "
            "holds some elsewhere, as in a list, or that calls backward(); take them from the "
            "layers in forward(), and slopes from torch.autograd.grad."
        )


def keeps_uint8_scale(given: Any, made: Any) -> bool:
    """Say whether real numbers that were made of images in bytes, as by Mixup, are as large as
    these; others may have been divided already."""
    return any(
        before.dtype == torch.uint8
        and after.is_floating_point()
        and float(after.abs().max()) > 0.25 * float(before.max())
        for before, after in zip(get_tensors(given), get_tensors(made), strict=False)
    )


def mutates_batch(module: FlatModule, flat: torch.Tensor, batch: Batch) -> bool:
    """Say whether module or loss write to what they are given, as a first layer in place does."""
    given = Batch(*map_tensors(torch.clone, batch))
    module.writes = False
    before = [part._version for part in get_tensors(given)]
    with torch.no_grad():
        module.outputs(flat, given.inputs, PREDICT)
        module.losses(flat, *given)
    return before != [part._version for part in get_tensors(given)]


def detect_training_effects(module: FlatModule, flat: torch.Tensor, inputs: Any) -> tuple[bool, bool]:
    """Say whether a call changes buffers, and whether module.eval() may predict something else."""
    with torch.no_grad():
        buffers, before = (module.new_buffers(flat.dtype) for _ in range(2))
        outputs = module.outputs(flat, inputs, UPDATE_BUFFERS, buffers)
        predicted = module.outputs(flat, inputs, PREDICT)
        after = buffers.values
        changed = [name for name, old in before.values.items() if not are_equal(after[name], old)]
        if changed:
            _warn_of_buffers(module, flat, inputs, buffers, changed)
    counts = bool(changed)
    both = get_tensors(outputs), get_tensors(predicted)
    return counts, counts or not all(map(are_equal, *both))


def _warn_of_buffers(
    module: FlatModule, flat: torch.Tensor, inputs: Any, buffers: Buffers, changed: list[str]
) -> None:
    """Warn if gradients would be others with the buffers that training has changed."""
    found = []
    for values in (None, buffers):
        with seed_global_rngs(0):
            found.append(get_tensors(module.outputs(flat, inputs, TRAIN, values)))
    if not all(map(are_equal, *found)):
        warnings.warn(
            f"TorchProblem: the module learns with {' and '.join(changed)}, which it changes in "
            "training, as a moving average or a counter; every gradient begins with what was there "
            "at first. What is to learn must be a parameter.",
            AsgradWarning,
            stacklevel=5,
        )


def measure_bytes_per_sample(module: FlatModule, flat: torch.Tensor, batch: Batch, n_rows: int) -> int:
    """Return how many bytes autograd holds for a row of a batch; an evaluation needs about them."""
    flat = flat.detach().requires_grad_()
    held: dict[int, torch.UntypedStorage] = {}

    def hold(tensor: torch.Tensor) -> torch.Tensor:
        for part in dense_parts(tensor):
            storage = part.untyped_storage()
            held[storage.data_ptr()] = storage
        return tensor.detach()  # itself would keep the graph, and the model with it, for ever

    with torch.autograd.graph.saved_tensors_hooks(hold, lambda tensor: tensor):
        value, outputs = module.losses(flat, *batch)
    for output in get_tensors(outputs):
        hold(output)
    for known in (flat, *get_tensors(batch.inputs)):
        held.pop(known.untyped_storage().data_ptr(), None)
    total = sum(storage.nbytes() for storage in held.values())
    del value
    return max(1, total // n_rows)


def uses_checkpointing(module: FlatModule, flat: torch.Tensor, batch: Batch) -> bool:
    """Say whether a backward pass calls layers, as activation checkpointing has it."""
    loss, again = module.losses(flat.detach().requires_grad_(), *batch)[0], []
    hooks = [
        layer.register_forward_pre_hook(lambda *_: again.append(True))
        for layer in module.layers().modules()
    ]
    try:
        loss.backward()
    finally:
        for hook in hooks:
            hook.remove()
    return bool(again)


def supports_vmap(module: FlatModule, flat: torch.Tensor, batch: Batch) -> bool:
    """Say whether vmap takes several models at once, without falling back to a slow loop."""
    both = torch.stack([flat, flat]).requires_grad_()
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        try:
            module.sum_of_losses(both, *batch).backward()
        except Exception:
            return False
    return not any("batching rule" in str(warning.message) for warning in said)


def is_vmap_faster(module: FlatModule, flats: torch.Tensor, batch: Batch) -> bool:
    """Say whether vmap is no slower than one model after the other, of which it saves the overhead.

    It may be slower on a CPU, where it takes apart an attention or a convolution that is one fast
    operation for a single model. Both are timed in turn, and the fastest of a few times counts.
    """

    def seconds(blocks: list[torch.Tensor]) -> float:
        began = time.thread_time()
        for block in blocks:
            module.sum_of_losses(block.detach().requires_grad_(), *batch).backward()
        return time.thread_time() - began

    together, alone, began = math.inf, math.inf, time.thread_time()
    for n_timed in range(_MOST_TIMED):
        together, alone = min(together, seconds([flats])), min(alone, seconds(list(flats)))
        if n_timed > 0 and time.thread_time() - began > _ENOUGH:
            break
    return together <= _CLEARLY * alone


def channels_last(inputs: Any) -> Any:
    """Return images of shape (rows, channels, height, width) with the channels last in memory."""
    return map_tensors(
        lambda part: part.to(memory_format=torch.channels_last) if part.ndim == 4 else part, inputs
    )


def takes_channels_last(module: FlatModule, flat: torch.Tensor, inputs: Any) -> bool:
    """Say whether images may lie in memory in the order in which a CPU convolves them faster.

    It takes up to half the time. A module that asks how its tensors lie, as with `view`, fails.
    """
    if not any(isinstance(part, torch.nn.Conv2d) for part in module.module.modules()):
        return False

    def outputs(inputs: Any, use: str) -> list[torch.Tensor]:
        with seed_global_rngs(0), torch.no_grad():
            return get_tensors(module.outputs(flat, inputs, use))

    try:
        return all(
            torch.allclose(one, other, rtol=1e-2, atol=1e-3)
            for use in (TRAIN, PREDICT)
            for one, other in zip(
                outputs(inputs, use), outputs(channels_last(inputs), use), strict=True
            )
        )
    except RuntimeError:
        return False
