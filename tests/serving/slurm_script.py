"""A user's script for three Slurm tasks: linear regression whose solution is WEIGHTS.

Task 0 trains in a plain loop. After the requeue, task 1 joins it with Lightning, and task 0 is
killed. Task 2 comes when the server is gone. Only one task imports Lightning, which is slow.
"""

import os
import signal
import time
from pathlib import Path

from asgrad._base.locks import locked

WEIGHTS = [[1.0, -2.0, 3.0]]
STEPS = 800
RANK = int(os.environ["ASGRAD_RANK"])
RUN = Path("runs", os.environ["SLURM_JOB_ID"])
IS_REQUEUED = os.environ.get("SLURM_RESTART_COUNT", "0") != "0"


def has_server_exited():
    with locked(RUN, wait=False) as is_free:
        return is_free


def train_in_plain_loop():
    import torch

    import asgrad as ag

    module = torch.nn.ModuleDict({"linear": torch.nn.Linear(3, 1, bias=False)})
    with ag.join(module, total_steps=STEPS) as worker:
        while not worker.done:
            assert RANK == 0
            inputs = torch.randn(8, 3)
            module.zero_grad()
            (module.linear(inputs) - inputs @ torch.tensor(WEIGHTS).T).square().mean().backward()
            module.linear.weight.data -= 0.05 * module.linear.weight.grad
            time.sleep(0.5)  # the run must not end before the kill
            worker.step()
            if Path("lightning-trains").exists():
                Path("killed").touch()
                os.kill(os.getpid(), signal.SIGKILL)
    return module


def train_with_lightning():
    import lightning
    import torch

    from asgrad.serving.lightning import JoinCallback

    class Regression(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.linear = torch.nn.Linear(3, 1, bias=False)

        def training_step(self, inputs, index):
            Path("lightning-trains").touch()
            time.sleep(0.01 if Path("killed").exists() else 0.5)
            return (self.linear(inputs) - inputs @ torch.tensor(WEIGHTS).T).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.05)

    module = Regression()
    trainer = lightning.Trainer(
        max_steps=STEPS,
        accelerator="cpu",
        callbacks=[JoinCallback()],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(module, torch.utils.data.DataLoader(torch.randn(800, 3), batch_size=8))
    return module


if __name__ == "__main__":
    if RANK > 0 and not IS_REQUEUED:
        signal.pause()
    while RANK == 2 and not (Path("finished-1").exists() and has_server_exited()):
        time.sleep(0.5)
    module = train_with_lightning() if RANK == 1 else train_in_plain_loop()
    weights = module.linear.weight.tolist()
    print(f"task {RANK} of {os.environ['ASGRAD_WORKERS']} has {weights}")
    Path(f"finished-{RANK}").touch()
