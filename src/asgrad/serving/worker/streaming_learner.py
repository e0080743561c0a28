"""The workers of Streaming DiLoCo under `join`, which touch only the fragment that travels.

Their hook would copy the whole model about ten times per exchange; `bench.own_loop.learner_cost`
measures both.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np

from asgrad.engine.replay.message_encoding import fit_to_fragments
from asgrad.methods.parts.work import Learner, Streaming
from asgrad.serving.messages import Assignment
from asgrad.serving.payload_encoder import PayloadEncoder
from asgrad.serving.worker.loop_learner import LoopLearner
from asgrad.training.workers.fragments import pack_fragment


def has_streaming_workers(learner: Learner) -> bool:
    """Return True if `learner` exchanges fragments by the unchanged `compute` of `Streaming`."""
    return type(learner).compute is Streaming.compute and learner.fragments > 1


class StreamingLearner(LoopLearner):
    """Applies the rule of `Streaming.compute` to the loop's parameters in place."""

    def __init__(self, *arguments: Any):
        super().__init__(*arguments)
        self._learner: Any = self._settings.learner._for_problem(self._settings.outline)
        fragments, dtype = self._learner._fragments, self._model.x.dtype.name
        encoders: list[Any] = fit_to_fragments(self._encoder, fragments)
        encoders = encoders or [None] * len(fragments)
        self._encoders = [
            PayloadEncoder(encoder, fragment.size, dtype, self._worker, self._key)
            for encoder, fragment in zip(encoders, fragments, strict=True)
        ]

    def start(self, job: Assignment, n_early: int) -> None:
        """Merge the fragment that the server has just answered."""
        self._job = job
        if self.is_fresh:
            for encoder in self._encoders:
                encoder.reset()
        else:
            self._model.blend(self._learner._get_spans(job.step - 1), 1 - self._learner.keep)

    def _make_payload(self, n_steps: int) -> bytes | None:
        job = self._job
        index = job.step % len(self._encoders)
        add_change = partial(self._model.add_change, self._learner._get_spans(job.step))
        code = self._encoders[index].encode(add_change, job.draw)
        return None if code is None else pack_fragment(index, code, None, np.empty(0))
