"""State outside the model's trainable parameters: master weights, extra parameters and EMAs."""

import copy

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch.optim import SGD

import asgrad as ag
from asgrad.serving.server.run_folder import verify_served_run

pytestmark = pytest.mark.slow

WAIT = 60


class MasterSGD(torch.optim.Optimizer):
    """SGD with float32 master weights in `where`: its state, an attribute, or a hidden place."""

    def __init__(self, parameters, where):
        super().__init__(parameters, {})
        (self.x,) = self.param_groups[0]["params"]
        master = self.x.detach().float()
        self.get_master = lambda: master
        if where == "state":
            self.state[self.x]["master"] = master
        elif where == "attribute":
            self.masters = [[master]]

    def step(self):
        self.x.data.copy_(self.get_master().sub_(self.x.grad))


def train_with_masters(where, start, gradient):
    model = torch.nn.ParameterDict({"x": torch.full((8,), start, dtype=torch.bfloat16)})
    master = model.x.detach().float()
    optimizer = SGD([master], 1.0) if where == "groups" else MasterSGD(model.parameters(), where)
    with ag.join(model, optimizer, reseed=False) as worker:
        while not worker.done:
            master.grad = torch.full((8,), gradient)
            model.x.grad = master.grad.bfloat16()
            optimizer.step()
            if where == "groups":
                model.x.data.copy_(master)
    return model.x


@pytest.mark.parametrize("where", ["state", "attribute", "groups"])
def test_master_weights_are_averaged(serve, threads, where):
    """The steps are too small for bfloat16, so only the master weights can carry them."""
    result = serve(workers=2, steps=2)
    workers = [threads.submit(train_with_masters, where, 1.0, g * 2**-12) for g in (1, 3)]
    run = result()
    np.testing.assert_array_equal(run.result.model, np.full(8, 1 - 6 * 2 * 2**-12))
    assert torch.equal(workers[0].result(WAIT), run.state_dict()["x"].bfloat16())


def test_hidden_master_weights_raise_before_the_first_update(serve, error_line):
    result = serve("pure+local-steps:n=3", steps=1)
    with ag.join(torch.nn.ParameterDict({"x": torch.ones(8, dtype=torch.bfloat16)})):
        pass
    assert "master weights" in error_line(lambda: train_with_masters("hidden", 5.0, 2**-6))
    train_with_masters("state", 5.0, 2**-6)
    np.testing.assert_array_equal(result().result.model, np.full(8, 1 - 3 * 2**-6))


def train_with_scale(center, is_in_optimizer=True):
    model, scale = (
        torch.nn.ParameterDict({"x": torch.zeros(2)}),
        torch.zeros((), requires_grad=True),
    )
    optimizer = SGD([model.x, scale] if is_in_optimizer else [model.x], 0.1)
    with ag.join(model, optimizer, reseed=False) as worker:
        while not worker.done:
            optimizer.zero_grad()
            (((model.x - 1).square().sum() + (scale - center).square()) / 2).backward()
            optimizer.step()
    return scale.item()


def test_parameter_outside_the_model_is_shared_and_saved(serve, threads):
    seen = set()
    result = serve(workers=2, steps=2, evaluate=lambda step, arrays: seen.update(arrays))
    scales = [threads.submit(train_with_scale, center) for center in (1, 3)]
    run = result()
    saved = load_file(run.folder / "extra_parameters.safetensors")["optimizer:0"].item()
    assert [scale.result(WAIT) for scale in scales] == [saved] * 2
    assert saved == pytest.approx(2 * (1 - 0.9**6))
    assert seen == run.state_dict().keys() == {"x"}
    verify_served_run(run.folder)


def test_run_without_the_outside_parameter_resumes_only_without_it(serve, error_line):
    result = serve(steps=1)
    train_with_scale(1, is_in_optimizer=False)
    result()
    result = serve(steps=2, resume=True)
    assert "no trainable parameter 'optimizer:0'" in error_line(lambda: train_with_scale(1))
    train_with_scale(1, is_in_optimizer=False)
    np.testing.assert_allclose(result().result.model, 1 - 0.9**6, rtol=1e-5)


def test_changing_frozen_copy_reaches_the_result_and_late_workers(serve):
    def train():
        net = torch.nn.ParameterDict({"x": torch.zeros(2)})
        frozen = {name: copy.deepcopy(net).requires_grad_(False) for name in ("ema", "constant")}
        model, optimizer = torch.nn.ModuleDict({"net": net, **frozen}), SGD(net.parameters(), 0.1)
        with ag.join(model, optimizer) as worker:
            at_entry = model.ema.x[0].item()
            while not worker.done:
                model.ema.x.lerp_(net.x.detach(), 0.5)
                net.x.grad = net.x.detach() - 1
                optimizer.step()
        return at_entry

    expected = [0.0]
    for k in range(6):
        expected.append((expected[-1] + 1 - 0.9**k) / 2)
    for steps in (1, 2):
        result = serve(steps=steps, resume=steps == 2)
        assert train() == pytest.approx(expected[3 * steps - 3])
        saved = result().state_dict()
        assert saved.keys() == {"net.x", "ema.x"}
        np.testing.assert_allclose(saved["ema.x"], expected[3 * steps], rtol=1e-5)
    verify_served_run(result().folder)
