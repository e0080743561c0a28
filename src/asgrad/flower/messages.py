"""What stands in the messages to and from nodes."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from io import BytesIO
from typing import Any, NamedTuple

import numpy as np
from numpy.lib import format as npy

from asgrad.errors import AsgradError, ArgumentTypeError, short_repr
from asgrad.problems.remote import Remote

_PARTITION, _SECONDS = "partition-id", "train-time"


@dataclass(frozen=True)
class RecordKeys:
    """By which names records and numbers stand in messages, as in Flower's own strategies."""

    weighted_by: str | None
    arrays: str
    config: str


class ClientResult(NamedTuple):
    """What a client returned."""

    arrays: dict[str, np.ndarray]
    n_examples: float
    metrics: dict[str, Any]


class MessageCodec:
    """Writes and reads the messages of one run.

    Parameters
    ----------
    problem : Remote
    config : mapping
        Of every job; "server-round" is added, the step whose model the job reads.
    keys : Keys
    """

    def __init__(self, problem: Remote, config: Mapping[str, Any], keys: RecordKeys):
        self._problem, self._config, self.keys = problem, config, keys
        check_config("train_config", config)
        self._latest: tuple[int, Any] = (-1, None)
        """The newest model that was written, and its step."""

    def query(self, node: int, ttl: float) -> Any:
        """Return the message that asks a node whether it is there, and which partition it has."""
        from flwr.app import ConfigRecord, Message, RecordDict

        content = RecordDict({self.keys.config: ConfigRecord({**self._config})})
        return Message(content, node, "query", ttl=ttl)

    def job(self, node: int | None, step: int, x: np.ndarray, ttl: float) -> Any:
        """Return the message with x_step, of shape (dim, 1), that has a node train."""
        from flwr.app import ArrayRecord

        if self._latest[0] != step:
            arrays = self._problem.arrays(x[:, 0])
            record = ArrayRecord({name: to_flower_array(array) for name, array in arrays.items()})
            self._latest = step, record
        return make_message("train", node, step, self._latest[1], self._config, self.keys, ttl)

    def n_examples(self, reply: Any) -> float:
        """Return how many examples a client says that it has; NaN if it does not."""
        with suppress(AsgradError, ValueError):  # an error, or nothing of the kind
            return read_metrics(reply, self.keys)[1]
        return math.nan

    def read(self, reply: Any) -> ClientResult:
        """Return what stands in a reply to a job.

        Raises
        ------
        AsgradError
            If that is no model of this run.
        """
        records = list(reply.content.array_records.values())
        if len(records) != 1:
            raise AsgradError(
                f"a reply to a job must hold one ArrayRecord, its model, got {len(records)}."
            )
        arrays = {name: _to_numpy(array) for name, array in records[0].items()}
        metrics, n_examples = read_metrics(reply, self.keys)
        return ClientResult(arrays, n_examples, metrics)


def check_config(name: str, config: Mapping[str, Any]) -> None:
    """Refuse what no message can hold, before any is sent."""
    from flwr.app import ConfigRecord

    try:
        ConfigRecord({**config})
    except (TypeError, ValueError) as error:
        raise ArgumentTypeError(
            f"SuperNodes: {name} must hold numbers, texts, bytes, or lists of them, by name, got "
            f"{short_repr(config)}."
        ) from error


def make_message(
    kind: str, node: int | None, step: int, arrays: Any, config: Mapping[str, Any], keys: RecordKeys,
    ttl: float,
) -> Any:  # fmt: skip
    """Return the message that has a node do something with a model, an ArrayRecord."""
    from flwr.app import ConfigRecord, Message, RecordDict

    told = ConfigRecord({**config, "server-round": step})
    content = RecordDict({keys.arrays: arrays, keys.config: told})
    return Message(content, node, kind, ttl=ttl, group_id=str(step))


def read_metrics(reply: Any, keys: RecordKeys) -> tuple[dict[str, Any], float]:
    """Return the metrics of a reply, and how many examples they are of.

    Raises
    ------
    AsgradError
        If they do not say so.
    """
    records = reply.content.metric_records.values()
    metrics = {name: said for record in records for name, said in record.items()}
    n_examples = metrics.get(keys.weighted_by, np.nan) if keys.weighted_by else 1.0
    if not (isinstance(n_examples, int | float) and 0 < n_examples < np.inf):  # or a list
        raise AsgradError(
            f"the metrics of a reply must say {keys.weighted_by!r}, a number > 0, by which models "
            f"are weighed, got {metrics}; or weigh all alike: weighted_by_key=None."
        )
    return metrics, float(n_examples)


def to_flower_array(array: np.ndarray) -> Any:
    """Return an array as Flower's apps take it: a .npy file, made with a single copy."""
    from flwr.app import Array

    if not array.flags.c_contiguous:
        return Array(array)
    data = b"".join((_head_of(array.dtype, array.shape), array.reshape(-1).view(np.uint8).data))
    return Array(str(array.dtype), array.shape, "numpy.ndarray", data)


def _to_numpy(array: Any) -> np.ndarray:
    """Return an array of Flower's, without a copy where it is such a file as it says.

    Its head is compared, not read: in some versions of Python threads that parse at once may fail.
    """
    with suppress(TypeError, ValueError):  # no type of NumPy's, or not of numbers
        dtype, shape = np.dtype(array.dtype), tuple(array.shape)
        if array.data.startswith(head := _head_of(dtype, shape)):
            return np.frombuffer(array.data, dtype, offset=len(head)).reshape(shape)
    found: np.ndarray = array.numpy()
    return found


def _head_of(dtype: np.dtype, shape: tuple[int, ...]) -> bytes:
    """Return what a .npy file begins with, whose numbers stand row by row."""
    head, said = BytesIO(), {"descr": npy.dtype_to_descr(dtype), "fortran_order": False}
    npy.write_array_header_1_0(head, said | {"shape": shape})
    return head.getvalue()


def read_partition(reply: Any) -> int | None:
    """Return the partition that a client names in its answer to a query, if it does."""
    if not reply.has_content():
        return None
    content = reply.content
    for record in (*content.config_records.values(), *content.metric_records.values()):
        if isinstance(record.get(_PARTITION), int):
            return int(record[_PARTITION])
    return None


def read_train_time(reply: Any) -> float | None:
    """Return for how long a client says that it has trained, if it does."""
    records = reply.content.metric_records.values() if reply.has_content() else ()
    for record in records:
        seconds = record.get(_SECONDS)
        if isinstance(seconds, int | float) and 0 <= seconds < np.inf:
            return float(seconds)
    return None
