"""A user's script for Hugging Face or Lightning. It records the learning rate of every step."""

import argparse
import gc
import json
import os
import signal
import time
from pathlib import Path

import torch

N_STEPS, PEAK = 200, 0.05


def wait_for(path):
    while path and not path.exists():
        time.sleep(0.02)


class Task:
    """The model, the loss and the log, which are the same for both libraries."""

    def __init__(self, arguments):
        self.arguments, self.n_steps, self.callback = arguments, 0, None
        self.checkpoints = arguments.out.with_name("checkpoints")
        self.log = arguments.out.with_suffix(f".{os.environ.get('RANK', 0)}").open("w", buffering=1)
        torch.manual_seed(0)
        self.net = torch.nn.Linear(1, 1)

    def compute_loss(self, rows, optimizer):
        self.arguments.out.with_suffix(".joined").touch()
        self.n_steps += 1
        if self.n_steps == 3:
            wait_for(self.arguments.until)
        died = self.arguments.out.with_name("died")
        if self.n_steps == self.arguments.die_at:
            died.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if died.exists():  # keep the rest of the budget until the server has noticed
            wait_for(died.with_name("handed-over"))
        self.record(rate=optimizer.param_groups[0]["lr"], rows=rows.tolist())
        time.sleep(self.arguments.pause)
        return ((self.net(rows[:, None] / 100) - 1) ** 2).mean()

    def record(self, **values):
        worker = self.callback.worker
        state = {"progress": worker.progress, "leads": worker.is_leader}
        print(json.dumps(state | values), file=self.log)


def fit_huggingface(task):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from asgrad.serving.huggingface import JoinCallback

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.net = task.net

        def forward(self, row):
            return {"loss": task.compute_loss(row, trainer.optimizer)}

    class Saves(TrainerCallback):
        def on_save(self, args, state, control, **objects):
            task.record(saved=state.global_step)

    settings = TrainingArguments(
        task.checkpoints, max_steps=N_STEPS, learning_rate=PEAK, per_device_train_batch_size=4,
        save_steps=10, save_total_limit=1, report_to=[], disable_tqdm=True, use_cpu=True,
    )  # fmt: skip
    task.callback, data = JoinCallback(), [{"row": row} for row in range(80)]
    trainer = Trainer(Model(), settings, train_dataset=data, callbacks=[task.callback, Saves()])
    wait_for(task.arguments.after)
    trainer.train()


def fit_lightning(task):
    import lightning

    from asgrad.serving.lightning import JoinCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = task.net

        def training_step(self, rows):
            return task.compute_loss(rows, self.trainer.optimizers[0])

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), PEAK)
            scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda k: 1 - k / N_STEPS)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

        def on_save_checkpoint(self, checkpoint):
            if "optimizer_states" in checkpoint:  # not the temporary copy of the final weights
                task.record(saved=self.global_step)

    task.callback, n_processes = JoinCallback(), task.arguments.processes
    trainer = lightning.Trainer(
        max_steps=N_STEPS, callbacks=[task.callback], default_root_dir=task.checkpoints,
        accelerator="cpu", devices=n_processes, logger=False, enable_progress_bar=False,
        strategy="ddp" if n_processes > 1 else "auto",
    )  # fmt: skip
    wait_for(task.arguments.after)
    trainer.fit(Module(), torch.utils.data.DataLoader(range(80), 4, shuffle=True))


def main():
    libraries = {"huggingface": fit_huggingface, "lightning": fit_lightning}
    parser = argparse.ArgumentParser()
    parser.add_argument("library", choices=libraries)
    parser.add_argument("out", type=Path)
    parser.add_argument("--pause", type=float, default=0.0)
    parser.add_argument("--processes", type=int, default=1)
    parser.add_argument("--die-at", type=int, default=-1)
    parser.add_argument("--after", type=Path, help="join once this file exists")
    parser.add_argument("--until", type=Path, help="take the third step once this file exists")
    task = Task(arguments := parser.parse_args())
    libraries[arguments.library](task)
    task.record(final=task.net.weight.item(), done=task.callback.worker.done)
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    gc.set_threshold(100_000)  # collections slow down the imports of the libraries
    main()
