"""The properties of a `TorchProblem` that decide whether convergence theorems cover it."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch.overrides import TorchFunctionMode

from asgrad.errors import describe_error
from asgrad.problems.torch.checks.model_checks import perturb_zeros
from asgrad.problems.torch.data.batch import get_tensors
from asgrad.problems.torch.data.iterable import IterableShards
from asgrad.problems.torch.global_rng import seed_global_rngs
from asgrad.problems.torch.label_scoring import has_class_weights
from asgrad.problems.torch.partitioned import PartitionedModule
from asgrad.problems.torch.reproducibility import reproducible_settings

_KINKS = re.compile(
    "Abs|Amax|Amin|Clamp|Hard|Max|Median|Min|[mM]ulti(label)?Margin|[rR]elu|shrink|Sort|Threshold|Topk"
)
"""Parts of the names of autograd nodes whose derivative jumps."""
_SMOOTH = re.compile(
    "AccumulateGrad|Add(mm|mv|cmul)?|Alias|AsStrided|.*AvgPool.*|Baddbmm|BinaryCrossEntropy.*|Bmm|"
    "Cat|Celu|Clone|.*Convolution|Cos|Cumsum|Div|Dot|Embedding|Erf|Exp|Expand|Flip|Gather|Gelu|Glu|"
    "HuberLoss|Index(Select)?|Log(1P|Sigmoid|sumexp)?|MaskedFill|Mean|Mish|MkldnnRnnLayer|Mm|Mul|Mv|"
    "MseLoss|.*(Batch|Group|Layer|Rms)Norm|Neg|NllLoss.*|.*Pad.*|Permute|Repeat|Reshape.*|Roll|Rsqrt|"
    "Rsub|ScaledDotProduct.*|Select|Sigmoid|Silu|Sin|Slice|SmoothL1Loss|SoftMarginLoss|.*Softmax|"
    "Softplus|.*Split.*|Squeeze|Stack|Sub|Sum|T|Tanh|ToCopy|Transpose|Unbind|Unsqueeze|Upsample.*|"
    "Var|.*View|Linear|LstmMps|(Cudnn|Miopen)Rnn|ThnnFused.*Cell"
)
"""The names of those whose derivative is continuous wherever they are defined."""
_LEAST_SQUARES = re.compile(
    "AccumulateGrad|Add(mm|mv)?|Alias|AsStrided|.*AvgPool.*|Cat|Clone|.*Convolution|Div|Dot|Expand|"
    "Linear|Mean|Mm|Mul|Mv|MseLoss|Neg|Permute|Pow|Reshape.*|Rsub|Select|Slice|.*Split.*|Squeeze|"
    "Sub|Sum|T|ToCopy|Transpose|Unsqueeze|.*View"
)
"""The names of those that a squared loss of a model without activations consists of."""
_METADATA = re.compile("^new|^to$|_as$|_like$")  # these read only a shape, dtype or device
_MAX_PAIRS = 16
_RNN_RELU = 0  # CUDNN_RNN_RELU and miopenRNNRELU


def probe_traits(problem: PartitionedModule) -> dict[str, str]:
    """Return the traits of `problem` that `asgrad.theory.assumptions` lists, with details."""
    data, module, evaluation = problem._training, problem._module, problem._evaluation
    flags = {
        "random": problem._uses_global_rng,
        "coupled": evaluation.scoring.ignored is not None,
        "ordered": isinstance(data, IterableShards),
        "augmented": problem._augment is not None,
        "rounded": module.autocast,
        "subset": sum(map(len, data.evaluated)) < data.bounds[-1],
    }
    traits = {name: "" for name, is_present in flags.items() if is_present}
    try:
        with reproducible_settings(problem.device), seed_global_rngs(0):
            for name, detail in _differentiate(problem, flags["subset"] or flags["random"]):
                traits.setdefault(name, detail)
    except Exception as error:  # the user's code may need batches of one size, for example
        traits["unprobed"] = describe_error(error)
    finally:
        module.release_model()
    size = np.diff(data.bounds).max()
    is_reweighted = flags["coupled"] or has_class_weights(module.loss)
    is_one_loss = size <= evaluation.chunk_size or (is_reweighted and not problem._has_batch_norm)
    if is_one_loss and not 0 < problem.batch < size:  # every gradient is exactly that of f_i
        traits.pop("coupled", None)
    if traits.pop("squares", None) is not None:
        unbounded = {"noisy": 0 < problem.batch < size, "differing": len(data.bounds) > 2}
        traits |= {name: "" for name, is_present in unbounded.items() if is_present}
    return traits


def _differentiate(problem: PartitionedModule, is_biased: bool) -> Iterator[tuple[str, str]]:
    """Yield the traits that show in the autograd graph and the gradients of a few batches."""
    source, module = problem._training.source, problem._module
    # If x_0 fits the samples exactly, its gradients are only rounding errors.
    flat = (0.9 * perturb_zeros(problem._get_initial_vector()).detach()).requires_grad_()
    n_pairs = min(_MAX_PAIRS, max(2, problem._evaluation.chunk_size // 2))
    rows = np.linspace(0, source.n_rows - 1, 2 * n_pairs).astype(np.int64)
    if not is_biased:  # otherwise, a pass over all samples could not change the verdict
        rare = _find_rare_rows(source, problem._evaluation.chunk_size)[:n_pairs]
        rows[: 2 * len(rare) : 2] = rare
    if problem._has_batch_norm:
        yield "coupled", ""
    batch = source.take(rows)
    with _HiddenOperations() as hidden:
        loss = module.losses(flat, *batch)[0]
    yield from (*_inspect_graph(loss), *hidden.traits)
    if problem._uses_global_rng:
        return
    (difference,), scale = torch.autograd.grad(loss, flat), 0.0
    for pair in rows.reshape(-1, 2):
        (part,) = torch.autograd.grad(module.losses(flat, *source.take(pair))[0] / n_pairs, flat)
        difference, scale = difference - part, scale + float(part.norm())
    if not np.isfinite(scale):
        yield "unprobed", "a gradient that is not finite"
    elif float(difference.norm()) > module.tolerance * scale:
        yield "coupled", ""


def _find_rare_rows(source: Any, chunk_size: int) -> list[int]:
    """Return the samples with the extreme and the rarest targets, which may have other weights."""
    chunks = []
    for first in range(0, source.n_rows, chunk_size):
        size, columns = min(chunk_size, source.n_rows - first), []
        for part in get_tensors(source.take(slice(first, first + size)).targets):
            if part.shape[:1] == (size,) and part.numel() and not part.is_complex():
                values = part.detach().to_dense().cpu().float().numpy().reshape(size, -1)
                columns += [values[:, -1], values[:, 0], values.sum(1), values.argmax(1)]
        chunks.append(columns)
    rows = []
    for column in zip(*chunks, strict=False):
        _, where, counts = np.unique(np.concatenate(column), return_index=True, return_counts=True)
        rows += [int(where[i]) for i in (-1, counts.argmin(), 0)]
    return list(dict.fromkeys(rows))


class _HiddenOperations(TorchFunctionMode):  # type: ignore[misc]
    """Collects the traits of operations on trained values that the autograd graph does not show."""

    traits: tuple[tuple[str, str], ...] = ()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result, name = func(*args, **(kwargs or {})), func.__name__.replace("__get__", "data")
        if any(torch.is_tensor(part) and part.requires_grad for part in args):
            is_cut = torch.is_tensor(result) and not result.requires_grad
            if (is_cut and not _METADATA.search(name)) or name in ("item", "register_hook"):
                self.traits += (("unknown", name),)
            elif result is args[0] and _KINKS.search(name.title()) and result._is_view():
                self.traits += (("kinks", name),)  # in place; the graph has only CopySlices
        return result


def _inspect_graph(loss: torch.Tensor) -> Iterator[tuple[str, str]]:
    """Yield the trait and the name of each suspect operation between the parameters and `loss`."""
    seen: set[tuple[Any, bool]] = set()
    names = set()
    pending: list[tuple[Any, bool]] = [(loss.grad_fn, False)]
    while pending:
        node, is_squared = entry = pending.pop()
        if node is None or entry in seen:
            continue
        seen.add(entry)
        name = re.sub(r".*::|Backward\d*$", "", node.name())
        names.add(name)
        power = node._saved_exponent if node.name() == "PowBackward0" else np.nan
        pending += [(parent, power >= 2) for parent, _ in node.next_functions]
        # The probed samples may lack a rare class. A reduction of 1 divides by the batch's weight.
        is_mean = name.startswith("NllLoss") and node._saved_reduction == 1
        if is_mean and node._saved_weight is not None and len(node._saved_weight.unique()) > 1:
            yield "coupled", name
        if is_squared and name in ("Abs", "Clamp", "ClampMin", "Relu"):
            yield from [("unknown", name)] * name.startswith("Clamp")  # smooth only if it is at 0
        elif _KINKS.search(name) or (name == "Elu" and node._saved_alpha != 1):
            yield "kinks", name
        elif name in ("CudnnRnn", "MiopenRnn") and node._saved_mode == _RNN_RELU:
            yield "kinks", "Relu"
        elif not (_SMOOTH.fullmatch(name) or name == "Elu" or power >= 2 or power <= 0):
            yield "unknown", name
    if names & {"MseLoss", "Pow"} and all(map(_LEAST_SQUARES.fullmatch, names)):
        yield "squares", ""
