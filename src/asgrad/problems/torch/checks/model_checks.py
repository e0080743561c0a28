"""Checks and probes that run a module and its loss on a small batch before training."""

from __future__ import annotations

import warnings
import zlib
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from torch.nn.modules.batchnorm import _BatchNorm

from asgrad.errors import AsgradError, AsgradWarning, describe_error
from asgrad.problems.torch.data.batch import (
    Batch,
    are_equal,
    dense_parts,
    get_tensors,
    iter_arrays,
    iter_leaves,
    map_tensors,
)
from asgrad.problems.torch.data.merged_chunks import WithoutDropout
from asgrad.problems.torch.global_rng import seed_global_rngs
from asgrad.problems.torch.modules.copying import copy_module
from asgrad.problems.torch.modules.embeddings import PureEmbeddings
from asgrad.problems.torch.modules.flat_module import (
    PREDICT,
    TRAIN,
    UPDATE_BUFFERS,
    Buffers,
    FlatModule,
)
from asgrad.problems.torch.trials import may_fail

_MODE_DEPENDENT_LAYERS = torch.nn.modules.dropout._DropoutNd, _BatchNorm
NO_GRAD_MESSAGE = "not require grad"  # part of the error raised when autograd is disabled
_FAR_AHEAD = 1_000_000  # calls


TARGETS_HINT = (
    "; a module that computes its own loss, or a decoder, needs the targets among its inputs: name "
    'that argument of forward() labels, or return (batch, batch["labels"]) from collate_fn'
)


def warn_of_evaluation_mode(module: torch.nn.Module) -> None:
    """Warn if a module with Dropout or BatchNorm is entirely in evaluation mode."""
    layers = list(module.modules())
    is_training = any(layer.training for layer in layers)
    if hasattr(module, "peft_config") and hasattr(module, "get_base_model"):
        # New adapter layers are always in training mode, so check the base model.
        is_training = module.get_base_model().training  # type: ignore[operator]
    if not is_training and any(isinstance(layer, _MODE_DEPENDENT_LAYERS) for layer in layers):
        warnings.warn(
            "TorchProblem: the module is in evaluation mode, as from_pretrained returns it, "
            "so it will train without Dropout and with fixed BatchNorm statistics. Call "
            "module.train() first to train normally.",
            AsgradWarning,
            stacklevel=3,
        )


def perturb_zeros(flat: torch.Tensor) -> torch.Tensor:
    """Return the parameters with zeros replaced by small random values.

    A zero-initialized layer, as in adapters, would hide the behavior of the layers before it.
    """
    if bool(flat.all()):
        return flat
    generator = torch.Generator().manual_seed(0)
    noise = torch.rand(len(flat), dtype=flat.dtype, generator=generator, device="cpu")
    return noise.to(flat.device).mul_(flat == 0).mul_(0.02).add_(flat)


