"""`join`, which connects the user's own training loop to a server."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from asgrad._base.name_hints import explains_arguments
from asgrad.errors import ArgumentTypeError, check_flag, check_integer, check_positive, short_repr
from asgrad.serving import messages
from asgrad.serving.running_marker import mark_running
from asgrad.serving.worker.standalone import StandaloneWorker, is_standalone
from asgrad.serving.worker.state import JoinOptions
from asgrad.serving.worker.worker import Worker

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup
    from torch.nn import Module
    from torch.optim import Optimizer


@explains_arguments
def join(
    model: Module,
    optimizer: Optimizer | Sequence[Optimizer] | None = None,
    *,
    address: str | None = None,
    name: str | None = None,
    timeout: float = 600.0,
    samples_per_step: int | None = None,
    reseed: bool = True,
    total_steps: int | None = None,
    process_group: ProcessGroup | None = None,
) -> Worker:
    """Make a PyTorch training loop one of several workers that train one model together.

    Use the result as a context manager around the loop. Entering it loads the server's model, or
    supplies it if this is the first worker. From then on, `optimizer.step()` periodically sends the
    change in the trainable parameters to the server and loads the new shared model. The optimizer's
    state stays on the worker. If the server dies, the worker waits for it to be resumed.

    With the environment variable ASGRAD_STANDALONE=1, the loop trains without a server, for
    debugging. ASGRAD_STANDALONE=steps=N also limits it to N steps.

    Examples
    --------
    This loop fits the line y = 2x. As the script fit.py, it runs on two workers with ``asgrad
    launch --workers 2 fit.py``.

    >>> import torch
    >>> import asgrad as ag
    >>> model = torch.nn.Linear(1, 1)
    >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    >>> with ag.join(model, optimizer, total_steps=1000) as worker:  # doctest: +SKIP
    ...     while not worker.done:
    ...         inputs = torch.randn(32, 1)
    ...         optimizer.zero_grad()
    ...         torch.nn.functional.mse_loss(model(inputs), 2 * inputs).backward()
    ...         optimizer.step()
    >>> print(f"{model.weight.item():.1f}")  # doctest: +SKIP
    2.0

    Parameters
    ----------
    model : torch.nn.Module
        The model, on any device. Frozen parameters must be equal on all workers when they join, and
        are sent only if they change.
    optimizer : torch.optim.Optimizer or list of them, optional
        The loop's optimizers. Their parameters are shared even if they are not in `model`. Without
        an optimizer, call `Worker.step` after each update of the model.
    address : str, optional
        The Ray cluster: HOST:PORT on one of its nodes, or ray://HOST:PORT elsewhere. Default: the
        variable RAY_ADDRESS, which `asgrad launch` sets, or else the Ray node on this machine.
    name : str, optional
        The server's name, if the cluster has several. Default: the variable ASGRAD_NAME, or
        "asgrad".
    timeout : float > 0, default 600.0
        Seconds to wait for a server that is not running. A loop that takes no step for this long
        is removed from the run, and joins again when it continues.
    samples_per_step : int >= 0, optional
        Samples in one optimizer step of this process. By default, the first dimension of the
        model's first input is summed over the forward passes in training mode. With 0, use
        `Worker.add_samples`.
    reseed : bool, default True
        Give the global generators of PyTorch, NumPy and Python, and shuffling data loaders, seeds
        that differ between workers, and divide a stream that several workers read. Otherwise copies
        of a seeded script would all draw the same batches. `random_split` is not affected.
    total_steps : int >= 1, optional
        End the run once all workers together have taken this many optimizer steps, unless a limit
        of the server comes first. The first worker's value counts.
    process_group : torch.distributed.ProcessGroup, optional
        The processes that form this worker, which must average their gradients and all call `join`.
        Default: the group of the `DistributedDataParallel` module that `model` is, contains or is
        wrapped in, and otherwise this process alone.

    Returns
    -------
    Worker

    Raises
    ------
    AsgradError
        If there is no server, the model differs from the run's, or three updates in a row contain
        NaN or infinity.

    Notes
    -----
    One step is counted per iteration of the loop:

    - With one optimizer, compiled or not, the step is `optimizer.step()`. With several, it is the
      step of the optimizer that runs last.
    - If the optimizer is replaced, or wraps another as SAM does, any optimizer that holds the
      model's parameters counts. An inner optimizer on the same parameters, as in Reptile, is
      ignored from the second iteration on.
    - With CUDA graphs or updates written by hand, the step is `Worker.step`, or else a change in
      the parameters between two reads of `Worker.done`.

    The server's model is loaded inside the optimizer's step, so a projection or mask after the step
    also applies to every loaded model. The worker sends its update only at the next `Worker.done`,
    `Worker.step` or forward pass, so the update includes the projection. Without overlap, the
    following update includes it. Changes that no step has reported are sent when the block ends.

    Samples are also counted in a compiled model. A worker that counts none is assumed to have the
    other workers' batch size.

    Tensors other than the model's trainable parameters follow these rules:

    - To keep a parameter outside the model local, such as a learned loss scale, give it a separate
      optimizer and do not pass that optimizer.
    - A checksum verifies that frozen parameters are equal. It skips the originals of PEFT's
      `modules_to_save`, because their trained copies replace them. Frozen parameters that change
      later, such as an EMA, are averaged without compression, saved, and sent to late workers.
    - Float buffers are averaged. The run keeps the leader's integer, boolean and resized buffers,
      which other workers load when they join and at the end.
    - To keep a buffer local, such as MoCo's queue, register it with `persistent=False`. Sparse and
      complex buffers and a module's extra state stay local with a warning.
    - Master weights receive the server's model if they are in the optimizer's parameter groups,
      state or attributes. If weights kept elsewhere visibly undo a loaded model, `join` raises an
      error, or warns if the model is float32.
    - Other weights in an optimizer stay local, such as those of Lookahead and of schedule-free
      optimizers. With the latter, the workers' models differ after `optimizer.eval()`, and unequal
      speeds can look like different data. Pass ``own_data=False`` to the server in that case.

    `reseed` has these effects:

    - PyTorch's global generator is reseeded on entry, and NumPy's and Python's after the first
      step. A seeded split inside the block is therefore equal on all workers with `random_split`,
      and with NumPy or Python before the first step, but not with `torch.randperm`.
    - Data loaders that shuffle draw a new order, even if they already have a generator or an
      iterator. Other generators, such as `np.random.default_rng(0)`, are not reseeded.
    - Under Accelerate with several processes, a loader's generator is reseeded in place, so do not
      use it for a later split.
    - If two workers have the same batch in their second step, both warn. If that batch came from a
      `DataLoader` over an `IterableDataset`, each of n workers then takes every n-th batch.

    `torch.save` and `copy.deepcopy` of the model, the optimizer and a followed scheduler contain
    nothing of asgrad. The model itself has hooks inside the block, so apply `torch.jit.script` to a
    deep copy there. The script keeps its signal handlers. Without a handler, SIGTERM kills the
    worker, and `launch` restarts it.

    With ASGRAD_STANDALONE, `join` and the trainers' callbacks do not need Ray. Nothing is reseeded,
    faded or undone, logged values are discarded, and there is no run folder. The worker is the
    leader and has the index 0. Its budget is `total_steps` or the trainer's length, limited to N
    steps. If none of these is given, the length passed to `Worker.follow` counts as optimizer
    steps. Without any budget, only `Worker.wait` sets `Worker.done`. `launch` ignores the variable.
    """
    from asgrad.serving.worker.group_worker import GroupWorker
    from asgrad.serving.worker.process_group import choose_process_group

    given = optimizer if isinstance(optimizer, list | tuple) else [optimizer]
    optimizers = [] if optimizer is None else [_unwrap(item) for item in given]
    if samples_per_step is not None:
        check_integer("join", "samples_per_step", samples_per_step, minimum=0)
    if total_steps is not None:
        check_integer("join", "total_steps", total_steps, minimum=1)
    check_flag("join", "reseed", reseed)
    name = messages.resolve_server_name(name)
    timeout = check_positive("join", "timeout", timeout)
    options = JoinOptions(address, name, timeout, samples_per_step, reseed, total_steps)
    mark_running()
    group = choose_process_group(model, process_group)
    if is_standalone():
        return StandaloneWorker(model, optimizers, options, 1 if group is None else group.size())
    if group is not None:
        return GroupWorker(model, optimizers, options, group)
    return Worker(model, optimizers, options)


def _unwrap(optimizer: Optimizer) -> Optimizer:
    """Return the optimizer inside the wrappers of Accelerate and Lightning; raise if it is none."""
    while hasattr(optimizer, "optimizer"):
        optimizer = optimizer.optimizer
    if not hasattr(optimizer, "register_step_post_hook"):
        raise ArgumentTypeError(
            "join: optimizer must be a torch.optim.Optimizer or a list of them, got "
            f"{short_repr(optimizer)}."
        )
    return optimizer
