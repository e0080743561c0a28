"""The script that `launch` starts: a loop whose steps sleep. Its arguments are the step times."""

import os
import sys
import time

import torch

import asgrad as ag

torch.set_num_threads(1)
n_layers, width, *seconds = map(float, sys.argv[1:])
layers = (torch.nn.Linear(int(width), 1, bias=False) for _ in range(int(n_layers)))
model = torch.nn.Sequential(*layers)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
with ag.join(model, optimizer, samples_per_step=1) as worker:
    while not worker.done:
        end = time.monotonic() + seconds[int(os.environ["ASGRAD_RANK"])]
        for parameter in model.parameters():
            parameter.grad = torch.randn_like(parameter)
        time.sleep(max(end - time.monotonic(), 0))
        optimizer.step()
