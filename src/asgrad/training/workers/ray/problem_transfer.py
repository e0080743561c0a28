"""Sending a problem and its recipe to Ray workers, which check their copies before they start."""

from __future__ import annotations

import random
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np

from asgrad._base.copy_error import CopyError
from asgrad.errors import AsgradError
from asgrad.kernels import is_builtin
from asgrad.methods.parts.encoders import Encoder
from asgrad.methods.parts.work import Work
from asgrad.methods.parts.work.estimator import get_layouts
from asgrad.problems.base import Problem
from asgrad.training.copies.generators import keeping_generators
from asgrad.training.copies.pickling import ByValue, Sender
from asgrad.training.copies.samples import (
    Probes,
    Sample,
    check_sample,
    draw_model,
    is_fixed,
    take_sample,
)
from asgrad.training.workers.computation import Computation, run_in_temporary_thread

_MAX_DEPTH = 9  # of nested attributes, which may form a cycle
_MAX_CHECKED = 16  # workers; the driver computes their samples one after another
_MAX_SECONDS = 5.0  # after which it samples no more workers than the first two


class WorkerCode(NamedTuple):
    """What a worker computes with. It is one pickle, so that its parts can share objects."""

    problem: Problem
    encoder: Encoder | None = None
    work: Work | None = None
    config: Any = None
    """The settings of a decentralized run."""

    def probe(self, worker: int, has_x0: bool) -> Probes:
        """Yield the probes of a gradient of `worker`, and of the recipe's user code."""
        problem, work = self.problem, self.work
        encoder = self.encoder if self.encoder and self.encoder.is_user_defined else None

        def start(rng: np.random.Generator) -> np.ndarray:
            # Each worker has its own global generators, so their use is no difference.
            random.seed(0)
            np.random.seed(0)  # noqa: NPY002
            if torch := sys.modules.get("torch"):
                torch.default_generator.manual_seed(0)
            return draw_model(problem, 0.01, rng, has_x0)

        def compute_gradient() -> list[Any]:
            rng = np.random.default_rng(0)
            return [problem.gradient(start(rng), worker, 0, rng)]

        def compute_job() -> list[Any]:
            x = start(np.random.default_rng(0)).reshape(-1, 1)
            sent = np.zeros((get_layouts(work, len(x), problem.n_workers).sent.size, 1), x.dtype)
            compute, out = Computation(problem, x.dtype.name, 0, worker, encoder, work, 0.01), 0 * x
            compute(np.vstack([x, sent]), 0, out, step=0)
            return [out]

        if not is_fixed(problem):
            yield ("the problem's gradient", True), compute_gradient
        if part := work if work and not is_builtin(type(work)) else encoder:
            yield (f"a job of {type(part).__name__}", True), compute_job
        parts = (self.config.recipe.method, self.config.recipe.schedule) if self.config else ()
        if own := [each.label for each in parts if each and not is_builtin(type(each))]:
            key = f"a parameter of {' or '.join(own)}", False
            yield key, lambda: self.config.make_task(problem).params


def receive_code(
    code: WorkerCode | CopyError, sample: Sample, worker: int, arrays: Sequence[np.ndarray] = ()
) -> WorkerCode:
    """On a worker, attach the problem's `arrays`. Raise unless `code` reproduces `sample`."""
    if isinstance(code, CopyError):
        raise code
    if arrays:
        code.problem.attach_arrays(arrays)
    check_sample(sample, code.probe(worker, has_x0=not arrays))
    return code


def take_samples(code: WorkerCode, n_gpus: Sequence[float], has_x0: bool = True) -> list[Sample]:
    """Return the sample of each worker. Call this after `put_code`, since it may run a setup.

    The samples are taken in sequence, as on threads, so workers fail if they would share a random
    generator. There are none on a GPU, or for workers whose original does not repeat itself.
    """
    import cloudpickle

    samples: dict[int, Sample] = {}
    checked = [worker for worker, count in enumerate(n_gpus) if not count][:_MAX_CHECKED]
    attributes = dict(vars(code.problem))

    def take() -> None:
        found: dict[int, Sample] = {}
        end = time.monotonic() + _MAX_SECONDS
        with keeping_generators([code]):
            for worker in checked:
                if len(found) < 2 or time.monotonic() < end:
                    found[worker] = take_sample(code.probe(worker, has_x0))
        with keeping_generators([code]):
            for worker, sample in found.items():
                with suppress(CopyError):
                    check_sample(sample, code.probe(worker, has_x0))
                    samples[worker] = sample

    if checked and not code.problem._is_on_accelerator and any(code.probe(0, has_x0)):
        run_in_temporary_thread(take)
        current = vars(code.problem)
        assigned = [value for name, value in current.items() if attributes.get(name) is not value]
        try:
            Sender(cloudpickle, []).dump("", assigned)
        except CopyError:  # an opened file would keep a later run from sending the problem
            current.clear()
            current.update(attributes)
    return [samples.get(worker, {}) for worker in range(len(n_gpus))]


def put_code(ray: Any, code: WorkerCode) -> list[Any]:
    """Put `code` in the object store with each worker's part of the problem; return the references.

    A part that serves all workers is stored once. `ray` is the Ray module.

    Raises
    ------
    AsgradError
        If the problem or the recipe cannot be pickled.
    """

    def put(value: object) -> Any:
        return ray.put(ByValue(ray.cloudpickle, "the problem or the recipe", value))

    problem, shared, refs = code.problem, None, []
    try:
        for worker in range(problem.n_workers):
            part = problem.for_worker(worker)
            is_shared = part is problem or part.serves_all
            if is_shared:
                shared = shared or put(code._replace(problem=part))
            refs.append(shared if is_shared else put(code._replace(problem=part)))
    except CopyError as error:
        raise AsgradError(
            f"Ray: {error}{_find_unpicklable(put, problem)}. Make it picklable, or use ag.Threads. "
            "If it is a variable of a module that you import, set ASGRAD_SEND_MODULES=0."
        ) from error
    return refs


def _find_unpicklable(put: Callable[[object], Any], problem: Problem) -> str:
    """Return a message suffix with the path of the attribute that cannot be pickled, if any."""
    names, part = list[str](), problem
    while len(names) < _MAX_DEPTH:
        for name, inner in getattr(part, "__dict__", {}).items():
            try:
                put(inner)
            except CopyError:
                names.append(name.lstrip("_"))
                part = inner
                break
        else:
            break
    return f", in attribute {'.'.join(names)}" if names else ""
