"""A user's training script: linear regression whose solution is WEIGHTS."""

import argparse
import os
import signal
import threading
import time
from pathlib import Path

import torch

import asgrad as ag

WEIGHTS = torch.tensor([[1.0, -2.0, 3.0]])


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=10**9)
    parser.add_argument("--die-once", type=Path, help="copy 0 creates this file and is killed")
    parser.add_argument("--stop-file", type=Path)
    parser.add_argument("--late", type=Path, help="a restarted copy waits for this file")
    arguments = parser.parse_args()
    is_victim = arguments.die_once and os.environ["ASGRAD_RANK"] == "0"
    while is_victim and arguments.die_once.exists() and not arguments.late.exists():
        time.sleep(0.05)
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    with ag.join(model, optimizer) as worker:
        for step in range(arguments.steps):
            inputs = torch.randn(8, 3)
            loss = ((model(inputs) - inputs @ WEIGHTS.T) ** 2).mean()
            optimizer.zero_grad()
            loss.backward()
            worker.log(loss=loss)
            optimizer.step()
            time.sleep(0.003)
            if is_victim and not arguments.die_once.exists() and (step == 10 or worker.done):
                arguments.die_once.touch()
                os.kill(os.getpid(), signal.SIGKILL)
            if worker.done or (arguments.stop_file and arguments.stop_file.exists()):
                break
    # A thread that is still inside Ray after the disconnection can crash the process.
    assert not [thread for thread in threading.enumerate() if thread.name == "asgrad-worker"]


if __name__ == "__main__":
    main()
