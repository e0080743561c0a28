"""What `test_idioms.py` cannot show: stored runs, failures, wrappers and the server's own model."""

import copy
import time
from dataclasses import replace

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.serving.server.run_folder import verify_served_run
from asgrad.serving.server.session import ServedSession
from asgrad.serving.worker.module_names import ModuleNames
from asgrad.serving.worker.optimizer_tensors import OverwriteCheck, reset_state
from asgrad.serving.worker.replica import Replica
from asgrad.trace.format_versions import CHECKPOINT_FORMAT
from asgrad.training import checkpoint

pytestmark = pytest.mark.slow

EVERY_STEP = "pure+local-steps:n=1"


def make_line():
    """Return a model whose weight starts at 0, and a step that adds 1 to it."""
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)

    def step():
        model.weight.grad = -torch.ones(1, 1)
        optimizer.step()

    return model, optimizer, step


def train_and_fill(value):
    """Train until the end, and overwrite the weight. Return the weight at entry."""
    model, optimizer, step = make_line()
    with ag.join(model, optimizer) as worker:
        at_entry = model.weight.item()
        while not worker.done:
            step()
        if value is not None:
            model.weight.data.fill_(value)
    return at_entry


def test_final_changes_are_verified_and_last_until_the_next_step(serve, error_line):
    result = serve(EVERY_STEP, steps=2)
    train_and_fill(9)
    run = result()
    assert (run.state_dict()["weight"].item(), run.result.model.item()) == (9, 2)
    assert verify_served_run(run.folder)[-1] == 2
    save_file({"weight": torch.full((1, 1), 2.0)}, run.folder / "model.safetensors")
    assert "differs from final_changes" in error_line(lambda: verify_served_run(run.folder))

    assert serve(EVERY_STEP, steps=0, resume=True)().state_dict()["weight"].item() == 9
    result = serve(EVERY_STEP, steps=3, resume=True)
    assert train_and_fill(None) == 2
    assert result().state_dict()["weight"].item() == 3
    assert not (run.folder / "final_changes.safetensors").exists()
    assert verify_served_run(run.folder)[-1] == 3


def test_nonfinite_final_changes_are_not_saved(serve):
    with pytest.warns(AsgradWarning, match="NaN or infinity in 'weight'"):  # noqa: PT031
        result = serve(EVERY_STEP, steps=2)
        train_and_fill(torch.nan)
        assert result().state_dict()["weight"].item() == 2


def test_waiting_worker_gets_the_last_projection(serve):
    result = serve("pure+local-steps:n=5", stepsize=0.5)
    model, optimizer, step = make_line()
    with ag.join(model, optimizer) as worker:
        for _ in range(3):
            step()
            model.weight.data.clamp_(max=2.5)
        worker.wait()
    run = result()
    assert run.result.model.item() == 1.25
    assert model.weight.item() == run.state_dict()["weight"].item() == 2.5


def test_export_after_the_run_warns_and_keeps_both_models(serve, caplog):
    result = serve(EVERY_STEP, steps=2)
    model, optimizer, step = make_line()
    with ag.join(model, optimizer) as worker:
        while not worker.done:
            step()
        model.weight = nn.Parameter(model.weight.detach().repeat(2, 1))
    assert model.weight.tolist() == [[2], [2]]
    assert result().state_dict()["weight"].item() == 2
    (line,) = caplog.messages
    assert "run folder lacks all changes" in line


def test_leaving_worker_is_told_that_its_last_change_is_replaced(serve, threads, caplog):
    def train_other():
        model, optimizer, step = make_line()
        with ag.join(model, optimizer, reseed=False):
            for _ in range(6):
                step()

    result = serve(EVERY_STEP)
    model, optimizer, step = make_line()
    with ag.join(model, optimizer, reseed=False):
        step()
        threads.submit(train_other).result(60)
        model.weight.data.fill_(0.5)
    result()
    assert model.weight.item() == 7 - 0.5
    assert sum("is newer and replaces it" in line for line in caplog.messages) == 1


