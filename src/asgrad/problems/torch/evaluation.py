"""What an evaluation of a PyTorch module computes; needs the extra `torch`."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import nn

from asgrad.errors import AsgradError
from asgrad.problems.torch.batch import Batch
from asgrad.problems.torch.gradient import is_large
from asgrad.problems.torch.model_checks import channels_last
from asgrad.problems.torch.module import (
    UPDATE_BUFFERS,
    TRAIN,
    PREDICT,
    Buffers,
    FlatModule,
    as_array,
)
from asgrad.problems.torch.random import seed_global_rngs
from asgrad.problems.torch.shards import ShardedData
from asgrad.problems.torch.targets import IGNORE_INDEX, DecisionRule, get_logits

_Weighed = tuple[list[int], list[float]]


@dataclass
class ModuleEvaluator:
    """f, accuracy and test loss of a module, piece by piece of its rows.

    Attributes
    ----------
    module : FlatModule
    training : Rows
    test : Rows, optional
    piece : int
        At most so many rows go through the module at once.
    classes : Classes, optional
        How outputs become classes, if they do.
    counts : bool
        Whether training changes buffers.
    predicts : bool
        Whether module.eval() may predict something else than the module in the modes it has.
    draws : bool
        Whether the module draws from a global generator, as Dropout does: f is that of one draw,
        which is the same at all models.
    ignored : int, optional
        Targets of this value are left out of a mean, which is over all others: a piece weighs as
        many as it has.
    n_unscored : int
        So many at the beginning of a row are left out as well, whatever they are.
    turns : bool
        Whether images are given with their channels last, which makes a CPU faster.
    known : dict
        What `weighed` has found out.
    """

    module: FlatModule
    training: ShardedData
    test: ShardedData | None
    chunk_size: int
    classes: DecisionRule | None = None
    updates_buffers: bool = False
    differs_in_eval: bool = False
    draws: bool = False
    ignored: int | None = None
    n_unscored: int = 0
    use_channels_last: bool = False
    known: dict[tuple[bool, int], _Weighed] = field(default_factory=dict, repr=False)

    def objective(
        self, flat: torch.Tensor, shard: int | None = None
    ) -> tuple[Any, Any, Buffers | None]:
        """Return f, the share of right predictions, and the buffers after all pieces.

        For each row of `flat` if it has two axes. ∇f is added to flat.grad where flat requires a
        gradient. With a `shard`, likewise of its rows alone.
        """
        buffers = self.module.new_buffers(flat.dtype) if self.updates_buffers else None
        with torch.set_grad_enabled(flat.requires_grad):
            use = UPDATE_BUFFERS if self.updates_buffers else TRAIN
            value, share = self._mean(flat, self.training, use, buffers, shard)
        return value, share, buffers

    def measure(self, flat: torch.Tensor) -> tuple[Any, Any, Any]:
        """Return f, the share of right predictions, and the loss on the test rows, likewise."""
        value, share, buffers = self.objective(flat)
        test_loss: Any = np.nan
        with torch.no_grad():
            if self.test is not None:
                use = PREDICT if self.differs_in_eval else TRAIN
                test_loss, share = self._mean(flat, self.test, use, buffers)
            elif self.differs_in_eval and self.classes is not None:
                share = self._mean(flat, self.training, PREDICT, buffers)[1]
        return value, share, test_loss

    def predictions(self, flat: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Return what the module predicts for test rows, or those evaluated, and their targets."""
        buffers = self.objective(flat)[2]
        rows, places, scores, targets = self.test or self.training, [], [], []
        for i in range(len(rows.evaluated)):
            places += rows.chunk_indices(i, self.chunk_size)
            for k, batch in enumerate(rows.iter_chunks(i, self.chunk_size)):
                with self.seeded(i, k), torch.no_grad():
                    found = get_logits(self.module.outputs(flat, batch.inputs, PREDICT, buffers))
                if found is None or not isinstance(batch.targets, torch.Tensor):
                    raise AsgradError(
                        "TorchProblem: predictions must be one tensor, or have logits, and so must "
                        "targets; call module_at(x).eval() on rows of your own."
                    )
                scores.append(found.cpu())
                targets.append(batch.targets.cpu())
        order = torch.from_numpy(np.argsort(np.concatenate(places)))
        filler = IGNORE_INDEX if self.ignored is None else self.ignored
        filler = torch.nan if targets[0].is_floating_point() else filler
        return _together(scores, 0)[order], _together(targets, filler)[order]

    def seeded(self, *words: int) -> AbstractContextManager[None]:
        """Have the module draw the same in every evaluation, if it draws."""
        return seed_global_rngs(*words) if self.draws else nullcontext()

    def shares(self, rows: ShardedData, i: int) -> list[float]:
        """Return how much each piece of a shard weighs in its mean."""
        weights = self.get_chunk_weights(rows, i)[1]
        return [weight / (sum(weights) or 1.0) for weight in weights]

    def get_chunk_weights(self, rows: ShardedData, i: int) -> _Weighed:
        """Return how many targets count in each piece of a shard, and what they weigh together."""
        key = (rows is self.test, i)
        if key not in self.known:
            loss: Any = self.module.loss
            counts, weights = [len(part) for part in rows.chunk_indices(i, self.chunk_size)], []
            if self.ignored is not None or _weighs_classes(loss):
                targets = [batch.targets for batch in rows.iter_chunks(i, self.chunk_size)]
                if self.n_unscored:
                    targets = [part[:, self.n_unscored :] for part in targets]
                if self.ignored is not None:
                    counts = [int((part != self.ignored).sum()) for part in targets]
                if _weighs_classes(loss) and not targets[0].is_floating_point():
                    kept = [part[part != loss.ignore_index].long() for part in targets]
                    weights = [float(loss.weight[part].sum()) for part in kept]
            self.known[key] = counts, weights or [float(count) for count in counts]
        return self.known[key]

    def _mean(
        self,
        flat: torch.Tensor,
        rows: ShardedData,
        use: str,
        buffers: Buffers | None,
        shard: int | None = None,
    ) -> tuple[Any, Any]:
        """Return the mean over shards, or one, of the mean loss, and the share of right answers.

        Answers are not counted of training rows where there are test rows.
        Gradients are added piece by piece, so that no more than one piece's activations are held.
        """
        value: Any = 0.0
        classes = self.classes if rows is (self.test or self.training) else None
        share: Any = 0.0 if classes is not None else np.nan
        shards = range(len(rows.evaluated)) if shard is None else [shard]
        n_rows, lanes = 0.0, flat.ndim == 2
        for i in shards:
            evaluated = rows.evaluated[i]
            n_right: Any = 0.0
            weights = self.shares(rows, i)
            for k, batch in enumerate(rows.iter_chunks(i, self.chunk_size)):
                if weights[k] == 0:  # its loss is the mean of nothing
                    continue
                if self.use_channels_last and not lanes:
                    batch = batch._replace(inputs=channels_last(batch.inputs))
                with self.seeded(i, k):
                    losses, outputs = self._losses(flat, batch, use, buffers)
                    weight = weights[k] / len(shards)
                    if losses.requires_grad:  # it may draw again what layers drew
                        (losses * weight).sum().backward()
                value = value + weight * losses.detach().double().cpu().numpy()
                if classes is not None:
                    n_right = n_right + classes.count_correct(get_logits(outputs), batch.targets, lanes)
            size = int(rows.bounds[i + 1] - rows.bounds[i])
            share = share + n_right * (size / len(evaluated))
            n_rows += size * sum(self.get_chunk_weights(rows, i)[0]) / len(evaluated)
        if is_large(flat):
            self.module.release_model()
        return value, share / n_rows if n_rows else np.nan

    def _losses(
        self, flat: torch.Tensor, batch: Batch, use: str, buffers: Buffers | None
    ) -> tuple[torch.Tensor, Any]:
        """Return loss and outputs on some rows; in the way of gradients, where it does as well."""
        others = use != TRAIN or buffers is not None or flat.ndim == 2 or flat.requires_grad
        if others or is_large(flat):
            return self.module.losses(flat, *batch, use, buffers)
        x = as_array(flat)
        return self.module.call_with_loss(self.module.get_replica(x.dtype).prepare(x), *batch, flat.dtype)


def _weighs_classes(loss: Any) -> bool:
    """Say whether a loss is a mean in which each row has the weight of its class.

    What others compute that are derived from those, as focal losses are, is not known.
    """
    forward = getattr(type(loss), "forward", None)
    return forward in (nn.CrossEntropyLoss.forward, nn.NLLLoss.forward) and loss.weight is not None


def _together(pieces: list[torch.Tensor], filler: float) -> torch.Tensor:
    """Return the rows of all pieces, which may have been padded to different lengths."""
    shapes = {piece.shape[1:] for piece in pieces}
    if len(shapes) > 1:
        longest = [max(sizes) for sizes in zip(*shapes, strict=True)]
        for i, piece in enumerate(pieces):
            pieces[i] = piece.new_full((len(piece), *longest), filler)
            pieces[i][tuple(map(slice, piece.shape))] = piece
    return torch.cat(pieces)
