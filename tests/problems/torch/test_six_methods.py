"""The DiLoCo family and its baselines by name, on a Hugging Face model."""

import numpy as np
import pytest

import asgrad as ag

torch = pytest.importorskip("torch")
from asgrad.problems.torch import TokenWindows, TorchProblem  # noqa: E402

pytestmark = pytest.mark.slow


def build(module, lr):
    return torch.optim.AdamW(module.parameters(), lr, betas=(0.9, 0.95))


@pytest.mark.parametrize("torch_steps", [False, True])
def test_ddp_equals_a_loop_that_clips_the_mean_gradient(torch_steps):
    """Each worker has one sample, so all of its minibatches are equal."""
    inputs, targets = torch.tensor([[1.0, 2.0], [3.0, -1.0]]), torch.tensor([[4.0], [-2.0]])
    module, loss = torch.nn.Linear(2, 1).double(), torch.nn.functional.mse_loss
    inputs, targets = inputs.double(), targets.double()
    options = {"n_workers": 2, "batch": 1, "split": "contiguous", "torch_steps": torch_steps}
    problem = TorchProblem(module, loss, (inputs, targets), **options)

    def build_sgd(module, lr):
        return torch.optim.SGD(module.parameters(), lr, momentum=0.5)

    recipe = "ddp:accumulate=3/1", ag.Clients(optimizer=build_sgd, clip=5.0)
    trace = ag.simulate(recipe, "fixed", n_workers=2, steps=8)
    actual = ag.replay(trace, problem, 0.05).models[:, 0]

    optimizer, rows, norms = build_sgd(module, 0.05), [0, 0, 0, 1], []
    for _ in range(8):
        optimizer.zero_grad()
        loss(module(inputs[rows]), targets[rows]).backward()
        norms.append(torch.nn.utils.clip_grad_norm_(module.parameters(), 5.0))
        optimizer.step()
    assert min(norms) < 5 < max(norms)
    expected = torch.nn.utils.parameters_to_vector(module.parameters()).detach()
    np.testing.assert_allclose(actual, expected, rtol=1e-9)


@pytest.mark.long
def test_six_names_are_ranked_by_perplexity():
    transformers = pytest.importorskip("transformers")
    sizes = {"vocab_size": 16, "n_positions": 8, "n_embd": 16, "n_layer": 2, "n_head": 2}
    sizes |= {"resid_pdrop": 0, "embd_pdrop": 0, "attn_pdrop": 0}
    config = transformers.GPT2Config(**sizes, bos_token_id=None, eos_token_id=None)
    tokens = np.arange(2000) % 16
    problem = TorchProblem(
        transformers.GPT2LMHeadModel(config), lambda outputs, labels: outputs.loss,
        TokenWindows(tokens[:1800], 8), test=TokenWindows(tokens[1800:], 8), n_workers=2, batch=4,
        evaluation_rows=16,
    )  # fmt: skip
    names = ["alone", "ddp", "diloco", "streaming-diloco", "async-diloco", "decoupled"]
    inner = ag.Clients(optimizer=build, schedule="cosine:warm_up=2", clip=1.0)
    result = ag.compare(
        problem, "fixed:1,2+links:latency=0.5", names, clients=inner, metric="perplexity",
        until_time=30, tuning_runs=10, seeds=3, evaluations=2,
    )  # fmt: skip
    assert sorted(line.method for line in result.lines) == sorted(names)
    assert all(line.perplexity < 12 for line in result.lines)  # 16 is that of guessing
