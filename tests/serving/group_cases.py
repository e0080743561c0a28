"""Cases that both processes of one worker run in turn. Rank 0 hosts the server in a thread."""

import logging
import sys
import time
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import asgrad as ag
from asgrad.serving.worker.job_exchange import JobExchange
from asgrad.serving.worker.worker import Worker
from serving import in_process
from serving.conftest import submit

HALVING = {"recipe": "pure+local-steps:n=2", "stepsize": 0.5}


def make_line(dtype=torch.float32, group=None):
    """Return a DDP model with the weight 0, whose gradient is the mean of all ranks' inputs."""
    net = torch.nn.Linear(1, 1, bias=False, dtype=dtype)
    torch.nn.init.zeros_(net.weight)
    return net, DistributedDataParallel(net, process_group=group)


def take_step(model, optimizer, value=1.0, n_samples=1):
    optimizer.zero_grad()
    model(torch.full((n_samples, 1), value)).mean().backward()
    optimizer.step()


def case_outer_step_and_samples(rank, serve):
    result, (net, model) = serve(steps=2, **HALVING), make_line()
    optimizer, weights = torch.optim.SGD(net.parameters(), 1.0), []
    with ag.join(model, optimizer) as worker:
        while not worker.done:
            take_step(model, optimizer, 1.0 + 2 * rank, n_samples=3 + rank)
            weights.append(net.weight.item())
    assert weights == [-2, -2, -4, -4]
    if rank == 0:
        run = result()
        assert (run.workers[0].steps, run.workers[0].samples) == (4, 28)
        assert list(run.state_dict()) == ["weight"]


class Halving(ag.Learner):
    def compute(self, job):
        y = job.train(job.y, job.early)
        y = job.train((y + job.x) / 2, job.work - job.early)
        job.send(job.x - y)
        job.y = y / 2


def case_every_rank_gets_the_model_of_a_learner(rank, serve):
    """The gradient is 2. The answer −2 arrives after the third step, at y = −4."""
    result, (net, model) = serve(recipe=Halving(n=2, overlap=1), stepsize=0.5, steps=2), make_line()
    optimizer, weights = torch.optim.SGD(net.parameters(), 1.0), []
    with ag.join(model, optimizer) as worker:
        while not worker.done:
            take_step(model, optimizer, 1.0 + 2 * rank)
            weights.append(net.weight.item())
    assert weights[:4] == [-2, -2, -3, -2.5]
    assert weights[-1] == -3.5
    result()


def case_every_rank_merges_a_fragment(rank, serve):
    """Each step moves both weights by −2. The server's first one moves by half of −4."""
    recipe = "streaming-diloco:local_steps=4,outer_momentum=0"
    result = serve(recipe=recipe, stepsize=0.5, steps=2)
    net = torch.nn.Linear(2, 1, bias=False)
    torch.nn.init.zeros_(net.weight)
    model, optimizer = DistributedDataParallel(net), torch.optim.SGD(net.parameters(), 1.0)
    weights = []
    with ag.join(model, optimizer) as worker:
        while not worker.done:
            optimizer.zero_grad()
            model(torch.full((1, 2), 1.0 + 2 * rank)).backward()
            optimizer.step()
            weights.append(net.weight[0].tolist())
    assert weights[:3] == [[-2, -2], [-4, -4], [-4, -6]]
    assert weights[-1] == [-2, -4]
    result()


def case_master_weights(rank, serve):
    result, (net, model) = serve(steps=2, **HALVING), make_line(torch.bfloat16)
    net.weight.detach().fill_(1)
    master = net.weight.detach().float().requires_grad_()
    optimizer = torch.optim.SGD([master], 2.0**-12)
    optimizer.register_step_post_hook(lambda *_: net.weight.detach().copy_(master.detach()))
    with ag.join(model, optimizer, samples_per_step=5) as worker:
        while not worker.done:
            master.grad = torch.ones(1, 1)
            optimizer.step()
    assert (master.item(), net.weight.item()) == (1 - 2.0**-11, 1)
    assert rank or result().workers[0].samples == 4 * 2 * 5


def case_ranks_share_the_gradient_correction(rank, serve):
    # Compression makes h depart from zero even for a single worker.
    result = serve(recipe=None, own_data=True, samples=400, decay=1.0)
    net = torch.nn.Linear(4, 1)
    model = DistributedDataParallel(net, gradient_as_bucket_view=True)
    optimizer = torch.optim.Adam(net.parameters(), 0.01)
    largest = 0.0
    with ag.join(model, optimizer) as worker:
        while not worker.done:
            optimizer.zero_grad()
            model(torch.arange(4.0)[None] + rank).mean().backward()
            time.sleep(0.002)
            optimizer.step()
            torch.testing.assert_close(net.weight.grad, torch.arange(4.0)[None] + 0.5)
            corrections = worker._state.correction.tensors
            largest = max([largest, *(h.abs().max().item() for h in corrections)])
            own = torch.cat([t.detach().flatten() for t in (*net.parameters(), *corrections)])
            both = [torch.empty_like(own) for _ in range(2)]
            dist.all_gather(both, own)
            assert torch.equal(*both)
    assert largest > 0
    assert rank or result().workers[0].own_data_rule == "correction"


def case_rejected_update_clears_every_optimizer(rank, serve):
    result, (net, model) = serve(steps=1, **HALVING), make_line()
    optimizer = torch.optim.SGD(net.parameters(), 1.0, momentum=0.5)
    with ag.join(model, optimizer) as worker:
        for value in (1.0, float("nan") if rank else 1.0, 1.0, 1.0):
            take_step(model, optimizer, value)
    assert worker.done
    assert net.weight.item() == -(1 + 1.5) / 2
    result()