@pytest.mark.parametrize("is_new", [True, False])
def test_resumed_run_keeps_its_weights_for_a_single_worker(serve, monkeypatch, is_new):
    """Release 0.2 weighted an update below 1 if its batches had shrunk."""

    def train():
        model, optimizer, step = make_line()
        with ag.join(model, optimizer) as worker:
            while not worker.done:
                worker.add_samples(100 - 10 * worker.server_step)
                step()
        return model.weight.item()

    with monkeypatch.context() as patch:
        if not is_new:
            patch.setattr("asgrad.serving.server.settings.TimedRounds", type("Other", (), {}))
        result = serve("rounds:weights=share,steps=2", steps=5, decay=0.0)
        train()
        result()
    result = serve(None, steps=8, resume=True)
    weight = train()
    run = result()
    assert (weight == run.workers[0].steps) == is_new
    assert run.trace.recipe.method == ag.methods.TimedRounds(weights="share", steps=2)
    assert verify_served_run(run.folder)[-1] == 8


@pytest.mark.parametrize("reads_done", [False, True])
def test_updates_contain_a_mask_that_follows_the_step(serve, reads_done):
    result = serve(None)
    model = nn.Linear(8, 1, bias=False)
    mask = torch.arange(8) % 2
    model.weight.data *= mask
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    with ag.join(model, optimizer) as worker:
        while worker.server_step < 5 and not (reads_done and worker.done):
            forward = model.forward if reads_done else model  # only a call runs the hooks
            forward(torch.ones(1, 8)).sum().backward()
            time.sleep(0.002)
            optimizer.step()
            model.weight.data *= mask
    assert (result().result.model != 0).tolist() == mask.bool().tolist()


def test_resumed_run_gives_a_new_worker_its_integer_and_resized_buffers(serve):
    for steps, initial_size in ((2, 0), (3, 0), (4, 7)):
        result = serve(EVERY_STEP, steps=steps, resume=steps > 2)
        model, optimizer, step = make_line()
        model.register_buffer("seen", torch.zeros(initial_size, dtype=torch.long))
        with ag.join(model, optimizer) as worker:
            assert model.seen.tolist() == list(range(worker.server_step))
            while not worker.done:
                size = len(model.seen) + 1
                model.seen.resize_(size).copy_(torch.arange(size))
                step()
        assert result().state_dict()["seen"].tolist() == list(range(steps))


def test_three_workers_leave_the_constant_part_of_a_buffer_exact(serve, threads):
    constants = torch.rand(100, generator=torch.Generator().manual_seed(0))

    def train(value):
        model, optimizer, step = make_line()
        model.register_buffer("values", torch.cat([torch.zeros(1), constants]))
        model.register_buffer("choice", torch.tensor(0))
        with ag.join(model, optimizer, reseed=False) as worker:
            while not worker.done:
                model.values[0] = value
                model.choice.fill_(value)
                step()
        return value * worker.is_leader, model.choice.item()

    result = serve(workers=3, steps=1)
    futures = [threads.submit(train, value) for value in (1, 2, 6)]
    saved = result().state_dict()
    leaders, choices = zip(*(future.result(60) for future in futures), strict=True)
    assert saved["values"].tolist() == [3, *constants.tolist()]
    assert {*choices, saved["choice"].item()} == {sum(leaders)}


def test_ema_recovers_from_nan_in_the_first_step(serve, caplog):
    result = serve("pure+local-steps:n=2", steps=1)
    net, optimizer, step = make_line()
    model = nn.ModuleDict({"net": net, "ema": copy.deepcopy(net).requires_grad_(False)})
    with ag.join(model, optimizer) as worker:
        net.weight.grad = torch.full((1, 1), torch.nan)
        optimizer.step()
        while not worker.done:
            model.ema.weight.lerp_(net.weight.detach(), 0.5)
            step()
    assert result().state_dict()["ema.weight"].item() == 0.5
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("name", ["Adam", "NAdam", "RMSprop", "Adagrad", "Adamax", "Rprop", "ASGD"])
def test_reset_optimizer_steps_like_a_new_one(name):
    used, new = (torch.ones(2, requires_grad=True) for _ in range(2))
    optimizers = [getattr(torch.optim, name)([x], lr=0.1) for x in (used, new)]
    used.grad = torch.full((2,), torch.nan)
    optimizers[0].step()
    tensors = list(optimizers[0].state[used].values())
    reset_state(optimizers[0])
    used.data.fill_(1)
    for x, optimizer in zip((used, new), optimizers, strict=True):
        x.grad = torch.tensor([1.0, -2.0])
        optimizer.step()
    assert torch.equal(used, new)
    is_in_place = list(map(id, tensors)) == list(map(id, optimizers[0].state[used].values()))
    assert is_in_place == (name not in ("Rprop", "ASGD"))


