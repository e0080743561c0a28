"""The parts of a served run that need no Ray."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

import asgrad as ag
from asgrad.encoders.payload_encoder import PayloadEncoder, decode_payload
from asgrad.serving.downloads import Downloads
from asgrad.serving.goodput import split_time
from asgrad.serving.launcher import _assign_resources
from asgrad.serving.messages import Assignment, describe_mismatch
from asgrad.serving.replica import Replica
from asgrad.trace import JobStatus


def test_overlap_adds_the_progress_made_in_transit():
    model = torch.nn.Conv2d(2, 2, 2, bias=False).to(memory_format=torch.channels_last)
    replica = Replica(model)
    replica.mark_sent()
    progress = torch.arange(16.0).reshape(2, 2, 2, 2)
    model.weight.data += progress
    replica.load(Assignment(np.full(16, 100, "float32"), [], {}, 1), "", keep_progress=True)
    torch.testing.assert_close(model.weight.data, 100 + progress)
    delta = np.zeros(16, "float32")
    replica.add_pseudo_gradient(delta)
    np.testing.assert_allclose(delta, -np.arange(16), atol=1e-4)


def test_idle_bfloat16_worker_does_not_undo_small_updates():
    replica = Replica(torch.nn.Linear(1, 1).bfloat16())
    replica.load(Assignment(np.full(2, 1.001, "float32"), [], {}, 1), "")
    delta = np.zeros(2, "float32")
    replica.add_pseudo_gradient(delta)
    assert not delta.any()


def test_other_frozen_weights_are_another_architecture():
    models = [torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)]
    for model in models:
        model.weight.requires_grad_(False)
    assert "frozen parameters" in describe_mismatch(*(Replica(m).describe() for m in models))
    models[1].weight.copy_(models[0].weight)
    assert not describe_mismatch(*(Replica(m).describe() for m in models))


@pytest.mark.parametrize("part", ["int8", "bf16", "top-k:share=0.5,feedback=true"])
def test_error_feedback_loses_nothing_over_time(part):
    encoder = ag.recipes.parse_recipe("test", f"pure+{part}").fitted(50, (), 1).encoder
    sender, delta = PayloadEncoder(encoder, 50, "float32", 0, 0), np.linspace(-1, 2, 50, dtype="f")
    payloads = [sender.encode(lambda out: np.add(out, delta, out), draw) for draw in range(200)]
    mean = np.mean([decode_payload(encoder, p, 50, "float32") for p in payloads], axis=0)
    np.testing.assert_allclose(mean[:, 0], delta, atol=0.01 if "top" in part else 1e-4)
    assert sender.encode(lambda out: out.fill(np.nan), 200) is None
    assert not decode_payload(encoder, sender.encode(lambda out: None, 201), 50, "float32").any()


def test_workers_far_behind_get_the_whole_model():
    downloads, x = Downloads(SimpleNamespace(share=np.copy)), np.zeros(10, "float32")
    for step in range(1, 7):
        downloads.record_step(np.full(12, step, np.uint8), step, x.nbytes)
    model, differences, n_bytes = downloads.select(3, 6, x)
    assert (model, [payload[0] for payload in differences], n_bytes) == (None, [4, 5, 6], 36)
    assert downloads.select(6, 6, x) == (None, [], 0)
    assert downloads.select(2, 6, x)[1:] == downloads.select(-1, 6, x)[1:] == ([], 40)


def test_time_split_of_a_trace_worked_out_by_hand():
    nan = np.nan
    jobs = SimpleNamespace(
        worker=np.array([0, 1, 0]),
        assign_time=np.array([0.0, 0, 8]),
        start_time=np.array([1.0, 1, 9]),
        finish_time=np.array([5.0, nan, nan]),
        arrival_time=np.array([7.0, 4, nan]),
        fate=np.array([JobStatus.APPLIED, JobStatus.LOST, JobStatus.IN_FLIGHT]),
    )
    absences = SimpleNamespace(begin_time=np.array([4.0]), end_time=np.array([nan]))
    header = SimpleNamespace(end_time=10.0)
    trace = SimpleNamespace(jobs=jobs, absences=absences, header=header, n_workers=2)
    rest = {"discarded": 4, "unfinished": 2}
    assert split_time(trace) == {"training": 4, "download": 1, "upload": 2, "waiting": 1, **rest}
    halved = {"training": 6, "download": 0.5, "upload": 1, "waiting": 0.5, **rest}
    assert split_time(trace, overlapped_seconds=2) == halved


def test_copies_take_the_visible_gpus_in_turn(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,5")
    assert [_assign_resources(rank, 3, 2)["CUDA_VISIBLE_DEVICES"] for rank in range(3)] == [*"252"]


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda out: ag.serve(out, "sync"), "pass --workers"),
        (lambda out: ag.serve(out, "d-psgd"), "gossip method"),
        (lambda out: ag.serve(out, stepsize=0), "stepsize"),
        (lambda out: ag.serve(out, resume=True), "is not a run of asgrad serve"),
        (lambda out: ag.launch("missing.py", out=out), "must be a Python file"),
        (lambda out: ag.launch(__file__, out=out, step=3), "steps"),
        (lambda out: ag.join("model"), "torch.nn.Module"),
        (lambda out: ag.join(torch.nn.ReLU()), "requires_grad"),
        (lambda out: ag.join(torch.nn.LazyLinear(2)), "not initialized"),
        (lambda out: ag.join(torch.nn.Linear(1, 1), "sgd"), "torch.optim.Optimizer"),
        (lambda out: ag.join(torch.nn.Linear(1, 1)).step(), "inside"),
    ],
)
def test_bad_arguments_leave_nothing_behind(call, message, tmp_path, error_line):
    assert message in error_line(lambda: call(tmp_path / "run"))
    assert not list(tmp_path.iterdir())


def test_serve_keeps_out_of_a_folder_with_other_files(tmp_path, error_line):
    (tmp_path / "model.safetensors").write_text("mine")
    assert "is not empty" in error_line(lambda: ag.serve(tmp_path))


def test_parameter_that_is_unfrozen_later_is_an_error(error_line):
    model = torch.nn.Linear(1, 1)
    model.bias.requires_grad_(False)
    replica = Replica(model)
    model.bias.requires_grad_(True)
    assert "'bias' became trainable" in error_line(lambda: replica.add_pseudo_gradient(np.zeros(1)))
