"""Check that asgrad's copies of a module compute the same as the user's module.

The reference is the user's module itself, because any copy could share a defect of asgrad's copies.
Parameters are written into it in place, as an optimizer does, and a snapshot then restores it.

The check uses up to 8 samples, at the initial parameters and at a perturbed vector. Layers that are
called through a lambda, a hook or a wrapped `forward` pass it, because each copy gets functions
that call its own layers. If `eval()` merges adapters (loralib) or fills a cache (LeViT), each model
is evaluated on a new copy of the module.
"""

from __future__ import annotations

import math
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import chain
from typing import Any, NamedTuple, NoReturn

import torch

from asgrad._base.allocator import trim_heap
from asgrad.errors import AsgradError, describe_error
from asgrad.problems.torch.convolutions.memory_format import is_dense_image
from asgrad.problems.torch.data.batch import Batch, get_tensors
from asgrad.problems.torch.global_rng import seed_global_rngs
from asgrad.problems.torch.modules.copying import unwrap_compiled
from asgrad.problems.torch.modules.flat_module import PREDICT, FlatModule, as_array
from asgrad.problems.torch.modules.snapshot import ModuleSnapshot, assign, has_same_values
from asgrad.problems.torch.trials import may_fail

_UNREGISTERED = (
    "the module reaches its layers through a reference that cannot be copied (a global variable, a "
    "weak reference or another object), or caches a value computed from them; call the layers as "
    "attributes of self in forward()"
)
_STORED_ELSEWHERE = (
    "the module must use the parameters of its layers, but it stores them elsewhere (in a list, a "
    "closure or a cache) or calls backward(); read them from the layers in forward(), and use "
    "torch.autograd.grad for derivatives"
)
_MAX_NORM = "an embedding with max_norm shares its weight with another layer; omit max_norm"
_CHUNK = 1 << 20  # values


class _Reference(NamedTuple):
    """Results of the user's module in training mode; None marks a parameter without a gradient."""

    loss: torch.Tensor
    gradients: list[torch.Tensor | None]


def check_conformance(
    module: FlatModule, original: ModuleSnapshot, batch: Batch, advance: Callable[[float], None]
) -> None:
    """Compare the loss, gradient and predictions with the user's module at two parameter vectors.

    If predictions differ, or `eval()` writes to parameters, `module.isolates_eval` is set and the
    comparison is repeated. `advance` receives fractions of the work.

    Raises
    ------
    AsgradError
        If a difference remains. The message names the parameter and the likely cause.
    """
    # A large module has one pass per check, which needs fewer copies of it at a time.
    all_checks = [_check_replica, _check_flat]
    passes = [[check] for check in all_checks] if module.is_large else [all_checks]
    predictions: dict[bool, list[torch.Tensor] | None] = {}
    with warnings.catch_warnings(action="ignore"):  # other probes have shown them
        for checks in passes:
            module.free_memory()
            for is_perturbed in (False, True):
                is_in_domain = _check_training(module, original, batch, is_perturbed, checks)
                if is_in_domain and checks is passes[-1]:
                    flat = _make_vector(module, is_perturbed)
                    predictions[is_perturbed] = _predict_reference(module, original, flat, batch)
                    del flat
                advance(0.5 / len(passes))
        module.free_memory()
        if not _predictions_match(module, batch, predictions):
            module.isolates_eval = True
            if not _predictions_match(module, batch, predictions):
                _reject("the output after eval()", _UNREGISTERED)


def _make_vector(module: FlatModule, is_perturbed: bool) -> torch.Tensor:
    """Return a new vector of the initial parameters, with fixed noise if `is_perturbed`."""
    flat = module.start
    if is_perturbed:
        generator = torch.Generator().manual_seed(0)
        # Signs are kept, since a parameter may have to be positive. Zeros hide earlier layers.
        for values in flat.split(_CHUNK):
            fractions = torch.rand(len(values), dtype=flat.dtype, generator=generator, device="cpu")
            values.add_(fractions.mul_(torch.where(values == 0, 0.02, 0.2 * values)))
    if module.is_large:
        trim_heap()
    return flat.to(module.device)


