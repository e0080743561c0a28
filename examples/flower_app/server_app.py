"""A Flower ServerApp that trains asynchronously. Start it from this folder with `flwr run .`."""

import numpy as np
from flwr.app import Array, ArrayRecord, MetricRecord
from flwr.serverapp import ServerApp
from sklearn.datasets import load_digits

import asgrad as ag

app = ServerApp()
images, labels = load_digits(return_X_y=True)


def evaluate(step, arrays):
    scores = images / 16 @ arrays["weight"].numpy()
    log_sums = np.log(np.exp(scores).sum(axis=1))
    loss = np.mean(log_sums - scores[np.arange(labels.size), labels])
    accuracy = np.mean(scores.argmax(axis=1) == labels)
    return MetricRecord({"loss": float(loss), "accuracy": float(accuracy)})


@app.main()
def main(grid, context):
    start = ArrayRecord({"weight": Array(np.zeros((64, 10), "float32"))})
    strategy = ag.Flower(ag.methods.Ringmaster(max_delay=8), n_workers=3, stepsize=0.3)
    result = strategy.start(
        grid=grid,
        initial_arrays=start,
        train_config={"lr": 0.5},
        until_time=context.run_config["seconds"],
        evaluate_fn=evaluate,
        folder=context.run_config["folder"],
    )
    run = result.run
    delay = run.trace.summary.tau_max
    print(f"stopped by {run.status}: largest delay {delay}, accuracy {run.accuracy[-1]:.2f}")
