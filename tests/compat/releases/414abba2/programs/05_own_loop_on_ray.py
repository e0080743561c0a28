"""`ag.launch` and `ag.join` on a local Ray (own-loop.md)."""

import json
from pathlib import Path

import torch
from golden import LOOP, command, expect, expect_among
from safetensors.torch import load_file

import asgrad as ag

Path("loop.py").write_text(LOOP)
run = ag.launch("loop.py", 1, out="run", recipe="sync+local-steps:n=3+nesterov", steps=4)
assert run.status == "steps"
assert run.trace.n_steps == 4
assert run.n_failed == 0
assert len(run.workers) == 1
assert run.seconds["training"] > 0
stored, final = load_file(run.folder / "model.safetensors"), torch.load("final-0.pt")
assert torch.equal(stored["0.weight"], final["0.weight"])
expect("weights", stored["2.weight"].numpy(), 1e-3)
expect_among("keys of the model", stored)
expect_among("keys of status --json", json.loads(command("status run --json")))
assert "bit for bit" in command("verify run")
