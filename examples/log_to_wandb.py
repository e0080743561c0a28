"""Log the evaluations of a run to Weights & Biases, offline. Needs wandb."""

import wandb

import asgrad as ag
from asgrad.problems.networks import digits_mlp

problem = digits_mlp(4, split="shuffled", batch=32)
with wandb.init(project="asgrad", mode="offline") as tracker:

    def log(step, loss, accuracy, test_loss):
        tracker.log({"loss": loss, "accuracy": accuracy, "test loss": test_loss}, step=step)

    run = ag.train(problem, "pure", 0.2, steps=500, on_evaluation=log)
print(run)