def case_waiting_for_a_server_outlasts_the_group_timeout(rank, serve):
    group = dist.new_group()
    result, model = serve(steps=1, **HALVING), make_line(group=group)[1]
    dist.distributed_c10d._set_pg_timeout(timedelta(seconds=0.2), group)
    connect = JobExchange.connect
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(JobExchange, "connect", lambda self: (time.sleep(1), connect(self)))
        with ag.join(model) as worker:
            worker.step()
            worker.step()
    assert worker.done
    result()


def case_error_on_rank_0_reaches_the_others(rank, serve):
    with pytest.raises(ag.AsgradError, match="address must name the server's cluster"):
        ag.join(make_line()[1], address="local").__enter__()


def case_uneven_ends(rank, serve):
    result = serve(**HALVING)
    text = "rank 1 left the block when rank 0 took a step"
    with pytest.raises(ag.AsgradError, match=text), ag.join(make_line()[1]) as worker:  # noqa: PT012
        for _ in range(3 - rank):
            worker.step()
    finish_run(rank, result)


def case_error_on_rank_1_frees_rank_0(rank, serve):
    result = serve(**HALVING)
    expected = (KeyError, "data") if rank else (ag.AsgradError, "another process of this worker")
    with pytest.raises(expected[0], match=expected[1]), ag.join(make_line()[1]) as worker:  # noqa: PT012
        if rank:
            raise KeyError("data")
        worker.step()
    finish_run(rank, result)


def finish_run(rank, result):
    """End a run whose only worker has failed."""
    with ag.join(make_line()[1]) as worker:
        worker.wait()
    result()


def case_samplers(rank, serve):
    result, orders = serve(steps=2, **HALVING), []
    for _ in range(2):  # two workers with the same script
        local, shared = DistributedSampler(range(40)), DistributedSampler(range(40), 4, rank)
        loaders = [DataLoader(range(40), None, sampler=sampler) for sampler in (local, shared)]
        started, expected = iter(loaders[0]), list(loaders[1])
        with ag.join(make_line()[0], process_group=dist.group.WORLD) as worker:
            orders.append(list(started))
            assert list(loaders[1]) == expected
            worker.step()
            worker.step()
        dist.all_gather_object(parts := [None, None], orders[-1])
        assert sorted(parts[0] + parts[1]) == list(range(40))
    assert orders[0] != orders[1]
    result()


def case_equal_batches_warn(rank, serve):
    result, (net, model), records = serve(steps=2, **HALVING), make_line(), []
    logging.getLogger("asgrad").addFilter(lambda record: records.append(record.getMessage()))
    optimizer = torch.optim.SGD(net.parameters(), 1.0)
    with ag.join(model, optimizer) as worker:
        while not worker.done:
            take_step(model, optimizer)
    assert sum("began with the same batch" in text for text in records) == (rank == 0)
    result()


def case_ignored_parameter_and_bad_group(rank, serve):
    net = torch.nn.Linear(1, 1)
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(net, ["bias"])
    with pytest.raises(ag.AsgradError, match="DDP ignores 'bias'"):
        ag.join(DistributedDataParallel(net))
    with pytest.raises(TypeError, match="process_group must be"):
        ag.join(net, process_group=2)
    assert type(ag.join(torch.nn.Linear(1, 1))) is Worker  # without DDP, each joins on its own


def case_module_inside_the_wrapper(rank, serve):
    result, (net, model) = serve(steps=1, **HALVING), make_line()
    optimizer = torch.optim.SGD(net.parameters(), 1.0)
    with ag.join(net, optimizer) as worker:
        while not worker.done:
            take_step(model, optimizer, 1.0 + 2 * rank)
    assert net.weight.item() == -2
    assert rank or result().workers[0].samples == 4


def case_resized_and_integer_buffers_reach_every_rank(rank, serve):
    for steps in (1, 2):
        result = serve(steps=steps, resume=steps == 2, **HALVING)
        net = torch.nn.Linear(1, 1, bias=False)
        net.register_buffer("seen", torch.zeros(0, dtype=torch.long))
        model = DistributedDataParallel(net)
        optimizer = torch.optim.SGD(net.parameters(), 1.0)
        with ag.join(model, optimizer) as worker:
            assert net.seen.tolist() == list(range(2 * steps - 2))
            while not worker.done:
                net.seen = torch.arange(len(net.seen) + 1)
                take_step(model, optimizer)
                net.weight.data.fill_(7)
        assert (net.weight.item(), len(net.seen)) == (7, 2 * steps)
        assert rank or result().state_dict()["weight"].item() == 7


def case_wrapping_after_join_raises(rank, serve):
    result, net = serve(**HALVING), torch.nn.Linear(1, 1, bias=False)
    with ExitStack() as stack:
        if rank == 0:  # only this process can reach the server
            stack.enter_context(pytest.raises(ag.AsgradError, match="in DDP before join"))
            stack.enter_context(ag.join(net))
        DistributedDataParallel(net)(torch.ones(1))
    finish_run(rank, result)


def main(folder, rank):
    dist.init_process_group("gloo", f"file://{folder / 'store'}", rank=rank, world_size=2)
    threads = SimpleNamespace(submit=submit)
    for name, case in [item for item in globals().items() if item[0].startswith("case_")]:
        with pytest.MonkeyPatch.context() as patch:

            def serve(patch=patch, name=name, **settings):
                if rank:
                    return lambda: None
                return in_process.start(patch, threads, folder / name, **settings)

            case(rank, serve)
        dist.barrier()
        print(name, flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