class Compiled(nn.Module):
    """Has the structure of what `torch.compile` returns, which takes seconds to import."""

    def __init__(self, module):
        super().__init__()
        self._orig_mod = module


def make_wrapped():
    inner = nn.DataParallel(Compiled(nn.BatchNorm1d(1)))
    body = nn.ModuleDict({"norm": inner, "module": nn.Linear(1, 1, bias=False)})
    return Compiled(nn.DataParallel(body))


def count_batches(model):
    with ag.join(model) as worker:
        while not worker.done:
            next(b for n, b in model.named_buffers() if n.endswith("tracked")).add_(1)
            worker.step()


def test_saved_names_have_no_wrappers(serve):
    result = serve(EVERY_STEP, steps=2)
    count_batches(make_wrapped())
    plain = nn.ModuleDict({"norm": nn.BatchNorm1d(1), "module": nn.Linear(1, 1, bias=False)})
    plain.load_state_dict(load_file(result().folder / "model.safetensors"))
    assert plain.norm.num_batches_tracked == 2


def test_state_dict_and_evaluate_fit_the_wrapped_model(serve):
    keys = []
    result = serve(EVERY_STEP, steps=2, evaluate=lambda _, arrays: keys.append({*arrays}) or 0.0)
    count_batches(make_wrapped())
    state = result().state_dict()
    assert state.keys() == keys[-1] == make_wrapped()._orig_mod.state_dict().keys()
    assert state["module.norm.module._orig_mod.num_batches_tracked"] == 2


def make_partly_frozen(wrap):
    frozen = nn.Linear(1, 1, bias=False).requires_grad_(False)
    nn.init.ones_(frozen.weight)
    return nn.Sequential(frozen, wrap(make_line()[0]))


@pytest.mark.parametrize("wrap", [Compiled, nn.DataParallel])
@pytest.mark.parametrize("is_complete", [False, True])
def test_file_fits_a_wrapped_model_or_warns(serve, wrap, is_complete):
    result = serve(EVERY_STEP, steps=2)
    model = make_partly_frozen(wrap)
    frozen, trained = model.parameters()
    with ag.join(model) as worker:
        while not worker.done:
            frozen.data += is_complete  # a frozen parameter that changes is saved
            trained.data += 1
            worker.step()
    run = result()
    saved = load_file(run.folder / "model.safetensors")
    line = f"ag.serving.load_weights(model, {str(run.folder)!r})"
    assert any(line in text for text in run.warnings) == is_complete
    for rewrap in [nn.Identity()] if is_complete else [nn.Identity(), wrap]:
        fresh = make_partly_frozen(rewrap)
        fresh.load_state_dict(saved, strict=is_complete)
        assert [*fresh.parameters()][1].item() == 2
    for rewrap in (nn.Identity(), Compiled, nn.DataParallel):
        fresh = rewrap(make_partly_frozen(rewrap))
        ag.serving.load_weights(fresh, run.folder)
        assert [p.item() for p in fresh.parameters()] == [3 if is_complete else 1, 2]
    assert not model.load_state_dict(run.state_dict(), strict=False).unexpected_keys
    assert verify_served_run(run.folder)
    with pytest.raises(ag.AsgradError, match="the model has no tensor"):
        ag.serving.load_weights(nn.Linear(1, 1), run.folder)


