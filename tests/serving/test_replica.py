"""A worker's copy of the model: loading, pseudo-gradients and architecture checks."""

import numpy as np
import pytest
import torch

from asgrad.encoders import Int2Z
from asgrad.kernels.checksum import compute_checksum
from asgrad.serving.messages import Assignment, describe_mismatch
from asgrad.serving.payload_encoder import PayloadEncoder
from asgrad.serving.worker.replica import Replica

pytestmark = pytest.mark.slow


def test_overlap_adds_the_progress_made_in_transit():
    model = torch.nn.Conv2d(2, 2, 2, bias=False).to(memory_format=torch.channels_last)
    replica = Replica(model)
    replica.add_pseudo_gradient(np.zeros(16, "float32"), remember=True)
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


def test_parameter_that_is_unfrozen_later_is_an_error(error_line):
    model = torch.nn.Linear(1, 1)
    model.bias.requires_grad_(False)
    replica = Replica(model)
    model.bias.requires_grad_(True)
    assert "'bias' became trainable" in error_line(lambda: replica.add_pseudo_gradient(np.zeros(1)))


def test_checksum_error_names_other_dtypes():
    model = torch.nn.Linear(2, 2)
    model.weight.requires_grad_(False)
    expected = Replica(model).describe()
    text = describe_mismatch(expected, Replica(model.bfloat16()).describe())
    assert text == "the frozen parameters must be in float32, got bfloat16"


def test_replaced_parameter_is_followed_unless_resized(error_line):
    model, delta = torch.nn.Linear(1, 1, bias=False), np.zeros(1, "float32")
    replica = Replica(model)
    replica.load(Assignment(np.ones(1, "float32"), [], {}, 1), "")
    model.load_state_dict({"weight": torch.full((1, 1), 4.0)}, assign=True)
    replica.add_pseudo_gradient(delta)
    assert delta.tolist() == [-3]
    model.weight = torch.nn.Parameter(torch.ones(2, 1))
    assert "'weight' was removed or resized" in error_line(
        lambda: replica.add_pseudo_gradient(delta)
    )


def test_fsdp_is_rejected(error_line):
    from torch.distributed.fsdp import FullyShardedDataParallel

    wrapper = object.__new__(FullyShardedDataParallel)  # its constructor needs a GPU
    torch.nn.Module.__init__(wrapper)
    wrapper._fsdp_wrapped_module = torch.nn.Linear(2, 2)
    assert "is sharded" in error_line(lambda: Replica(torch.nn.Sequential(wrapper)))


def test_blended_buffers_keep_their_change_since_the_upload():
    model = torch.nn.BatchNorm1d(2)
    replica = Replica(model)
    replica.named.blends = True
    model.running_mean += 1
    model.running_var.copy_(torch.tensor([8.0, 8.0]))
    replica.named.read_changed()
    replica.add_pseudo_gradient(np.zeros(4, "float32"), remember=True)
    model.running_mean += 10
    model.running_var.copy_(torch.tensor([1.0, 9.0]))
    means = {"running_mean": np.full(2, 3, "float32"), "running_var": np.full(2, 4, "float32")}
    replica.load(Assignment(np.zeros(4, "float32"), [], means, 1), "", keep_progress=True)
    assert model.running_mean.tolist() == [12, 12]
    assert model.running_var.tolist() == [4, 7]  # the first would have become negative


def test_large_tensors_are_moved_in_chunks(monkeypatch):
    monkeypatch.setattr("asgrad.serving.worker.tensors.CHUNK", 4)
    model = torch.nn.Linear(3, 5)
    replica = Replica(model)
    replica.load(Assignment(np.arange(20, dtype="float32"), [], {}, 1), "")
    assert model.weight.flatten().tolist() == list(range(15))
    assert not replica.has_changed()
    model.weight.data[4, 2] -= 2
    delta = np.zeros(20, "float32")
    replica.add_pseudo_gradient(delta, factor=0.5)
    assert replica.has_changed()
    assert delta.tolist() == [0] * 14 + [1] + [0] * 5


@pytest.mark.parametrize("remember", [True, False])
@pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_every_path_exchanges_the_same_values(remember, layout, dtype):
    """Small integers are exact in bfloat16, and int2z is exact for these four values."""
    model = torch.nn.Conv2d(2, 2, 2, bias=False).to(dtype, memory_format=layout)
    start = np.resize(np.float32([-0.0, 1, 2, 3]), 16)
    change = torch.tensor([0.0, 4, -6, 10]).repeat(4).reshape(2, 2, 2, 2)
    replica = Replica(model)
    replica.load(Assignment(start, [], {}, 0), "")
    model.weight.data -= change
    encoder = PayloadEncoder(Int2Z(), 16, "float32", 0, 0)
    payload, checksum = replica.encode_update(encoder, 0, 0.5, remember)
    assert checksum == compute_checksum(start)
    version = model.weight._version
    model.weight.data -= 2 * change
    replica.load(Assignment(None, [payload, payload], {}, 2), "int2z", keep_progress=True)
    expected = torch.from_numpy(start) + (-1 if remember else 1) * change.ravel()
    expected[::4] = -0.0
    assert model.weight.detach().float().numpy().tobytes() == expected.numpy().tobytes()
    assert model.weight._version > version