@contextmanager
def _load_into_original(
    module: FlatModule, original: ModuleSnapshot, flat: torch.Tensor
) -> Iterator[torch.nn.Module]:
    """Yield the user's module with the parameters `flat`, seeded, and restore it afterward."""
    with ExitStack() as stack:
        stack.callback(original.restore)
        if "torch._dynamo" in sys.modules:
            stack.enter_context(torch.compiler.set_stance("force_eager"))
        user = unwrap_compiled(original.module)
        if module.has_loaded_state:
            for layer, copied in zip(user.modules(), module.module.modules(), strict=False):
                if type(layer).get_extra_state is not torch.nn.Module.get_extra_state:
                    layer.set_extra_state(copied.get_extra_state())
            for name, buffer in user.named_buffers():
                assign(buffer, module.module.get_buffer(name))
        values = _get_values(module, flat)
        parameters = dict(user.named_parameters())
        for name, part in parameters.items():
            assign(part, values[name])
        for name, part in parameters.items():
            if part.layout == torch.strided and not has_same_values(part, values[name]):
                _reject_shared_memory(name, parameters)
        # Channels-last weights would round unlike those of the copies, and can crash PyTorch.
        values |= module.buffers
        for name, part in chain(parameters.items(), user.named_buffers()):
            if is_dense_image(part) and part.stride() != values[name].stride():
                part.data = values[name].detach().to(part.device, copy=True)
        if any(part.device != module.device for part in chain(user.parameters(), user.buffers())):
            user.to(module.device)
        module.adapt_to_autocast(user)
        with seed_global_rngs(0):
            yield user


def _get_values(module: FlatModule, flat: torch.Tensor) -> dict[str, torch.Tensor]:
    """Return the value of every parameter at `flat`, under each of its names."""
    trained = [part for part in module.module.parameters() if part.requires_grad]
    segments = dict(zip(map(id, trained), module.split(flat), strict=True))
    named = module.module.named_parameters(remove_duplicate=False)
    return {name: segments.get(id(part), part) for name, part in named}


def _compute_reference(
    module: FlatModule, original: ModuleSnapshot, flat: torch.Tensor, batch: Batch
) -> _Reference:
    """Return the loss and gradients of the user's module."""
    with _load_into_original(module, original, flat) as user:
        loss = module.call_with_loss(user, *batch, unmodified=True)[0]
        loss.backward()
        copies = dict(module.module.named_parameters(remove_duplicate=False))
        sums: dict[int, torch.Tensor] = {}
        for name, part in user.named_parameters():
            if part.grad is not None:
                key, gradient = id(copies[name]), part.grad.to_dense()
                sums[key] = sums[key] + gradient if key in sums else gradient
        return _Reference(loss.detach(), [sums.get(id(copies[name])) for name in module.names])


def _predict_reference(
    module: FlatModule, original: ModuleSnapshot, flat: torch.Tensor, batch: Batch
) -> list[torch.Tensor] | None:
    """Return the outputs of the user's module after `eval()`, or None if it fails in that mode."""
    with _load_into_original(module, original, flat) as user, torch.no_grad(), may_fail():
        # If this fails, so does `eval()` on a copy in the later probes.
        user.eval()
        values = _get_values(module, flat)
        module.isolates_eval |= not all(
            name in values and (part.layout != torch.strided or has_same_values(part, values[name]))
            for name, part in user.named_parameters()
        )
        outputs = module.call(user, batch.inputs, unmodified=True)
        return [part.clone() for part in get_tensors(outputs)]
    return None


def _check_training(
    module: FlatModule, original: ModuleSnapshot, batch: Batch, is_perturbed: bool,
    checks: Sequence[Callable[[FlatModule, torch.Tensor, Batch, _Reference], None]],
) -> bool:  # fmt: skip
    """Run `checks` at the initial or perturbed parameters, against the user's module.

    Return False if the user's module itself fails at the perturbed parameters.
    """
    flat = _make_vector(module, is_perturbed)
    try:
        reference = _compute_reference(module, original, flat, batch)
    except Exception as error:
        if isinstance(error, AsgradError) or not is_perturbed:
            raise
        return False
    for check in checks:
        check(module, flat if check is checks[-1] else flat.clone(), batch, reference)
    return True


def _check_replica(
    module: FlatModule, flat: torch.Tensor, batch: Batch, reference: _Reference
) -> None:
    """Raise if a thread's `ModuleReplica` disagrees with the original. May overwrite `flat`."""
    x = as_array(flat)
    replica = module.get_replica(x.dtype)
    with seed_global_rngs(0):
        loss = module.call_with_loss(replica.prepare(x), *batch)[0]
        replica.differentiate(loss, x)  # the replica has its own copy of x
    _compare(module, loss, torch.from_numpy(x), reference, _UNREGISTERED)


