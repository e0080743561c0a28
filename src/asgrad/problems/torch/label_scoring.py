"""The record of how a loss scores its labels, which evaluation and accumulation read."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from asgrad.errors import AsgradError, describe_error, short_repr
from asgrad.problems.torch.data.batch import Batch, get_token_labels
from asgrad.problems.torch.global_rng import seed_global_rngs
from asgrad.problems.torch.likelihood import (
    ScoredLabels,
    Source,
    find_called_labels,
    find_raised_labels,
)
from asgrad.problems.torch.modules.flat_module import FlatModule
from asgrad.problems.torch.token_counts import Counter


@dataclass(frozen=True)
class LabelScoring:
    """Which labels a loss scores, how many a batch has, and where their likelihood is found."""

    shift: int = 0
    """The leading labels of each sample that the loss never scores: 1 for most that shift. It is
    measured only if labels are `ignored`, because it otherwise changes no weight.
    """
    scores_argument: bool = False
    """Whether the scored labels are the argument `labels`, which may differ from the targets."""
    ignored: int | None = None
    """The label that the loss ignores, if it occurs."""
    counter: Counter | None = None
    """The weight of a batch in the mean of a loss with its own mask; see `find_counter`."""
    source: Source = Source.NONE
    likelihood: Callable[[Any, Any], Any] | None = None
    """The argument of `TorchProblem` with this name."""

    @property
    def is_padded(self) -> bool:
        """Whether the loss averages over only some of the targets."""
        return self.ignored is not None or self.counter is not None

    @property
    def has_likelihood(self) -> bool:
        """Whether there is exactly one likelihood, which a perplexity needs."""
        return self.source not in (Source.NONE, Source.AMBIGUOUS)

    def get_labels(self, batch: Batch) -> Any:
        """Return the labels of a batch, including the ignored and the leading ones."""
        return batch.inputs["labels"] if self.scores_argument else batch.targets

    def weigh(self, module: FlatModule, batch: Batch) -> float:
        """Return the total weight of the labels over which the loss averages in a batch."""
        if self.counter:
            return self.counter(module, batch)
        loss: Any = module.loss
        labels = self.get_labels(batch)
        labels = labels[:, self.shift :] if self.shift else labels
        if has_class_weights(loss) and not labels.is_floating_point():
            return float(loss.weight[labels[labels != loss.ignore_index].long()].sum())
        return len(labels) if self.ignored is None else int((labels != self.ignored).sum())

    def count_tokens(self, module: FlatModule, batch: Batch) -> float:
        """Return the number of tokens that have a label, for a budget in tokens."""
        if self.counter:
            return self.counter(module, batch)
        labels = get_token_labels(batch.targets)
        return labels.numel() if self.ignored is None else int((labels != self.ignored).sum())

    def count_scored(self, module: FlatModule, batch: Batch) -> float:
        """Return the number of labels that the loss scores, from a pass at the initial model."""
        compute_outputs = partial(module.outputs, module.start.to(module.device), batch.inputs)
        with torch.no_grad(), seed_global_rngs(0):
            if self.source is Source.STATED:
                count = float(self.apply_likelihood(module, compute_outputs(), batch.targets)[1])
            else:
                scored = self.find_labels(module, batch, compute_outputs)
                count = len(scored.labels) if scored else 0
        module.release_model()
        return count

    def find_labels(
        self, module: FlatModule, batch: Batch, compute_outputs: Callable[[], Any]
    ) -> ScoredLabels | None:
        """Return the labels that the loss scores in `batch`, or None if none are found."""
        if self.source is Source.LOGITS:
            return find_raised_labels(module, compute_outputs(), batch.targets)
        return find_called_labels(module, batch, compute_outputs).scored

    def apply_likelihood(
        self, module: FlatModule, outputs: Any, targets: Any
    ) -> tuple[Tensor, Tensor]:
        """Return the summed negative log-likelihood and the token count that the user states."""
        mean, count = self._call_likelihood(module, outputs, targets)
        mean = mean.detach().to(torch.promote_types(mean.dtype, torch.float32))
        count = torch.as_tensor(count).to(mean)
        return torch.where(count > 0, mean * count, 0), count

    def check_likelihood(self, module: FlatModule, outputs: Any, targets: Any) -> None:
        """Raise unless the user's `likelihood` returns a mean and a number of tokens."""
        try:
            result = self._call_likelihood(module, outputs, targets)
        except Exception as error:
            got = describe_error(error).rstrip(".")
            raise AsgradError(_WRONG_LIKELIHOOD.format(got)) from error
        if not (isinstance(result, tuple | list) and len(result) == 2 and _are_valid(*result)):
            raise AsgradError(_WRONG_LIKELIHOOD.format(short_repr(result)))

    def _call_likelihood(self, module: FlatModule, outputs: Any, targets: Any) -> Any:
        assert self.likelihood is not None
        with torch.no_grad(), module.autocast_context():
            return self.likelihood(outputs, module.as_targets(targets, module.dtype))


_WRONG_LIKELIHOOD = (
    "TorchProblem: likelihood(outputs, targets) must return the mean negative log-likelihood as a "
    "scalar tensor >= 0, and the number of scored tokens, got {}; return, for example, "
    "(cross_entropy(logits.mT, targets), (targets != -100).sum())."
)


def _are_valid(mean: Any, count: Any) -> bool:
    is_mean = torch.is_tensor(mean) and mean.ndim == 0 and mean.is_floating_point()
    is_number = isinstance(count, int | float) or getattr(count, "ndim", None) == 0
    if not (is_mean and is_number and float(count).is_integer() and count >= 0):
        return False
    return bool(count == 0 or mean >= 0)  # the mean of no tokens is NaN


def has_class_weights(loss: Any) -> bool:
    """Return True if the loss is PyTorch's cross-entropy or NLL loss with class weights.

    Subclasses that override `forward`, such as focal losses, do not count.
    """
    forward = getattr(type(loss), "forward", None)
    return forward in (nn.CrossEntropyLoss.forward, nn.NLLLoss.forward) and loss.weight is not None
