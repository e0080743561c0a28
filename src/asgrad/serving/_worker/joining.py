"""`join`, which connects the user's own training loop to a server."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from asgrad._utils.name_hints import explains_arguments
from asgrad.errors import ArgumentTypeError, check_flag, check_integer, check_positive, short_repr
from asgrad.serving import messages
from asgrad.serving._server.script_copies import mark_running
from asgrad.serving._worker.standalone import StandaloneWorker, is_standalone
from asgrad.serving._worker.state import JoinOptions
from asgrad.serving._worker.worker import Worker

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

    Examples
    --------
    >>> with ag.join(model, optimizer) as worker:  # doctest: +SKIP
    ...     for inputs, targets in loader:
    ...         optimizer.zero_grad()
    ...         loss_fn(model(inputs), targets).backward()
    ...         optimizer.step()
    ...         if worker.done:
    ...             break
    """
    from asgrad.serving._worker.group_worker import GroupWorker
    from asgrad.serving._worker.process_group import choose_process_group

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
