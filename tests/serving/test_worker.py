"""A worker that logs metrics, and that leaves a run."""

import pickle
from unittest.mock import Mock

import numpy as np
import pyarrow.parquet
import pytest
import torch

import asgrad as ag
from asgrad.serving.messages import Assignment, Update, Welcome

pytestmark = pytest.mark.slow


def train_one_step(monkeypatch, round_seconds, answer):
    """Step from weight 1 to 0.5 and leave; return the final weight and the mock endpoint.

    `answer` is the server's reply to the last update; None is a timeout.
    """
    welcome = Welcome(0, 0, pickle.dumps(None), 0, "", overlap=False)
    job = Assignment(np.ones(1, "float32"), [], {}, step=0, row=0, steps=10, seconds=round_seconds)
    endpoint = Mock(has_message=False)
    endpoint.receive.side_effect = [welcome, job, answer]
    cluster = Mock(**{"ray.cloudpickle": pickle, "find_server.return_value": endpoint})
    monkeypatch.setattr(
        "asgrad.serving.worker.job_exchange.ClusterConnection", lambda address: cluster
    )
    monkeypatch.setattr("asgrad.serving.worker.job_exchange.time", Mock(monotonic=lambda: 0.0))
    model = torch.nn.ParameterDict({"weight": torch.zeros(1)})
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    with ag.join(model, optimizer, reseed=False) as worker:
        model.weight.sum().backward()
        optimizer.step()
    assert not worker.done  # the run goes on
    endpoint.close.assert_called_once_with("")
    cluster.close.assert_called_once()
    return model.weight.item(), endpoint


@pytest.mark.parametrize(("round_seconds", "timeout"), [(0.0, 30), (100.0, 300)])
def test_timeout_at_exit_warns_and_keeps_progress(monkeypatch, caplog, round_seconds, timeout):
    weight, endpoint = train_one_step(monkeypatch, round_seconds, answer=None)
    assert weight == 0.5
    assert endpoint.receive.call_args.args == (timeout,)
    (update,) = endpoint.send.call_args.args
    assert isinstance(update, Update)
    assert (update.steps, update.payload.view("float32").tolist()) == (1, [0.5])
    (warning,) = caplog.messages
    assert "the server did not answer the last update" in warning


def test_answer_at_exit_replaces_the_model(monkeypatch, caplog):
    answer = Assignment(np.full(1, 0.25, "float32"), [], {}, step=1, row=1, steps=10)
    weight, _ = train_one_step(monkeypatch, 0.0, answer)
    assert (weight, caplog.messages) == (0.25, [])


def test_metrics_named_like_columns_of_the_run_are_kept(serve):
    result = serve("pure+local-steps:n=1", steps=2)
    with ag.join(torch.nn.Linear(1, 1)) as worker:
        while not worker.done:
            worker.log(time=1234.5, step=77, train_step=5)
            worker.step()
    table = pyarrow.parquet.read_table(result().folder / "metrics.parquet").to_pydict()
    assert (table["step"], table["train_time"]) == ([1, 2], [1234.5] * 2)
    assert (table["train_step"], table["train_train_step"]) == ([5, 5], [77, 77])
