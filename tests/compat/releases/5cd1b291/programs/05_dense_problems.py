"""The golden master of the compiled problems on dense data. A new order of sums may pass.

The sizes are no multiples of a SIMD width, and the numbers of stepsizes select different loops.
"""

import sys
from itertools import product

import numpy as np
from golden import RTOL, differs, make_problem, sketch

import asgrad as ag

PROBLEMS = {
    "logistic": {"data": [203, 131, 2], "regularization": 0.01},
    "logistic, nonconvex": {"regularization": 0.01, "regularizer": "nonconvex"},
    "least squares": {"kind": "LeastSquares", "data": [203, 13, 7]},
    "softmax": {"kind": "Softmax", "data": [203, 37, 3], "regularization": 0.01},
    "softmax, wide": {"kind": "Softmax", "data": [403, 784, 10]},
    "softmax, digits": {"kind": "Softmax", "data": "digits"},
    "perceptron": {"kind": "Perceptron", "data": [203, 37, 3], "hidden": [17, 6]},
    "perceptron, wide": {"kind": "Perceptron", "data": [203, 784, 10], "hidden": [32]},
}
STEPSIZES = np.linspace(0.1, 0.02, 9)

faults = []
for (title, said), batch, dtype in product(PROBLEMS.items(), (1, 21, None), RTOL):
    name = f"{title}, batch {batch}, {dtype}"
    problem = make_problem(**said, n_workers=3, split="iid", batch=batch, test=0.2)
    run = ag.train(problem, "pure", 0.1, workers=ag.Virtual("exponential"), steps=12, dtype=dtype)
    one, three, nine = (
        ag.replay(run.trace, problem, STEPSIZES[:n], dtype=dtype, evaluations=1, threads=1)
        for n in (1, 3, 9)
    )
    if not all(np.array_equal(each.models[:, 0], run.model) for each in (one, three, nine)):
        faults.append(f"{name}: a replay does not give the trained model bit for bit")
    moves = nine.models[:, ::4] - problem.x0[:, None]
    faults.append(differs(f"{name}: models", sketch(moves), RTOL[dtype]))
    faults += [
        differs(f"{name}: {metric}", getattr(three, metric)[-1], RTOL[dtype])
        for metric in ("loss", "gradient_norm", "test_loss", "accuracy")
    ]
if faults := [fault for fault in faults if fault]:
    sys.exit(f"{len(faults)} values differ; the first: {faults[0]}")
