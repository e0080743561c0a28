"""An ordinary Flower ClientApp. The functions `timed` and `query` are optional."""

import time

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from sklearn.datasets import load_digits

app = ClientApp()


def timed(message, context, call_next):
    """Report the training time. Otherwise the trace counts polling and startup as training."""
    start = time.perf_counter()
    reply = call_next(message, context)
    if reply.has_content():
        for record in reply.content.metric_records.values():
            record["train-time"] = time.perf_counter() - start
    return reply


@app.train(mods=[timed])
def train(message, context):
    index, n_parts = context.node_config["partition-id"], context.node_config["num-partitions"]
    images, labels = (part[index::n_parts] for part in load_digits(return_X_y=True))
    images, targets = images / 16, np.eye(10)[labels]
    weight, lr = message.content["arrays"]["weight"].numpy(), message.content["config"]["lr"]
    for _ in range(50):  # local steps
        probs = np.exp(images @ weight)
        probs /= probs.sum(axis=1, keepdims=True)
        weight = weight - lr * images.T @ (probs - targets) / labels.size
    arrays = ArrayRecord({"weight": Array(weight.astype("float32"))})
    metrics = MetricRecord({"num-examples": labels.size})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


@app.query()
def query(message, context):
    """Report the partition, so that a restarted node reclaims its worker slot at once."""
    config = ConfigRecord({"partition-id": context.node_config["partition-id"]})
    return Message(RecordDict({"config": config}), reply_to=message)