def check_outputs(module: FlatModule, flat: torch.Tensor, batch: Batch) -> Any:
    """Return the module's outputs, after checking that the loss is a differentiable scalar."""
    _check_parameters_unchanged(module, batch)  # first, since other copies share the parameters
    loss, targets = module.loss, module.as_targets(batch.targets, flat.dtype)
    with torch.no_grad():
        outputs = module.outputs(flat, batch.inputs)
    with warnings.catch_warnings(record=True) as caught, module.autocast_context():
        warnings.simplefilter("always")
        value = loss(outputs, targets)
    if any("Using a target size" in str(warning.message) for warning in caught):
        shapes = [tuple(part.shape) for part in get_tensors((outputs, targets))]
        raise AsgradError(
            f"TorchProblem: targets must have the outputs' shape {shapes[0]} for this loss, "
            f"got {shapes[-1]}; broadcasting would pair every sample with every other. "
            "Reshape the targets or the outputs."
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
        hint = TARGETS_HINT if value is None else ""
        raise AsgradError(
            "TorchProblem: loss must return a floating-point scalar tensor, the mean over "
            f"the batch, got {got}{hint}."
        )
    if value.requires_grad:
        raise AsgradError(
            "TorchProblem: loss must depend on parameters only through the module's outputs, "
            "got one that accesses them directly; a copy of the module is trained, so return "
            "any regularization term from forward()."
        )
    if not module.losses(flat.detach().requires_grad_(), *batch)[0].requires_grad:
        raise AsgradError(
            "TorchProblem: loss(module(inputs), targets) must depend on the module's parameters, "
            "got one without a gradient; is it detached?"
        )
    return outputs


def _check_parameters_unchanged(module: FlatModule, batch: Batch) -> None:
    """Check that the forward pass neither modifies nor replaces the module's parameters.

    Other threads may be reading them, and replacements would not be trained. To save memory the
    check runs on the parameters themselves; a module that modifies them is rejected anyway. It also
    records on `module` whether the forward pass needs autograd or special embedding lookups.
    """

    def fingerprint(part: torch.Tensor) -> tuple[int, int]:
        data: Any = next(iter_arrays(part))
        # Include the address: after `part.data = ...` the parameter no longer views the model.
        is_trained_here = part.requires_grad and part.is_cpu
        return zlib.crc32(data), part.data_ptr() if is_trained_here else 0

    replica = copy_module(module.module, module.module.parameters())
    attributes = _get_tensor_attributes(replica)
    before = {name: (part, fingerprint(part)) for name, part in replica.named_parameters()}
    lookups = PureEmbeddings()
    for layer in replica.modules():
        if isinstance(layer, torch.nn.Embedding | torch.nn.EmbeddingBag):
            layer.sparse = False  # as in all copies, which is cheaper than `PureEmbeddings`
            lookups.options |= set() if layer.max_norm is None else {"max_norm"}
    try:
        with torch.no_grad(), warnings.catch_warnings(), lookups:
            warnings.simplefilter("ignore")
            module.needs_autograd = _needs_autograd(module, replica, batch)
            module.call_with_loss(replica, *batch)
    finally:
        after = dict(replica.named_parameters())
        for name, (part, original) in before.items():
            if after.get(name) is not part or fingerprint(part) != original:
                raise AsgradError(
                    "TorchProblem: the module must not modify its parameters, got one that "
                    f"changes {name} in forward(); compute with a modified copy instead."
                )
    module.embedding_options = frozenset(lookups.options)
    for name, tensor in _get_tensor_attributes(replica).items():
        if attributes.get(name) is not tensor and name.rpartition(".")[2] in module.read_by_loss:
            raise AsgradError(
                "TorchProblem: loss must use only the module's outputs, got one that reads "
                f"{name}, which forward() sets; a copy of the module is trained, so return "
                "that value from forward()."
            )


def _needs_autograd(module: FlatModule, replica: torch.nn.Module, batch: Batch) -> bool:
    """Return True if the forward pass needs autograd or enables it."""
    try:
        tensors = get_tensors(module.call_with_loss(replica, *batch))
    except RuntimeError as error:
        return NO_GRAD_MESSAGE in str(error)
    return any(part.grad_fn is not None for part in tensors)


def _get_tensor_attributes(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the tensors that layers store as plain attributes, by qualified name."""
    return {
        f"{prefix}.{name}".lstrip("."): part
        for prefix, layer in module.named_modules()
        for name, part in vars(layer).items()
        if isinstance(part, torch.Tensor)
    }


def check_that_loss_sees_outputs(module: FlatModule, flat: torch.Tensor, batch: Batch) -> None:
    """Check that the loss does not read values that forward hooks have stored.

    Threads call their copies of the module concurrently and would read each other's values.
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
    if abs(now - after) > (1e-3 if flat.is_cpu else module.tolerance) * abs(now):  # NaN passes
        raise AsgradError(
            "TorchProblem: loss must depend only on outputs and targets, got one that "
            "changes when the module is called again in between, as with values saved by a "
            "hook; return those values from forward()."
        )


def check_that_loss_is_a_mean(
    module: FlatModule, flat: torch.Tensor, batch: Batch, n_rows: int
) -> None:
    """Check that the loss is unchanged when every sample is duplicated, as any mean is.

    Class weights pass, as do BatchNorm (batch mean and variance are unchanged) and losses that
    couple samples, such as contrastive ones. For a stochastic module the outputs are duplicated
    instead of the inputs, or else Dropout is turned off. The check is skipped unless the batch
    consists of tensors with one row per sample.
    """
    for part in iter_leaves(batch):
        if not isinstance(part, torch.Tensor) or part.ndim == 0 or len(part) != n_rows:
            return

    def pick(nested: Any, rows: torch.Tensor) -> Any:
        return map_tensors(lambda part: part[rows.to(part.device)], nested)

    def loss_from_inputs(rows: torch.Tensor) -> float:
        return float(module.losses(flat, *pick(batch, rows))[0])

    def loss_from_outputs(rows: torch.Tensor) -> float:
        targets = module.as_targets(pick(batch.targets, rows), flat.dtype)
        with module.autocast_context():
            return float(module.loss(pick(outputs, rows), targets))

    def detect_despite_randomness() -> tuple[float, float] | None:
        with may_fail():  # the outputs may have no row per sample, as a module's own loss has not
            return _detect_sum(loss_from_outputs, indices, tolerance)
        with WithoutDropout():
            return _detect_sum(loss_from_inputs, indices, tolerance)

    with torch.no_grad():
        computed = module.losses(flat, *batch)[0], *module.frozen.values()
        is_low_precision = module.autocast or any(part.element_size() <= 2 for part in computed)
        indices, tolerance = torch.arange(n_rows), 0.05 if is_low_precision else 1e-3
        if loss_from_inputs(indices) == loss_from_inputs(indices):
            sums = _detect_sum(loss_from_inputs, indices, tolerance)
        else:
            outputs = module.outputs(flat, batch.inputs)
            sums = detect_despite_randomness()
    if sums:
        raise AsgradError(
            "TorchProblem: loss(module(inputs), targets) must be a mean over the batch, got "
            f"{sums[0]:.4g} for {n_rows} samples and {sums[1]:.4g} for the same samples "
            "twice; use reduction='mean' or divide by the batch size."
        )


def _detect_sum(
    value: Callable[[torch.Tensor], float], indices: torch.Tensor, tolerance: float
) -> tuple[float, float] | None:
    """Return the losses on a batch and on its duplicate if the loss is a sum, else None.

    `value(indices)` computes the loss on the samples with these indices.
    """

    def differ(actual: float, expected: float) -> bool:  # False for NaN
        return abs(actual - expected) > tolerance * abs(expected) + 1e-9

    once, twice = value(indices), value(indices.repeat(2))
    if not differ(twice, once) or once != value(indices):
        return None
    # A loss that grows as a power of the batch size is a sum or a norm. So is one that is additive
    # over samples: its value on the whole batch equals the mean of its values on the two duplicated
    # halves.
    half = len(indices) // 2
    first, last = indices[:half], indices[half : 2 * half]
    if half and differ(value(indices.repeat(4)) * once, twice * twice):
        separate = value(first.repeat(2)) + value(last.repeat(2))
        if differ(separate, 2 * value(torch.cat([first, last]))):
            return None
    return once, twice


def check_test_loss(module: FlatModule, flat: torch.Tensor, batch: Batch) -> None:
    """Check that the loss accepts the module's outputs in evaluation mode."""
    try:
        with torch.no_grad():
            module.losses(flat, *batch, PREDICT)
    except Exception as error:
        raise AsgradError(
            "TorchProblem: with test, the loss must accept the outputs of module.eval(), got "
            f"{describe_error(error).rstrip('.')}; omit test and evaluate module_at(x).eval() "
            "yourself."
        ) from error


def keeps_uint8_scale(original: Any, augmented: Any) -> bool:
    """Return True if `augment` turned uint8 images into floats still on the 0 to 255 scale."""
    return any(
        before.dtype == torch.uint8
        and after.is_floating_point()
        and float(after.abs().max()) > 0.25 * float(before.max())
        for before, after in zip(get_tensors(original), get_tensors(augmented), strict=False)
    )


def mutates_batch(module: FlatModule, flat: torch.Tensor, batch: Batch) -> bool:
    """Return True if the module or the loss modifies its inputs or targets in place."""
    clone = Batch(*map_tensors(torch.clone, batch))
    module.mutates_batch = False
    before = [part._version for part in get_tensors(clone)]
    with torch.no_grad():
        module.outputs(flat, clone.inputs, PREDICT)
        module.losses(flat, *clone)
    return before != [part._version for part in get_tensors(clone)]


def detect_training_effects(
    module: FlatModule, flat: torch.Tensor, batch: Batch, fixed_buffers: bool
) -> tuple[bool, bool]:
    """Return whether a forward pass updates buffers, and whether eval mode changes the outputs.

    Unless the user has chosen `fixed_buffers`, raise if training would have to update them.
    """
    with torch.no_grad():
        buffers, before = (module.new_buffers(flat.dtype) for _ in range(2))
        outputs = module.outputs(flat, batch.inputs, UPDATE_BUFFERS, buffers)
        predicted = module.outputs(flat, batch.inputs, PREDICT)
    changed = [key for key, old in before.values.items() if not are_equal(buffers.values[key], old)]
    owners = {name: module.module.get_submodule(name.rpartition(".")[0]) for name in changed}
    is_checked = flat.is_cpu or not all(isinstance(x, _BatchNorm) for x in owners.values())
    if changed and is_checked and not fixed_buffers:  # the check is exact, unlike sums on a GPU
        _check_that_buffers_need_no_update(module, flat, batch, buffers, owners)
    updates_buffers = bool(changed) or module.has_frozen_statistics
    both = get_tensors(outputs), get_tensors(predicted)
    return updates_buffers, updates_buffers or not all(map(are_equal, *both, strict=False))


def _check_that_buffers_need_no_update(
    module: FlatModule, flat: torch.Tensor, batch: Batch, buffers: Buffers, changed: dict[str, Any]
) -> None:
    """Raise if the outputs depend on buffers that training itself changes.

    Those that a second pass changes again, unlike caches, are advanced far ahead. They may switch
    layers on, which only the gradient shows. Evaluations estimate BatchNorm's statistics.
    """
    once, ahead = map_tensors(torch.clone, buffers.values), {}
    own = [name for name, owner in changed.items() if not hasattr(owner, "track_running_stats")]
    with torch.no_grad():
        module.outputs(flat, batch.inputs, UPDATE_BUFFERS, buffers)
    for name in own:
        old, new = once[name], buffers.values[name]
        if old.shape == new.shape and old.dtype != torch.bool and not are_equal(old, new):
            ahead[name] = new + _FAR_AHEAD * (new - old)

    def compute(in_training: Any, in_eval: Any) -> list[torch.Tensor]:
        model = flat.detach().requires_grad_()
        trained, predicting = map(Buffers, map_tensors(torch.clone, (in_training, in_eval)))
        with seed_global_rngs(0), torch.set_grad_enabled(bool(ahead)):
            loss, outputs = module.losses(model, *batch, TRAIN, trained)
            if ahead:
                loss.backward()
                outputs = outputs, module.outputs(flat.detach(), batch.inputs, PREDICT, predicting)
        return get_tensors((outputs, None if model.grad is None else model.grad != 0))

    initial, same = compute(module.buffers, once), False
    with suppress(IndexError, RuntimeError):  # a counter may be an index
        same = all(map(are_equal, initial, compute(once | ahead, once | ahead), strict=False))
    if not same:
        raise AsgradError(
            f"TorchProblem: the outputs depend on {' and '.join(own or changed)}, which forward() "
            "changes, but every gradient and evaluation starts from the initial buffers. Make it "
            "a parameter if it should be learned, or pass fixed_buffers=True to train like that."
        )


def measure_bytes_per_sample(
    module: FlatModule, flat: torch.Tensor, batch: Batch, n_rows: int
) -> int:
    """Return the bytes per sample that autograd saves, an estimate of activation memory."""
    flat = flat.detach().requires_grad_()
    storages: dict[int, torch.UntypedStorage] = {}

    def record(tensor: torch.Tensor) -> torch.Tensor:
        for part in dense_parts(tensor):
            storage = part.untyped_storage()
            storages[storage.data_ptr()] = storage
        return tensor.detach()  # the tensor itself would leak the graph and the model

    with torch.autograd.graph.saved_tensors_hooks(record, lambda tensor: tensor):
        value, outputs = module.losses(flat, *batch)
    for output in get_tensors(outputs):
        record(output)
    for excluded in (flat, *get_tensors(batch.inputs)):
        storages.pop(excluded.untyped_storage().data_ptr(), None)
    total = sum(storage.nbytes() for storage in storages.values())
    del value
    return max(1, total // n_rows)


def uses_checkpointing(module: FlatModule, flat: torch.Tensor, batch: Batch) -> bool:
    """Return True if the backward pass calls layers again, as activation checkpointing does."""
    loss, calls = module.losses(flat.detach().requires_grad_(), *batch)[0], []
    hooks = [
        layer.register_forward_pre_hook(lambda *_: calls.append(True))
        for layer in module.layers().modules()
    ]
    try:
        loss.backward()
    finally:
        for hook in hooks:
            hook.remove()
    return bool(calls)


def channels_last(inputs: Any) -> Any:
    """Convert images of shape (batch, channels, height, width) to the channels-last format."""
    return map_tensors(
        lambda part: part.to(memory_format=torch.channels_last) if part.ndim == 4 else part, inputs
    )


def takes_channels_last(module: FlatModule, flat: torch.Tensor, inputs: Any) -> bool:
    """Return True if a convolutional module gives the same outputs on channels-last images.

    The format can halve the time on a CPU, but breaks modules that rely on strides, as `view` does.
    """
    if not any(isinstance(part, torch.nn.Conv2d) for part in module.module.modules()):
        return False

    def outputs(inputs: Any, mode: str) -> list[torch.Tensor]:
        with seed_global_rngs(0), torch.no_grad():
            return get_tensors(module.outputs(flat, inputs, mode))

    try:
        return all(
            torch.allclose(usual, converted, rtol=1e-2, atol=1e-3)
            for mode in (TRAIN, PREDICT)
            for usual, converted in zip(
                outputs(inputs, mode), outputs(channels_last(inputs), mode), strict=True
            )
        )
    except RuntimeError:
        return False
