"""The Flower app of the stored Flower run: real messages, and nodes that are threads."""

import os
import sys
import threading
from pathlib import Path

import numpy as np

import asgrad as ag

N_NODES = 3


def train_flower(folder, **options):
    """Train, or resume, an app in which node i moves the model a fifth of the way toward i."""
    # Flower reads these on import.
    os.environ.update(FLWR_TELEMETRY_ENABLED="0", FLWR_DISABLE_UPDATE_CHECK="1")
    sys.path.append(str(Path(__file__).parents[1] / "serving" / "flower"))
    from fake_grid import FakeGrid, make_record, make_reply

    lock = threading.Lock()  # NumPy's header parsing is not thread-safe in some Python versions

    def make_app(target):
        def app(message):
            with lock:
                x = message.content["arrays"]["w"].numpy()
            return make_reply(make_record(w=x + 0.2 * (target - x)), **{"num-examples": 10})

        return app

    grid = FakeGrid()
    for node in range(N_NODES):
        grid.add(make_app(node), node)
    start = make_record(w=np.array([[1.0, -2.0], [0.5, 4.0]]))
    try:
        return ag.Flower("pure", N_NODES, 1.0).start(grid, start, folder=folder, **options)
    finally:
        for node in grid.nodes.values():
            node.inbox.put(None)
