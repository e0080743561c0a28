"""The hand-written models and gradients of the own-loop benchmark."""

import importlib
from pathlib import Path

import numpy as np
import pytest
import torch

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", ["mlp", "transformer"])
def test_gradient_matches_autograd(name, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    gradients = importlib.import_module("bench.own_loop.gradients")
    workloads = importlib.import_module("bench.own_loop.workloads")
    torch.manual_seed(0)
    if name == "mlp":
        model = workloads.Fashion.make_model(None)
        batch = [torch.rand(5, 784), torch.randint(10, (5,))]
        loss = torch.nn.functional.cross_entropy(model(batch[0]), batch[1])
    else:
        model = workloads._Transformer(32)
        batch = [torch.randint(128, (3, 33))]
        loss = workloads.Text._loss(model, *batch)
    parameters = [parameter.detach().numpy() for parameter in model.parameters()]
    out = [np.full_like(parameter, np.nan) for parameter in parameters]
    getattr(gradients, f"differentiate_{name}")(parameters, [part.numpy() for part in batch], out)
    for actual, expected in zip(out, torch.autograd.grad(loss, model.parameters()), strict=True):
        np.testing.assert_allclose(actual, expected, atol=1e-6)


@pytest.mark.slow
def test_fine_tuning_task_matches_transformers(tmp_path, monkeypatch):
    from transformers import BertConfig, BertModel, BertTokenizer

    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    intents = importlib.import_module("bench.own_loop.workloads").Intents
    monkeypatch.setattr(intents, "_MODEL", str(tmp_path))
    monkeypatch.setattr(intents, "folder", tmp_path, raising=False)
    (tmp_path / "vocab.txt").write_text("[PAD]\n[UNK]\n[CLS]\n[SEP]\n[MASK]\na\nb\nc\n")
    (tmp_path / "train.csv").write_text("text,category\na,z\n")
    (tmp_path / "test.csv").write_text("text,category\nc,y\na c a,x\nc a,z\n")
    torch.manual_seed(0)
    sizes = {"vocab_size": 8, "hidden_size": 24, "num_hidden_layers": 2, "intermediate_size": 8}
    encoder = BertModel(BertConfig(initializer_range=0.5, **sizes)).eval()
    encoder.save_pretrained(tmp_path)
    task = intents()
    model = task.make_model()
    tokenizer = BertTokenizer.from_pretrained(tmp_path)
    batch = tokenizer(["c", "a c a", "c a"], padding=True, return_tensors="pt")
    logits = model.classifier(encoder(**batch).pooler_output)
    expected = torch.nn.functional.cross_entropy(logits, torch.tensor([1, 0, 2]))
    assert task.test_loss(model) == pytest.approx(expected.item(), rel=1e-4)


@pytest.mark.long
@pytest.mark.parametrize("name", ["bytes", "fashion"])
def test_compiled_steps_match_pytorch(name, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    compiled = importlib.import_module("bench.own_loop.compiled")
    torch.manual_seed(0)
    model = importlib.import_module("bench.own_loop.workloads").WORKLOADS[name].make_model(None)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    parameters = [parameter.detach().numpy() for parameter in model.parameters()]
    x = parameters[0].flatten()
    moments = np.zeros((2, x.size), np.float32)
    for step in (1, 2, 3):
        inputs = torch.rand(5, 784) if name == "fashion" else torch.randint(64, (5, 6))
        labels = torch.randint(10, (5,))
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), labels).backward()
        expected = [parameter.grad.numpy() for parameter in model.parameters()]
        out = [np.full_like(parameter, np.nan) for parameter in parameters]
        compiled.differentiate(name, parameters, [inputs.numpy(), labels.numpy()], out)
        for pair in zip(out, expected, strict=True):
            np.testing.assert_allclose(*pair, atol=1e-5)
        compiled.step_adamw(x, expected[0].ravel(), *moments, step, 0.01)
        optimizer.step()
        np.testing.assert_allclose(x, parameters[0].ravel(), atol=1e-6)
