"""Fit linear models to arrays and to a LIBSVM file, with a test set."""

import numpy as np
from golden import expect

import asgrad as ag

rows = np.sin(np.arange(1200.0) ** 2).reshape(300, 4)
owners = np.repeat([0, 1, 2], [30, 70, 200])
values = rows @ [1, 2, 3, 4] + np.cos(np.arange(300.0) ** 2)
trace = ag.simulate("sync", ag.times.Fixed([1, 2, 5]), n_workers=3, until_time=100)

problem = ag.problems.LeastSquares(rows, values, split=owners)
found = ag.replay(trace, problem, 1 / problem.smoothness)
expect("least squares", found.models[:, 0])
expect("loss", [found.loss[-1, 0], problem.loss(found.models[:, 0])])

with open("rows.svm", "w") as file:
    for row, value in zip(rows, values, strict=False):
        numbers = " ".join(f"{i + 1}:{x:.6f}" for i, x in enumerate(row))
        file.write(f"{1 if value > 0 else -1} {numbers}\n")
problem = ag.problems.Logistic(
    "rows.svm", n_workers=3, split="contiguous", test=0.2, regularizer="nonconvex", strength=0.1
)
found = ag.replay(trace, problem, 0.5)
expect("logistic", found.models[:, 0])
expect("test rows", [found.test_loss[-1], found.accuracy[-1]])
