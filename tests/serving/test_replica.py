"""A worker's copy of the model: loading, pseudo-gradients and architecture checks."""

import numpy as np
import torch

from asgrad.serving.messages import Assignment, describe_mismatch
from asgrad.serving.replica import Replica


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


def test_parameter_that_is_unfrozen_later_is_an_error(error_line):
    model = torch.nn.Linear(1, 1)
    model.bias.requires_grad_(False)
    replica = Replica(model)
    model.bias.requires_grad_(True)
    assert "'bias' became trainable" in error_line(lambda: replica.add_pseudo_gradient(np.zeros(1)))
