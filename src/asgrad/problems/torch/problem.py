"""A PyTorch model as a problem."""

from __future__ import annotations

import copy
import os
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from numbers import Real
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch
from scipy import sparse
from torch.utils.data import Dataset as TorchDataset

from asgrad.errors import (
    AsgradError,
    AsgradWarning,
    check_callable,
    check_flag,
    check_integer,
    pluralize,
    describe_error,
    short_repr,
)
from asgrad.problems.base import NeededRange, Packed, Problem
from asgrad.problems.data import Dataset, check_columns, check_order, get_column_names
from asgrad.problems.fingerprint import constructor_arguments
from asgrad.problems.initialization import make_x0
from asgrad.problems.split import split as split_rows
from asgrad.problems.split import warn_of_small_shards
from asgrad.problems.torch.batch import (
    Batch,
    map_tensors,
    iter_arrays,
    get_tensors,
    strip_addresses,
)
from asgrad.problems.torch.data import as_dataset_list, get_split_labels, read_data
from asgrad.problems.torch.data_checks import (
    check_test_data,
    check_not_list_pair,
    count_workers,
    is_iterable,
    takes_targets,
)
from asgrad.problems.torch.error_hints import get_error_hint
from asgrad.problems.torch.evaluation import ModuleEvaluator
from asgrad.problems.torch.iterable import IterableShards, read_first_items
from asgrad.problems.torch.lazy_dataset import resolve_factories
from asgrad.problems.torch.model_checks import (
    measure_bytes_per_sample,
    uses_checkpointing,
    check_outputs,
    check_test_loss,
    check_that_loss_is_a_mean,
    check_that_loss_sees_outputs,
    check_parameters_are_registered,
    keeps_uint8_scale,
    supports_vmap,
    takes_channels_last,
    warn_of_evaluation_mode,
    detect_training_effects,
    perturb_zeros,
    mutates_batch,
)
from asgrad.problems.torch.module import HALF_DTYPES, FlatModule, as_array
from asgrad.problems.torch.random import seed_global_rngs, get_global_rng_state, block_worker_rngs
from asgrad.problems.torch.settings import reproducible_settings
from asgrad.problems.torch.shards import ShardedData
from asgrad.problems.torch.shared_memory import adapt_to_threads
from asgrad.problems.torch.state import is_state, write_state
from asgrad.problems.torch.targets import (
    has_uint8_image_targets,
    count_unscored,
    infer_decision_rule,
    infer_ignore_index,
)
from asgrad.problems.torch.vectorized import MEMORY_BUDGET, VectorizedProblem

_AUTO = "auto"
_MOST_ROWS = 500  # of a piece of an evaluation, unless asked for
_CACHED = 3 << 20  # bytes; beyond them a CPU fetches memory from the system every time
_TRIED_WORKERS = 32
_TRIED_ROWS = 8  # or as many as a batch has, of which a large model may take no more


