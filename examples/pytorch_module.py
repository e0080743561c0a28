"""Train a PyTorch module with asynchronous SGD. Needs `pip install "torch>=2.13"`."""

import torch
from sklearn.datasets import load_digits
from torch import nn

import asgrad as ag
from asgrad.problems.torch import TorchProblem

images, labels = load_digits(return_X_y=True)
inputs, targets = torch.tensor(images / 16, dtype=torch.float32), torch.tensor(labels)

torch.manual_seed(0)
module = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
loss = nn.functional.cross_entropy
problem = TorchProblem(module, loss, (inputs, targets), n_workers=4, split="shuffled", batch=32)

# Virtual workers make the run repeatable. Use ag.Threads() to train in parallel.
workers = ag.Virtual("linear")
run = ag.train(problem, "pure", 0.1, workers=workers, steps=600, evaluate_every=100)
print(f"accuracy reported by asgrad: {run.accuracy[-1]:.3f}")

trained = problem.module_at(run.model).eval()  # an ordinary nn.Module
with torch.no_grad():
    accuracy = (trained(inputs).argmax(dim=1) == targets).float().mean()
print(f"accuracy of the trained module: {accuracy:.3f}")
