"""From a CSV file and a log of worker times to a PDF figure and a LaTeX table of a sweep.

Both input files are synthetic: machines.csv holds random features with labels from a logistic
model, and worker_times.csv holds log-normal job times of eight workers.
"""

from pathlib import Path

import asgrad as ag

inputs = Path(__file__).parent / "sweep_workers"
data = ag.problems.load(inputs / "machines.csv", label="status")


def problem(workers):
    """Return logistic regression with the samples shuffled over `workers` workers."""
    return ag.problems.Logistic(
        data, n_workers=workers, split="shuffled", batch=2, regularization=0.001
    )


# A point with n workers takes the first n of the log, and repeats the log if n > 8.
sweep = ag.sweep(
    problem,
    inputs / "worker_times.csv",
    ["sync", "pure", "ringmaster"],
    vary={"workers": [2, 4, 8, 16]},
    until_time=200,
    evaluations=200,
)
print(sweep)

labels = {"sync": "Minibatch SGD", "pure": "Asynchronous SGD", "ringmaster": "Ringmaster ASGD"}
sweep.plot(labels=labels).savefig("workers.pdf")
sweep.to_latex("workers.tex", labels=labels)
print("figure: workers.pdf")
print("table: workers.tex")
