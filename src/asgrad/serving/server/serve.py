"""`serve`, which runs the server that users' training loops join."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

from asgrad._base.name_hints import explains_arguments
from asgrad.errors import AsgradError
from asgrad.methods.recipes import AnyRecipe
from asgrad.problems.remote_model import Evaluate
from asgrad.serving.server.results import ServedRun
from asgrad.serving.server.server import Resume, UnsavedOptions, open_server
from asgrad.training.evaluation_callback import OnEvaluation
from asgrad.training.result import warn_of_interruption
from asgrad.training.workers.ray.connection import connect, import_ray, require_token


@explains_arguments
def serve(
    out: str | Path | None = None,
    recipe: AnyRecipe | None = None,
    stepsize: float | None = None,
    *,
    address: str | None = None,
    name: str | None = None,
    workers: int | None = None,
    steps: int | None = None,
    until_time: float | None = None,
    samples: int | None = None,
    decay: float | None = None,
    own_data: bool | None = None,
    many_workers: bool | None = None,
    overlap: bool | None = None,
    keep_payloads: float | None = None,
    worker_timeout: float | None = None,
    checkpoint_seconds: float | None = None,
    evaluate: Evaluate | None = None,
    evaluate_every: float = 10.0,
    on_evaluation: OnEvaluation | None = None,
    resume: Resume = False,
    idle_timeout: float | None = None,
    quiet: bool = False,
) -> ServedRun:
    """Run the server for training loops that call `join`, on an existing Ray cluster.

    Workers may join, leave and die at any time. The first one supplies the initial model. Without a
    limit, the run ends when the loop of the last present worker ends. Ctrl-C and SIGTERM save the
    run, and no further signal interrupts that; SIGTERM then ends the program. After either, or a
    crash of the server, the workers wait for it to be resumed.

    Parameters
    ----------
    out : path, optional
        The run folder. Default: runs/serve, runs/serve-2, ...
    recipe : Recipe, method or str, optional
        Applied to the workers' pseudo-gradients. Default: short overlapped rounds with two bits per
        parameter both ways,
        "rounds:max_delay=1000,weights=share,steps=2,overlap=true+int2z+download:format=int2z". With
        a method other than `rounds` or `local-sgd`, `+local-steps:n=...` sets the steps per update.
        A new run replaces `int2` with `int2z`, which keeps unchanged values exact.
        The DiLoCo family and a `Learner` leave the inner optimizer, rate and schedule to the loop;
        the server prints those that the recipe assumes.
    stepsize : float > 0, optional
        The outer learning rate. With 1 and no server optimizer, a step averages the workers'
        models. Default: 1 for `rounds` with the weights "share" or "workers", otherwise 0.7.
    address : str, optional
        The Ray cluster. Default: the variable RAY_ADDRESS, or else "auto", the node on this
        machine.
    name : str, optional
        The name under which workers find this server. Default: the variable ASGRAD_NAME, or
        "asgrad".
    workers : int >= 1, optional
        The expected number of workers, for defaults that depend on it. Methods such as `sync` that
        need every worker require it, and further workers then wait until one leaves.
    steps : int >= 0, optional
        Stop after this many server steps.
    until_time : float > 0, optional
        Stop after this many seconds, counted from the first job. The time that a resumed run waits
        for its first worker does not count.
    samples : int >= 1, optional
        Stop once the workers together have trained on this many samples.
    decay : float in [0, 1], optional
        The final fraction of a run with a limit over which updates fade linearly to zero, unless
        the loop's own learning rate is lower already. Default: 0.3 for `rounds` with the weights
        "share" or "workers", no schedule and no `Learner`, otherwise 0.
    own_data : bool, optional
        Whether to make each worker's influence independent of its speed. Workers then add a
        correction to their gradients, which takes one more copy of the trainable parameters. With
        a `recipe`, or if a worker's gradients cannot be corrected, updates are weighted by their
        workers' step times instead. Default: the default recipe starts to correct once the updates
        show that the workers' data differ.
    many_workers : bool, optional
        For over eight workers with fast steps: overlapped rounds of 28 steps, with an outer
        momentum that rises to at most 0.9 and falls to 0 at the end of the budget. It requires a
        limit or the `total_steps` of `join`, and cannot be combined with `recipe`, `own_data`,
        ``overlap=False`` or a `stepsize` other than 1. A resumed run keeps this option.
    overlap : bool, optional
        Let workers keep training while their update and the next model are in transit. This takes
        one more copy of the trainable parameters on each worker. The default recipe overlaps unless
        this is False.
    keep_payloads : float >= 0, default 2e9
        Bytes of compressed updates to keep for `asgrad verify`. Beyond that all are deleted.
    worker_timeout : float > 0, default 20.0
        Seconds without a heartbeat after which a worker counts as dead and can be replaced. It
        doubles for a worker each time, up to 64-fold.
    checkpoint_seconds : float > 0, optional
        Seconds between checkpoints. A killed server loses the steps since the last one. Default:
        one second per million parameters, and at least 10.
    evaluate : callable, optional
        evaluate(step, arrays) receives the trainable parameters and buffers as NumPy arrays by
        name. It returns the loss, or a dict with the keys "loss", "accuracy" or "test_loss".
    evaluate_every : float > 0, default 10.0
        Seconds between calls of `evaluate`, which runs in a background thread.
    on_evaluation : callable, optional
        As in `train`; it can stop the run.
    resume : bool or "auto", default False
        Continue the run in `out` from its newest checkpoint. Its settings are the defaults. "auto"
        starts the run if `out` has none yet, and returns a finished run unless the limits have
        changed. It also leaves the final model on the cluster until the next server takes `name`,
        so that workers that come after the end get it and leave at once.
    idle_timeout : float > 0, optional
        Save the run and stop with the status "no workers" after this many seconds without a
        connected worker. The run can be resumed. Default: keep waiting.
    quiet : bool, default False
        Do not print membership changes and progress to stderr.

    Returns
    -------
    ServedRun

    Raises
    ------
    AsgradError
        If an argument is invalid, there is no cluster, `out` holds another run, or `idle_timeout`
        passes before the first worker of a new run. If the cluster requires no token, unless
        RAY_AUTH_MODE is "disabled". At the first update, if a run with `many_workers` has no
        budget.

    Notes
    -----
    The first worker to join, also after a resume, sets `total_steps`. A single worker takes exactly
    that many steps, plus one for each update that a method such as `rennala` still needs for its
    last batch. Several workers can exceed `total_steps` by one round and its exchange, and even a
    single worker can exceed `samples` by that much. If `steps` is the only limit and no `recipe` is
    given, the server warns that it counts server steps.

    Methods that need every worker, such as `sync` and `ace`, have `workers` slots, and wait until
    an empty slot is filled again. `sync` and DiLoCo continue with the present workers if they have
    `min_workers`, or with ``own_data=False`` once all have joined. The updates of workers that
    finish alone are scaled down only under `rounds` with the weights "share" or "workers". `rounds`
    also works in `simulate`, `compare` and `advise`.

    With a `Learner`, such as that of `streaming-diloco`, each loop trains the worker's own model,
    and the run's result is the server's. It needs `workers`, and the method `rounds`, `local-sgd`,
    `buffered`, `pure` or `sync`. Its messages are never scaled, so it takes no `decay`, and no
    `overlap` but its own. A worker that reconnects, also to a resumed server, continues from the
    server's model, without the learner's state. A DDP job and the trainers' callbacks work as
    usual. These rules apply to your own learner, and the server first tries it on a small model:

    - It has no `sent` state, and does not call `job.gradient`.
    - With an overlap, `compute` begins with ``job.train(job.y, n)``, for n >= `job.early`.
    - With `rounds`, one `job.train` takes all later steps, from a model that does not depend on
      `job.work`.
    - `compute` is called again after each `job.train` of a job, whose result takes one more copy
      of the parameters. If the budget or the loop ends during a job, the remaining calls return
      their model unchanged.
    - To resume the run, pass the recipe again. Commands such as `verify` need ``--with FILE.py``.

    Compression uses error feedback in both directions, so its errors do not accumulate. A value
    that no worker changed stays exact under `int2z`. `int8` and `bf16` can turn −0 into 0, and
    `sign`, `quantize` and `power-sgd` do not preserve unchanged values.

    The correction of `own_data` works with closures, `GradScaler`, master weights, nested
    optimizers and DDP. After the optimizer's step, `.grad` is restored up to rounding. A value that
    no worker ever changes stays unchanged, and a tensor for which some worker never has a gradient
    is not corrected. While a worker whose data differ is absent, the others pull the model toward
    the point where it left, and that pull weakens as the run grows. The correction restarts from
    zero after a resume or a replacement. Until it has grown again, updates are weighted, and during
    an absence they are also multiplied by the square of its fraction of all steps. If updates are
    weighted instead, no weight exceeds 1. The summary names the rule that was used.

    Job times include the work that is queued on a GPU. `asgrad verify` needs the stored updates,
    and also checks that each worker read exactly the model that the replay computes. `advise` and
    `compare` need only the trace.
    """
    overrides = {
        "stepsize": stepsize, "workers": workers, "steps": steps, "until_time": until_time,
        "overlap": overlap, "keep_payloads": keep_payloads, "worker_timeout": worker_timeout,
        "checkpoint_seconds": checkpoint_seconds, "samples": samples, "decay": decay,
        "own_data": own_data, "many_workers": many_workers,
    }  # fmt: skip
    options = UnsavedOptions(evaluate, evaluate_every, on_evaluation, quiet, idle_timeout)
    address = address or os.environ.get("RAY_ADDRESS") or "auto"
    if address == "local":
        raise AsgradError("serve: address must name a running cluster; on one machine use launch.")
    with open_server(out, recipe, overrides, resume, options) as server:
        ray = import_ray()
        with closing(connect(ray, address, 0, ships_code=False)):
            require_token(ray, "serve")
            run = server.run(ray, name)
    warn_of_interruption("serve", run.status, run.trace)
    return run