def _check_flat(
    module: FlatModule, flat: torch.Tensor, batch: Batch, reference: _Reference
) -> None:
    """Raise if differentiating through the flat vector disagrees with the user's module."""
    flat = flat.detach().requires_grad_()
    try:
        with seed_global_rngs(0):
            loss = module.losses(flat, *batch)[0]
            loss.backward()
    except RuntimeError as error:  # typically a cached tensor whose graph has been freed
        _reject(f"a repeated gradient ({describe_error(error)})", _STORED_ELSEWHERE)
    total = torch.zeros_like(flat) if flat.grad is None else flat.grad
    flat.grad = None  # the module's copy still references `flat`
    _compare(module, loss, total, reference, _STORED_ELSEWHERE)


def _compare(
    module: FlatModule,
    loss: torch.Tensor,
    gradient: torch.Tensor,
    reference: _Reference,
    cause: str,
) -> None:
    """Raise if a loss or a flat gradient differs from that of the user's module."""
    cause = _MAX_NORM if "max_norm" in module.embedding_options else cause
    tolerance = module.tolerance
    # A gradient that is zero in exact arithmetic consists of the other layers' rounding errors.
    floor = tolerance**2 * max(_norm(part) for part in reference.gradients)
    for name, actual, expected in zip(
        module.names, module.split(gradient), reference.gradients, strict=True
    ):
        if _differs(actual, expected, tolerance, floor):
            norms = f"norm {_norm(actual):.4g} instead of {_norm(expected):.4g}"
            _reject(f"the gradient of {name} ({norms})", cause)
    if _differs(loss, reference.loss, tolerance, 1e-6):
        _reject(f"the loss ({loss.item():.6g} instead of {reference.loss.item():.6g})", cause)


def _predictions_match(
    module: FlatModule, batch: Batch, predictions: dict[bool, list[torch.Tensor] | None]
) -> bool:
    """Return True if the outputs in evaluation mode equal the user's module's `predictions`."""
    for is_perturbed, expected in predictions.items():
        if expected is None:
            continue
        flat = _make_vector(module, is_perturbed)
        try:
            with seed_global_rngs(0), torch.no_grad():
                actual = get_tensors(module.outputs(flat, batch.inputs, PREDICT))
        except Exception:
            if module.isolates_eval:
                raise
            return False
        # A stale cache may have a small effect, and a false alarm only costs a copy.
        tolerance = module.tolerance if module.isolates_eval else 1e-6
        if len(actual) != len(expected) or any(
            _differs(output, reference, tolerance, 0.0)
            for output, reference in zip(actual, expected, strict=True)
        ):
            return False
    return True


def _norm(tensor: torch.Tensor | None) -> float:
    """Return the Euclidean norm of a tensor's finite entries, or 0 for None."""
    if tensor is None:
        return 0.0
    if math.isfinite(norm := float(torch.linalg.vector_norm(tensor.detach()))):
        return norm
    return float(torch.linalg.vector_norm(tensor.detach().nan_to_num(0.0, 0.0, 0.0)))


def _differs(
    actual: torch.Tensor, expected: torch.Tensor | None, tolerance: float, floor: float
) -> bool:
    """Return True if ‖actual − expected‖ > tolerance · ‖expected‖ + floor. None counts as zero."""
    if expected is None:
        return _norm(actual) > floor
    if actual.is_nested or not actual.is_floating_point():
        return False
    if actual.shape != expected.shape:
        return True
    actual, expected = actual.detach().to_dense(), expected.to_dense().to(actual.device)
    return _norm(actual - expected) > tolerance * _norm(expected) + floor


def _reject(quantity: str, cause: str) -> NoReturn:
    """Raise the error for a quantity that differs between the module and its copy."""
    raise AsgradError(
        f"TorchProblem: a copy of the module must compute the same as the module, but {quantity} "
        f"differs. Likely cause: {cause}."
    )


def _reject_shared_memory(name: str, parameters: dict[str, Any]) -> NoReturn:
    """Raise the error for a parameter that was overwritten through another one."""
    address = parameters[name].untyped_storage().data_ptr()
    others = [
        other
        for other, part in parameters.items()
        if other != name and part.untyped_storage().data_ptr() == address
    ]
    raise AsgradError(
        f"TorchProblem: parameters must not overlap in memory, got {name}, which shares its "
        f"storage with {others[-1] if others else 'another parameter'}; keep one parameter and "
        "derive the other in forward(), as in F.linear(x, self.encoder.weight.t())."
    )


def find_optional_tensors(module: FlatModule, flat: torch.Tensor, batch: Batch) -> set[int]:
    """Return the indices of the trainable tensors that get no gradient from this batch."""
    x = as_array(flat)
    replica = module.get_replica(x.dtype)
    return replica.find_unused(module.call_with_loss(replica.prepare(x), *batch)[0])
