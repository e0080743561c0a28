"""Building and parsing the messages exchanged with Flower nodes."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from io import BytesIO
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.lib import format as npy

from asgrad.errors import ArgumentTypeError, AsgradError, short_repr
from asgrad.problems.remote_model import Remote

if TYPE_CHECKING:
    from flwr.app import Array, ArrayRecord, Message

_PARTITION, _SECONDS = "partition-id", "train-time"


@dataclass(frozen=True)
class RecordKeys:
    """Names of the weight metric and the records in messages, as in Flower's strategies."""

    weighted_by: str | None
    arrays: str
    config: str


class ClientResult(NamedTuple):
    """The model, example count and metrics that a client returned."""

    arrays: dict[str, np.ndarray]
    n_examples: float
    metrics: dict[str, Any]


class MessageCodec:
    """Builds and parses the Flower messages of one run.

    Parameters
    ----------
    problem : Remote
        Converts between flat models and named arrays.
    config : mapping
        Sent with every job. The step of the job's model is added as "server-round".
    keys : RecordKeys
        Names of the records in messages.
    """

    def __init__(self, problem: Remote, config: Mapping[str, Any], keys: RecordKeys):
        self._problem = problem
        self._config = config
        self.keys = keys
        check_config("train_config", config)
        self._latest: tuple[int, ArrayRecord | None] = (-1, None)
        """Step and ArrayRecord of the most recently serialized model."""

    def make_query(self, node: int, ttl: float) -> Message:
        """Return the message that asks `node` for its data partition, valid for `ttl` seconds."""
        from flwr.app import ConfigRecord, Message, RecordDict

        content = RecordDict({self.keys.config: ConfigRecord({**self._config})})
        return Message(content, node, "query", ttl=ttl)

    def make_job(self, node: int | None, step: int, x: np.ndarray, ttl: float) -> Message:
        """Return the training message for `node`, valid for `ttl` seconds.

        `x` is the model at `step`, of shape (dim, 1).
        """
        if self._latest[0] != step:
            self._latest = step, to_array_record(self._problem.arrays(x[:, 0]))
        return make_message("train", node, step, self._latest[1], self._config, self.keys, ttl)

    def read_n_examples(self, reply: Message) -> float:
        """Return the number of examples reported in `reply`, or NaN if there is none."""
        with suppress(AsgradError, ValueError):  # an error reply, or no such metric
            return read_metrics(reply, self.keys)[1]
        return math.nan

    def read(self, reply: Message) -> ClientResult:
        """Return the contents of `reply`, a reply to a training message.

        Raises
        ------
        AsgradError
            If the reply lacks a single ArrayRecord or a valid example count.
        """
        records = list(reply.content.array_records.values())
        if len(records) != 1:
            raise AsgradError(
                "a training reply must contain exactly one ArrayRecord (the model), got "
                f"{len(records)}."
            )
        arrays = {name: _to_numpy(array) for name, array in records[0].items()}
        metrics, n_examples = read_metrics(reply, self.keys)
        return ClientResult(arrays, n_examples, metrics)


def check_config(name: str, config: Mapping[str, Any]) -> None:
    """Raise an error if `config`, the option called `name`, cannot be sent in a message."""
    from flwr.app import ConfigRecord

    try:
        ConfigRecord({**config})
    except (TypeError, ValueError) as error:
        raise ArgumentTypeError(
            f"SuperNodes: {name} must map names to numbers, strings, bytes or lists of these, "
            f"got {short_repr(config)}."
        ) from error


def make_message(
    kind: str,
    node: int | None,
    step: int,
    arrays: ArrayRecord,
    config: Mapping[str, Any],
    keys: RecordKeys,
    ttl: float,
) -> Message:
    """Return a message that sends a model to a node.

    Parameters
    ----------
    kind : {"train", "evaluate"}
        Message type.
    node : int or None
        ID of the destination node.
    step : int
        Step of the model, sent as "server-round".
    arrays : ArrayRecord
        The model.
    config : mapping
        Configuration for the client.
    keys : RecordKeys
        Names of the records.
    ttl : float
        Seconds until the message expires.
    """
    from flwr.app import ConfigRecord, Message, RecordDict

    config_record = ConfigRecord({**config, "server-round": step})
    content = RecordDict({keys.arrays: arrays, keys.config: config_record})
    return Message(content, node, kind, ttl=ttl, group_id=str(step))


def read_metrics(reply: Message, keys: RecordKeys) -> tuple[dict[str, Any], float]:
    """Return the metrics of `reply` and its weight, the metric named by `keys.weighted_by`.

    Raises
    ------
    AsgradError
        If that metric is missing or is not a number >= 0.
    """
    records = reply.content.metric_records.values()
    metrics = {name: value for record in records for name, value in record.items()}
    n_examples = metrics.get(keys.weighted_by, np.nan) if keys.weighted_by else 1.0
    if not (isinstance(n_examples, int | float) and 0 <= n_examples < np.inf):  # it may be a list
        raise AsgradError(
            f"the metrics of a reply must include the weight {keys.weighted_by!r}, a number "
            f">= 0, got {metrics}. To weight all clients equally, pass weighted_by_key=None."
        )
    return metrics, float(n_examples)


def to_array_record(arrays: dict[str, np.ndarray]) -> ArrayRecord:
    """Return named NumPy arrays as a Flower ArrayRecord."""
    from flwr.app import ArrayRecord

    return ArrayRecord({name: to_flower_array(array) for name, array in arrays.items()})


def to_flower_array(array: np.ndarray) -> Array:
    """Return `array` as a Flower Array (.npy bytes), copying the data only once."""
    from flwr.app import Array

    if not array.flags.c_contiguous:
        return Array(array)
    data = b"".join((_npy_header(array.dtype, array.shape), array.reshape(-1).view(np.uint8).data))
    return Array(str(array.dtype), array.shape, "numpy.ndarray", data)


def _to_numpy(array: Array) -> np.ndarray:
    """Return a Flower Array as a NumPy array, without a copy if its header is as expected.

    The header is compared instead of parsed, because concurrent parsing can fail in some Python
    versions.
    """
    with suppress(TypeError, ValueError):  # not a numeric NumPy dtype
        dtype, shape = np.dtype(array.dtype), tuple(array.shape)
        if array.data.startswith(header := _npy_header(dtype, shape)):
            return np.frombuffer(array.data, dtype, offset=len(header)).reshape(shape)
    parsed: np.ndarray = array.numpy()
    return parsed


def _npy_header(dtype: np.dtype, shape: tuple[int, ...]) -> bytes:
    """Return the .npy header of a C-contiguous array."""
    header, fields = BytesIO(), {"descr": npy.dtype_to_descr(dtype), "fortran_order": False}
    npy.write_array_header_1_0(header, fields | {"shape": shape})
    return header.getvalue()


def read_partition(reply: Message) -> int | None:
    """Return the data partition ID that a node reports in its `reply` to a query, or None."""
    if not reply.has_content():
        return None
    content = reply.content
    for record in (*content.config_records.values(), *content.metric_records.values()):
        if isinstance(record.get(_PARTITION), int):
            return int(record[_PARTITION])
    return None


def read_train_time(reply: Message) -> float | None:
    """Return the training time in seconds reported in `reply`, or None."""
    records = reply.content.metric_records.values() if reply.has_content() else ()
    for record in records:
        seconds = record.get(_SECONDS)
        if isinstance(seconds, int | float) and 0 <= seconds < np.inf:
            return float(seconds)
    return None
