"""Tune and compare four federated methods on all 60,000 training images of Fashion-MNIST.

For speed, no method has server momentum. Omit `tune_momentum` to add it; it can change the ranking.
The run is saved in the folder runs/fashion-mnist. After an interruption, start the script again.
"""

import asgrad as ag

problem = ag.problems.Perceptron(
    "fashion-mnist",
    hidden=[64],
    n_workers=100,
    split="dirichlet",
    alpha=0.3,
    equal=True,
    batch=50,
    redraw_x0=True,
    gradient_norm=False,  # an evaluation then needs no backward pass
    evaluation_rows=10_000,  # the entire test set, and a sixth of the training set
)
table = ag.compare(
    problem,
    "exponential:scale=sqrt",
    ["fedavg", "fedasync", "fedbuff:size=5", "ca2fl:size=5"],
    clients=ag.Clients(concurrency=10, epochs=1),
    metric="accuracy",
    validation=0.2,
    jobs=1000,
    tune_momentum=False,
    seeds=6,
    out="runs/fashion-mnist",
    resume="auto",
)
print(table.to_markdown(spread="std"))