class TorchProblem(VectorizedProblem):
    """Any `nn.Module` with a loss and data: f_i(x) = loss(module(X_i), y_i) over worker i's rows.

    x is the flat vector of the module's parameters that require a gradient, in the order of
    `module.parameters()`; a run starts at the module's own, and computes in their dtype. Frozen
    parameters stay what they are. Parts of the module that were given in evaluation mode stay in
    it, in stochastic gradients as in f.

    Evaluation. f is that of at most `evaluation_rows` training rows, drawn once with `seed`, as
    many of every worker as it has, up to the same number. A worker's are dealt out to pieces of
    nearly equal size, of at most `evaluation_batch` rows: rows k, k + p, k + 2p, ... to piece k of
    p; f_i is the mean of the pieces' losses, weighted by their rows. Where rows do not meet in the
    module this is the loss on all of them; with BatchNorm it is the loss with each piece normalised
    by itself, as a batch of a stochastic gradient is. Test rows are sampled and dealt out likewise.
    A stochastic gradient is never cut up, whatever `batch` is.

    Buffers are no part of x: gradients begin with those that the module was given with, and throw
    changes away. An evaluation keeps them from piece to piece, workers in their order; running
    statistics (BatchNorm's) become the mean of those of all pieces. Accuracy and test loss are
    those of module.eval() with these buffers, and `module_at` returns just that module.

    A gradient's rows, and what `augment` draws, follow from (seed, worker, draw) alone. So does
    what module, data set or loss draw from the global generators of torch, NumPy and Python, as
    Dropout and random transforms do: these are seeded for every gradient, and given back; where
    something draws from them, one thread at a time reads its batch and goes forward through the
    module. In f it draws the same at all models. On the CPU each thread computes with one torch
    thread, so that a job's bits do not depend on who computes it, nor on what the caller has set. A
    problem can be copied and pickled, if module, data set and functions can.

    Parameters
    ----------
    module : torch.nn.Module
        Copied; its parameters must all be float32 or all be float64. Inputs that are a tuple are
        its arguments, those of a dict its arguments by name. Images in bytes are given to it as
        they are, or as numbers in [0, 1] if it takes no bytes.
    loss : callable
        loss(outputs, targets) → scalar, a mean over the rows. A weighted mean is taken as it is,
        batch by batch, unless it is PyTorch's own with class weights. What it does with parameters
        is not seen.
    data : (inputs, targets), data set, or list of data sets
        Tensors or arrays with one row a sample, or tuples and dicts of them; a map-style data set;
        or an iterable one, of which `asgrad.problems.torch.iterable.IterableShards` says what is asked. A
        list has one for every worker, of any sizes. A function that returns a data set may stand
        for it: workers in other processes then open theirs, unless items are read once.
        Items are (input, target), (input, input, ..., target), or dicts with "labels" or the like;
        inputs alone are the targets, too. They are read once if they are the same every time, and
        fit into a quarter of the free memory; otherwise for every gradient.
    n_workers : int >= 1, optional
        By default as many as there are data sets or owners, or 10.
    split, alpha, equal, seed
        How the rows are dealt out, see `asgrad.problems.split`: a rule, or the owner of each row.
    batch : int >= 1, optional
        Rows of a stochastic gradient, drawn without replacement; by default all of the worker's.
    collate_fn : callable, optional
        collate_fn(items) → (inputs, targets) or a dict, as for a DataLoader: for items of
        different sizes, or of kinds that PyTorch does not stack. Test rows go through it, too.
    augment : callable, optional
        augment(inputs, rng) → inputs, or augment(inputs, targets, rng) → (inputs, targets), `rng` a
        NumPy generator; for stochastic gradients only.
    autocast : "bfloat16", optional
        What the module computes in, as far as `torch.autocast` lets it; parameters, gradients and
        steps stay in the parameters' own dtype.
    test : (inputs, targets) or data set, optional
        Rows on which accuracy and test loss are measured; without them the accuracy is that of the
        training rows. Loss and gradient are those of the training rows in any case.
    evaluation_rows : int >= 1, optional
        Training rows, and test rows, of an evaluation; None: all.
    evaluation_batch : int >= 1, optional
        Rows that go through the module at once in an evaluation; by default as many as need no more
        than about 3 MB (64 MB on a GPU), or as a stochastic gradient takes if those are more, and
        at most 500. As many models as fit into 64 MB are evaluated together.
    gradient_norm : bool
        Whether evaluations compute ∇f too, at two to three times the cost. Without it their ‖∇f‖ is
        NaN, a run has diverged by its loss, and `train` takes no `target`.
    device : str
        "cpu", "cuda", ...; "auto": in every process the GPU if it has one, else the CPU, as for the
        workers of a cluster whose driver has none.
    x0 : str, path, dict or array, optional
        Where a run starts, by default at the module's own parameters: a state_dict or its file
        (.pt, .safetensors), whose buffers are taken too; "zeros", "ones", "normal" (x_0 ~ N(0, I)
        under `seed`), a .npy file, or numbers of shape (dim,).

    Raises
    ------
    AsgradError
        If the module or the data are refused.
    """

    name: ClassVar[str] = "torch"

    def __init__(
        self,
        module: torch.nn.Module,
        loss: Callable[[Any, Any], torch.Tensor],
        data: Any,
        *,
        n_workers: int | None = None,
        split: Any = "shuffled",
        alpha: float | None = None,
        equal: bool = False,
        batch: int | None = None,
        collate_fn: Callable[[list], Any] | None = None,
        augment: Callable[..., Any] | None = None,
        autocast: Any = None,
        test: Any = None,
        evaluation_rows: int | None = 10_000,
        evaluation_batch: int | None = None,
        gradient_norm: bool = False,
        device: str = "cpu",
        x0: Any = None,
        seed: int = 0,
    ):
        data, test = resolve_factories(data), resolve_factories(test)
        if isinstance(data, tuple) and all(isinstance(one, TorchDataset) for one in data):
            data = list(data)
        check_not_list_pair("data", data)
        check_not_list_pair("test", test)
        state = x0 if is_state(x0) else None
        self._module = FlatModule(module, loss, state, autocast)
        warn_of_evaluation_mode(module)
        self.n_workers = count_workers(n_workers, data, split)
        for name, count, none in (
            ("batch", batch, "all rows"),
            ("evaluation_rows", evaluation_rows, "all rows"),
            ("evaluation_batch", evaluation_batch, "what fits"),
        ):
            if count is not None:
                check_integer("TorchProblem", name, count, minimum=1, none=none)
        self.batch = batch or 0
        self.evaluates_gradient = check_flag("TorchProblem", "gradient_norm", gradient_norm)
        check_callable("TorchProblem", "augment", augment)
        check_callable("TorchProblem", "collate_fn", collate_fn)
        self._augment, self._collate = augment, collate_fn
        self._augments_targets = takes_targets(augment)
        self.dim, self.shapes = self._module.dim, self._module.shapes
        self.dtype = str(self._module.dtype).removeprefix("torch.")
        self._computes_in = {self.dtype: ""}
        given = None if state is not None else make_x0("TorchProblem", x0, self.dim, seed)
        self._x0 = given  # None: the module's own, of which there is no second copy
        if is_iterable(data):
            training = self._streams(data, split, (alpha, equal), evaluation_rows, seed)
        else:
            training = self._dealt(data, split, (alpha, equal), evaluation_rows, seed)
        tested = None
        if test is not None:
            rows = read_first_items(test, evaluation_rows) if is_iterable(test) else test
            source = read_data(rows, "test", collate_fn, self._module.arg_names)
            check_test_data(source, training.source)
            if isinstance(data, tuple) and isinstance(test, tuple):
                check_columns("TorchProblem", get_column_names(data[0]), get_column_names(test[0]))
            tested = ShardedData(source, np.array([0, source.n_rows]), evaluation_rows, seed)
        self._evaluation = ModuleEvaluator(
            self._module, training, tested, evaluation_batch or _MOST_ROWS
        )
        self._wanted = device
        try:
            self._bring_to(_device(device))
        except (RuntimeError, AssertionError, TypeError) as error:  # no such device, or not here
            here = "'cpu' or 'cuda'" if torch.cuda.is_available() else "'cpu'"
            raise AsgradError(
                f"TorchProblem: the module cannot be brought to device {short_repr(device)}; here it "
                f"can be {here}: {describe_error(error)}"
            ) from error
        with reproducible_settings(self.device), seed_global_rngs(0):
            self._try_out(chooses_piece=evaluation_batch is None)
        self._module.clear_replicas()

    def _dealt(
        self, data: Any, split: Any, options: tuple[Any, Any], n_evaluated: int | None, seed: int
    ) -> ShardedData:
        """Read data and deal them out to the workers."""
        source, several = (
            read_data(data, "data", self._collate, self._module.arg_names),
            as_dataset_list(data),
        )
        if isinstance(data, tuple):
            check_order("TorchProblem", "split", data[0], split)
        if several:
            split = np.repeat(np.arange(len(several)), [len(one) for one in several])
        labels = get_split_labels(source, split)
        rows = Dataset(sparse.csr_matrix((len(labels), 1)), labels)
        alpha, equal = options
        shards = split_rows(rows, self.n_workers, split, alpha=alpha, equal=equal, seed=seed)
        warn_of_small_shards("TorchProblem", shards.sizes, self.batch)
        self.notes = tuple(shards.dropped_row_notes(len(labels)))
        return ShardedData(source.ordered(shards.order), shards.bounds, n_evaluated, seed)

    def _streams(
        self, data: Any, split: Any, options: tuple[Any, Any], n_evaluated: int | None, seed: int
    ) -> ShardedData:
        """Return the streams of iterable data sets."""
        if self.batch == 0:
            raise AsgradError(
                "TorchProblem: iterable data sets have no end that could be known; give a batch."
            )
        for name, said, none in zip(
            ("split", "alpha", "equal"), (split, *options), ("shuffled", None, False), strict=True
        ):
            if not (isinstance(said, type(none)) and said == none):
                raise AsgradError(
                    f"TorchProblem: {name} is for rows that can be dealt out, got {short_repr(said)} "
                    "with an iterable data set; leave it out, or give a list of data sets, one a "
                    "worker."
                )
        several = data if isinstance(data, list) else [data]
        return IterableShards(
            several, self.n_workers, self._collate, self._module.arg_names, n_evaluated, seed
        )

    def _bring_to(self, device: torch.device) -> None:
        """Bring module and rows to a device."""
        self.device = device
        self._module.move_to(device)
        self._training = self._evaluation.training.to_device(device)
        test = self._evaluation.test
        self._evaluation = replace(
            self._evaluation,
            module=self._module,
            training=self._training,
            test=test.to_device(device) if test else None,
        )

    def _try_out(self, chooses_piece: bool) -> None:
        """Find out on a few rows what the module and its loss are like; refuse what is unfit."""
        module, evaluation = self._module, self._evaluation
        flat = self._module.start.to(self.device)
        n_rows = min(_TRIED_ROWS, max(2, self._get_batch_size(0)), self._training.size(0))
        few = self._training.shard(0, n_rows)
        try:
            outputs = self._try_bytes(flat, few)
            if module.scales_uint8 and self._augment is not None:
                made = self._augmented(
                    Batch(*map_tensors(torch.clone, few)), np.random.default_rng(0)
                )
                self._augments_bytes = keeps_uint8_scale(few.inputs, made.inputs)
            module.writes = mutates_batch(module, flat, few) or module.differentiates
            before = get_global_rng_state(self.device)
            module.losses(flat, *few)
            self._go_through_others(flat, n_rows)
            evaluation.draws = get_global_rng_state(self.device) != before
            self._check_repetition(flat)
            stirred = perturb_zeros(flat)
            check_that_loss_sees_outputs(module, stirred, few)
            check_parameters_are_registered(module, stirred, few)
            self._backward_uses_global_rng = self._uses_global_rng and uses_checkpointing(module, flat, few)
            check_that_loss_is_a_mean(module, flat, few, n_rows)
            evaluation.updates_buffers, predicts = detect_training_effects(module, stirred, few.inputs)
            evaluation.differs_in_eval = predicts or evaluation.draws
            if evaluation.test is not None:
                check_test_loss(module, flat, few)
            on_cpu = self.device.type == "cpu"
            evaluation.use_channels_last = on_cpu and takes_channels_last(module, stirred, few.inputs)
            self._bytes_per_sample = measure_bytes_per_sample(module, flat, few, n_rows)
            if chooses_piece:
                least = max(self._get_batch_size(worker) for worker in range(self.n_workers))
                most = _CACHED if on_cpu else MEMORY_BUDGET
                evaluation.chunk_size = min(_MOST_ROWS, max(least, most // self._bytes_per_sample))
            smallest = int(np.argmin([len(rows) for rows in self._training.evaluated]))
            with torch.no_grad():
                module.losses(flat, *next(self._training.iter_chunks(smallest, evaluation.chunk_size)))
        except (AsgradError, AsgradWarning):
            raise
        except Exception as error:
            raise AsgradError(
                "TorchProblem: the gradient of loss(module(inputs), targets) fails on rows of the "
                f"data: {describe_error(error).rstrip('.')}{get_error_hint(error, few, module)}"
            ) from error
        known = self._training.source.probe_targets()
        with module.autocast_context():
            evaluation.classes = infer_decision_rule(outputs, few.targets, known, module.loss)
            evaluation.ignored = infer_ignore_index(outputs, few.targets, known, module.loss)
            if evaluation.ignored is None and evaluation.test is not None:
                tested = evaluation.test.source.probe_targets()
                evaluation.ignored = infer_ignore_index(outputs, few.targets, tested, module.loss)
        evaluation.n_unscored = count_unscored(module, flat, few, evaluation.ignored)
        is_large = flat.nbytes > MEMORY_BUDGET  # its numbers alone take more than lanes may together
        self._supports_vmap = not is_large and supports_vmap(module, flat, few)

    def _go_through_others(self, flat: torch.Tensor, n_rows: int) -> None:
        """Call the module on a few rows of other workers: it may draw for some data only."""
        n_shards = len(self._training.evaluated)
        for worker in np.unique(np.linspace(0, n_shards - 1, _TRIED_WORKERS, dtype=int))[1:]:
            with torch.no_grad(), suppress(Exception):  # what fails on some rows costs their jobs
                self._module.losses(flat, *self._training.shard(int(worker), n_rows))

    def _try_bytes(self, flat: torch.Tensor, few: Batch) -> Any:
        """Return the module's outputs; find out whether it takes images in bytes as they are, and
        needs numbers of 16 bits so, for frozen layers."""
        try:
            return check_outputs(self._module, flat, few)
        except RuntimeError:
            kinds = {part.dtype for part in get_tensors(few.inputs)}
            if not kinds & {torch.uint8, *HALF_DTYPES}:
                raise
        self._module.keeps_half_dtypes = torch.uint8 not in kinds
        if torch.uint8 in kinds:
            self._module.scales_uint8 = True
            self._module.scales_targets = has_uint8_image_targets(few, self._module.loss)
            what = "inputs and targets" if self._module.scales_targets else "inputs"
            self.notes = (*self.notes, f"the module takes no bytes: {what} are divided by 255")
        return check_outputs(self._module, flat, few)

    def _check_repetition(self, flat: torch.Tensor) -> None:
        """Compute a gradient twice; refuse what is another then, though generators are seeded."""
        start, before = as_array(flat), get_global_rng_state(self.device)
        self._uses_global_rng = self._backward_uses_global_rng = False
        first = self.gradient(start, 0)
        self._uses_global_rng = get_global_rng_state(self.device) != before or self._training.source.draws
        self._uses_global_rng |= self._evaluation.draws
        if self._uses_global_rng:
            first = self.gradient(start, 0)  # with seeded generators
        second = self.gradient(start, 0)
        if self.device.type == "cpu":
            same = np.array_equal(first.view(np.uint32), second.view(np.uint32))  # NaN as well
        else:  # where sums are not taken in one order, bits may differ for no other reason
            same = np.allclose(first, second, rtol=1e-2, atol=1e-4, equal_nan=True)
        if not same:
            raise AsgradError(
                "TorchProblem: module, loss, collate_fn or augment gives something else when it is "
                "computed again, and cannot be replayed: it remembers, or draws from a generator "
                "of its own. Draw from augment's rng, or from the global generators, which are "
                "seeded for every gradient."
            )

    def parts(self) -> dict[str, Any]:
        """Return what the numbers follow from; of functions their names, and options."""
        module, test = self._module, self._evaluation.test
        frozen = [*module.buffers.values(), *module.module.parameters()]
        return {
            "batch": self.batch,
            "autocast": module.autocast,
            "loss": _function_name(module.loss),
            "augment": _function_name(self._augment),
            "collate_fn": _function_name(self._collate),
            **_options_of("loss", module.loss),
            **_options_of("augment", self._augment),
            "module": np.frombuffer(strip_addresses(f"{module.module!r}").encode(), np.uint8),
            **_settings_of(module.module),
            "training": np.array([part.training for part in module.module.modules()]),
            "parameters": list(iter_arrays(frozen)),
            "split": np.asarray(self._training.bounds),
            "data": self._training.source.parts(),
            "test": None if test is None else test.source.parts(),
        }

    @property
    def measure(self) -> str:
        """The loss, see `Problem`; evaluations need not compute the gradient norm."""
        return "loss"

    @property
    def evaluation_cost(self) -> float:
        """By the rows that go through the module; a way forward is a third of a gradient."""
        both = self._evaluation.training, self._evaluation.test
        n_training, n_test = (sum(map(len, rows.evaluated)) if rows else 0 for rows in both)
        n_drawn = np.mean([self._get_batch_size(worker) for worker in range(self.n_workers)])
        return float((n_training * (3 if self.evaluates_gradient else 1) + n_test) / (3 * n_drawn))

    def undisturbed(self) -> AbstractContextManager[Any] | None:
        """Return what keeps workers from the global generators, if gradients draw from them."""
        return block_worker_rngs() if self._uses_global_rng else None

    @property
    def x0(self) -> np.ndarray:
        """Where a run starts: by default the parameters that the module had, in their dtype."""
        return as_array(self._module.start) if self._x0 is None else self._x0.copy()

    @property
    def label(self) -> str:
        """The problem in a few words."""
        kind = type(self._module.module).__name__
        return f"{kind} with {self.dim} parameters, {pluralize(self.n_workers, 'worker')}"

    def __getstate__(self) -> dict[str, Any]:
        """Return all that there is; with device "auto" on the CPU: there may be no other.

        With it the default dtype, which another process takes over: modules make tensors in it.
        """
        settings = {"_settings": (os.getpid(), torch.get_default_dtype())}
        if self._wanted == _AUTO and self.device.type != "cpu":
            moved = object.__new__(type(self))
            moved.__dict__.update(self.__dict__, _module=copy.deepcopy(self._module))
            moved._bring_to(torch.device("cpu"))
            return moved.__dict__ | settings
        return self.__dict__ | settings

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Take over what `__getstate__` returned."""
        self.__dict__.update(state)
        process, dtype = self.__dict__.pop("_settings")
        if process != os.getpid():
            torch.set_default_dtype(dtype)
        if self._wanted == _AUTO:
            self._bring_to(_device(_AUTO))

    def part_of(self, worker: int) -> Problem:
        """Return the problem with the rows of one worker alone, unless all share them."""
        if self.n_workers > 1 and self._training.is_shared:
            return self
        part = copy.copy(self)
        part._training = self._training.part_of(worker)
        part.serves_all = part._training is self._training
        part._evaluation = replace(self._evaluation, training=part._training, test=None)
        return part

    @property
    def is_split(self) -> bool:
        """Whether workers have different rows."""
        return not self._training.is_shared

    def for_threads(self, places: Sequence[np.ndarray], needed: NeededRange | None) -> Problem:
        """Return the problem whose modules have their parameters in these arrays themselves, and
        differentiate only the tensors that are needed; either as far as the module allows."""
        return adapt_to_threads(self, places, needed)

    def pack(self, dtype: Any) -> Packed:
        """Return no data; refuse a dtype in which the module cannot compute."""
        name = np.dtype(dtype).name
        if name not in self._computes_in:
            try:
                self.gradient(as_array(self._module.start).astype(name), 0)
                self._computes_in[name] = ""
            except Exception as error:
                self._computes_in[name] = describe_error(error)
        if self._computes_in[name]:
            raise AsgradError(
                f"TorchProblem: the module must compute in {name} if a run is to, got "
                f"{self._computes_in[name]}; leave dtype out, its own is {self.dtype}."
            )
        return super().pack(dtype)

    def sampled_loss(
        self, module: torch.nn.Module, worker: int, draw: int, rng: np.random.Generator
    ) -> torch.Tensor:
        """Return the loss of a module, such as `module_at` returns, on the rows of a gradient.

        For those who train the module themselves; parameters as of `gradient`.
        """
        with self._seeded(rng):
            return self._module.call_with_loss(module, *self._sample(worker, draw, rng))[0]

    def loss(self, x: np.ndarray) -> float:
        """Return f(x)."""
        with reproducible_settings(self.device):
            return float(self._evaluation.objective(self._flat(x))[0])

    def full_gradient(self, x: np.ndarray) -> np.ndarray:
        """Return ∇f(x), of shape (dim,)."""
        with reproducible_settings(self.device):
            flat = self._flat(x).requires_grad_()
            self._evaluation.objective(flat)
            return as_array(flat.grad)

    def hessian_product(self, x: np.ndarray, direction: np.ndarray, worker: int) -> np.ndarray:
        """Return ∇²f_worker(x) · direction, over the rows of an evaluation, of shape (dim,)."""
        with reproducible_settings(self.device):
            flat, along = self._flat(x).requires_grad_(), self._flat(direction)
            shard = min(worker, len(self._training.evaluated) - 1)
            total = torch.zeros_like(along)
            shares = self._evaluation.shares(self._training, shard)
            pieces = self._training.iter_chunks(shard, self._evaluation.chunk_size)
            for k, batch in enumerate(pieces):
                with self._evaluation.seeded(shard, k):
                    loss = self._module.losses(flat, *batch)[0] * shares[k]
                (slope,) = torch.autograd.grad(loss, flat, create_graph=True)
                total += torch.autograd.grad(slope @ along, flat)[0]
            return as_array(total)

    def local_gradient(self, x: np.ndarray, worker: int) -> np.ndarray:
        """Return ∇f_worker(x) over the worker's rows that are evaluated, of shape (dim,)."""
        check_integer("TorchProblem", "worker", worker, minimum=0, maximum=self.n_workers - 1)
        with reproducible_settings(self.device):
            flat = self._flat(x).requires_grad_()
            self._evaluation.objective(flat, min(worker, len(self._training.evaluated) - 1))
            return as_array(flat.grad)

    def test_loss(self, x: np.ndarray) -> float:
        """Return the loss at x on the test rows; NaN where there are none."""
        with reproducible_settings(self.device):
            return float(self._evaluation.measure(self._flat(x))[2])

    def accuracy(self, x: np.ndarray) -> float:
        """Return the share of right predictions, on the test rows if there are any.

        NaN unless targets are classes, or give every class its share of a row.
        """
        with reproducible_settings(self.device):
            return float(self._evaluation.measure(self._flat(x))[1])

    def module_at(self, x: np.ndarray) -> torch.nn.Module:
        """Return a copy of the module with the parameters x, in the modes that it was given in.

        Buffers that training changes, such as BatchNorm's running statistics, are those of an
        evaluation at x: after .eval() it predicts what the accuracy is the share of.
        """
        if np.shape(x) != (self.dim,):
            got = np.shape(x) or f"{short_repr(x)}; of a run give run.model"
            raise AsgradError(f"TorchProblem: a model must have shape ({self.dim},), got {got}.")
        with reproducible_settings(self.device):
            flat = self._flat(x)
            buffers = self._evaluation.objective(flat)[2] if self._evaluation.updates_buffers else None
            return self._module.with_parameters(flat, buffers)

    def predictions(self, x: np.ndarray) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the outputs for the test rows at x, and their targets, for measures of your own.

        Of the module in evaluation mode; without test rows, for the training rows of evaluations.
        Where batches are padded to different lengths, shorter ones are filled up: outputs with 0,
        targets with what the loss ignores, or -100 (real ones with NaN).
        """
        with reproducible_settings(self.device):
            return self._evaluation.predictions(self._flat(x))

    def save(self, x: np.ndarray, path: str | Path) -> None:
        """Write the state_dict of `module_at(x)`, to a .safetensors file or, as torch does, a .pt.

        `x0=path` starts a run there, and `module.load_state_dict` takes it without asgrad.
        """
        write_state(self.module_at(x), path)


def _function_name(function: Any) -> str:
    """Return a function's name with its module; what a loss that is a module says of itself."""
    if function is None or isinstance(function, torch.nn.Module):
        return strip_addresses(str(function))
    named = function if hasattr(function, "__qualname__") else type(function)
    return f"{named.__module__}.{named.__qualname__}"


def _options_of(owner: str, function: Any) -> dict[str, Any]:
    """Return the numbers and tensors that a function is set to."""
    return {
        f"{owner}.{name}": list(iter_arrays(value)) if isinstance(value, torch.Tensor) else value
        for name, value in constructor_arguments(function).items()
        if value is None or isinstance(value, Real | torch.Tensor)
    }


def _settings_of(module: torch.nn.Module) -> dict[str, Any]:
    """Return the numbers that layers were made with, by class and name; of PyTorch's own layers
    they stand in the module's text."""
    found: dict[str, list[float]] = {}
    for layer in module.modules():
        if type(layer).__module__.startswith("torch."):
            continue
        for name, value in constructor_arguments(layer).items():
            for one in value.values() if isinstance(value, dict) else (value,):  # by adapter
                if isinstance(one, Real):
                    found.setdefault(f"{type(layer).__name__}.{name}", []).append(float(one))
    return {name: each[0] if len(set(each)) == 1 else each for name, each in found.items()}


def _device(wanted: Any) -> torch.device:
    """Return the device of that name in this process."""
    if wanted == _AUTO:
        return torch.device("cuda" if torch.cuda.is_available() else "cpu")
    return torch.device(wanted)
