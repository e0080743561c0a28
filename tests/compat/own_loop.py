"""The training script of the served runs. Their stored models fit it, so it must not change."""

import torch

import asgrad as ag

torch.manual_seed(0)
inputs = torch.randn(64, 4)
targets = (inputs.sum(dim=1) > 0).long()
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 2))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
with ag.join(model, optimizer) as worker:
    while not worker.done:
        optimizer.zero_grad()
        loss = torch.nn.functional.cross_entropy(model(inputs), targets)
        loss.backward()
        optimizer.step()
        worker.log(loss=loss)
torch.save(model.state_dict(), f"final-{worker.index}.pt")
