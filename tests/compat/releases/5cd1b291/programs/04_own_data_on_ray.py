"""Workers with their own data, and the whole final model (unequal-data.md, join.md)."""

import json
from pathlib import Path

from golden import LOOP, command, expect
from safetensors.numpy import load_file

import asgrad as ag

own = "as worker:\n    inputs = inputs + worker.index\n"
last_change = "    worker.wait(early_stop=True)\n    model[2].bias.data.fill_(7)\ntorch.save("
Path("loop.py").write_text(LOOP.replace("as worker:\n", own).replace("torch.save(", last_change))
run = ag.launch("loop.py", 2, out="run", steps=8, own_data=True)
assert run.status == "steps"
assert run.trace.n_steps == 8
assert all(isinstance(text, str) for text in run.warnings)
workers = json.loads(Path("run/status.json").read_text("utf-8"))["workers"]
expect("rule", sorted({worker["own_data_rule"] for worker in workers} - {""}))
saved = load_file("run/model.safetensors")
expect("keys", sorted(saved))
assert (saved["2.bias"] == 7).all()
assert saved["1.num_batches_tracked"] > 0
assert "bit for bit" in command("verify run")