def test_run_with_the_names_of_wrappers_gives_its_model(serve, monkeypatch):
    def keep_wrappers(patch):  # as release 0.2 named them
        patch.setattr(ModuleNames, "get_name", lambda self, path: f"module.{path}")

    with monkeypatch.context() as patch:
        keep_wrappers(patch)
        result = serve(EVERY_STEP, steps=1)
        count_batches(make_wrapped())
    ag.serving.load_weights(model := make_wrapped(), result().folder)
    assert [*model.buffers()][-1] == 1
    result = serve(EVERY_STEP, steps=3, resume=True)
    with pytest.raises(ag.AsgradError, match=r"has no .*'module\.norm.* start a new run from its"):
        count_batches(make_wrapped())
    keep_wrappers(monkeypatch)
    count_batches(make_wrapped())
    assert result().state_dict()["module.norm.module._orig_mod.num_batches_tracked"] == 3


def test_no_copy_both_leaves_the_device_and_converts(monkeypatch):
    """On MPS, such a copy is wrong for a chunk with an offset."""
    monkeypatch.setattr("asgrad.serving.worker.tensors.CHUNK", 4)
    model = nn.Embedding.from_pretrained(torch.ones(4, 4).bfloat16(), freeze=False)
    address = model.weight.untyped_storage().data_ptr()
    copy_ = torch.Tensor.copy_

    def copy_like_mps(target, source):
        is_faulty = source.untyped_storage().data_ptr() == address and source.storage_offset()
        return (
            target.zero_() if is_faulty and source.dtype != target.dtype else copy_(target, source)
        )

    monkeypatch.setattr(torch.Tensor, "copy_", copy_like_mps)
    monkeypatch.setattr(torch.Tensor, "cpu", torch.Tensor.clone)
    replica = Replica(model)
    assert (replica.make_initial_model().x == 1).all()
    delta = np.zeros(16, "float32")
    replica.add_pseudo_gradient(delta, remember=True)
    assert not delta.any()


@pytest.mark.parametrize(
    ("size", "events", "is_reported"),
    [
        (100, "load step step", True),
        (5, "load step step", False),
        (100, "load clamp step step", False),
        (100, "load step load step", True),
        (100, "idle load step load step load step load step", False),
    ],
)
def test_master_weights_are_suspected_only_without_another_cause(caplog, size, events, is_reported):
    """Every load sets the weights to 1, and every step or clamp returns them to 0."""
    check = OverwriteCheck()
    parameters = {"x": torch.zeros(size)}
    for event in events.split():
        if event in ("load", "idle"):
            is_checked = check.start(parameters)
            parameters["x"].fill_(event == "load")
            if is_checked:
                check.record(parameters)
        else:
            parameters["x"].zero_()
            (check.end_iteration if event == "clamp" else check.record)(parameters)
    assert ("master weights" in caplog.text) == is_reported


@pytest.mark.parametrize("is_old", [False, True])
def test_buffers_are_checkpointed_as_arrays_and_old_lists_resume(serve, monkeypatch, is_old):
    get_state = ServedSession.state
    lists = {"buffers": {"bank": [2.0] * 50_000}}
    for steps in (2, 5):
        with monkeypatch.context() as patch:
            if is_old and steps == 2:
                patch.setattr(ServedSession, "state", lambda session: get_state(session) | lists)
                patch.setattr(ServedSession, "state_arrays", lambda session: {})
                patch.setattr(
                    checkpoint, "CHECKPOINT_FORMAT", replace(CHECKPOINT_FORMAT, version=7)
                )
            result = serve(EVERY_STEP, steps=steps, resume=steps > 2)
            model, optimizer, step = make_line()
            model.register_buffer("bank", torch.zeros(50_000))
            with ag.join(model, optimizer) as worker:
                while not worker.done:
                    model.bank += 1
                    step()
            run = result()
    assert run.state_dict()["bank"].unique().tolist() == [5]
    assert max(run.folder.glob("checkpoints/*/checkpoint.json")).stat().st_size < 50_000
