"""Invalid arguments of `serve`, `launch` and `join`."""

import pytest
import torch

import asgrad as ag

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda out: ag.serve(out, "sync"), "pass --workers"),
        (lambda out: ag.serve(out, "d-psgd"), "gossip method"),
        (lambda out: ag.serve(out, ("rounds", ag.optimizers.Torch(print))), "needs a module"),
        (lambda out: ag.serve(out, stepsize=0), "stepsize"),
        (lambda out: ag.serve(out, resume=True), "is not a run of asgrad serve"),
        (lambda out: ag.serve(resume="auto"), "requires out"),
        (lambda out: ag.serve(out, resume="automatic"), "auto"),
        (lambda out: ag.serve(out, idle_timeout=0), "idle_timeout"),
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


def test_serve_rejects_nonempty_folder(tmp_path, error_line):
    (tmp_path / "model.safetensors").write_text("mine")
    assert "is not empty" in error_line(lambda: ag.serve(tmp_path))
