"""Fixtures that many tests use."""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Callable, Iterator
from functools import wraps
from pathlib import Path
from typing import IO, Any

import pytest
from matplotlib.backends.backend_agg import FigureCanvasAgg

from asgrad._utils.system import cpu_count
from asgrad.errors import AsgradError

RAY = "Ray"
"""The group of tests that start Ray: no two clusters run at once."""
FIRST = (RAY, str(Path(__file__).parent / "elastic" / "test_processes.py"))
"""The groups that come first: the longest, and beside it one for which nothing is compiled, while
the other's process compiles what all need."""


def pytest_configure() -> None:
    """Have Python look for garbage as seldom as the command line does, which some tests call."""
    gc.set_threshold(20_000)


def pytest_xdist_auto_num_workers() -> int:
    """Return how many processes share the tests: one more than can compute, for many wait."""
    return cpu_count() + 1


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Say which tests one process takes, where several share them: those of a file.

    They have fixtures and kernels in common. Those that start Ray are one group wherever they
    stand. Of a test that is there for all workers, a real Ray has the first case if it is marked
    so, and the others in `make soak`: a fake one, which runs the same code, has them all.
    """
    tried: set[str] = set()
    for item in items:
        workers = item.callspec.params if hasattr(item, "callspec") else {}
        if "ray" in (workers.get("kind"), workers.get("real")):
            if item.originalname in tried or not item.get_closest_marker("on_ray"):
                item.add_marker(pytest.mark.soak)
            tried.add(item.originalname)
        if not item.get_closest_marker("xdist_group"):
            named = {value for value in workers.values() if isinstance(value, str)}
            starts_ray = {"ray", "real_ray"} & {*item.fixturenames, *named}
            item.add_marker(pytest.mark.xdist_group(RAY if starts_ray else str(item.path)))
    items.sort(key=lambda item: FIRST.index(group) if (group := _group(item)) in FIRST else 9)


def _group(item: pytest.Item) -> str:
    """Return what the tests that run in one process have in common."""
    return str(item.get_closest_marker("xdist_group").args[0])


@pytest.fixture
def refused() -> Callable[..., str]:
    """A function that makes a call, expects asgrad to refuse it, and returns its one line."""

    def refused(call: Callable[[], object], kind: type[Exception] = AsgradError) -> str:
        with pytest.raises(kind) as caught:
            call()
        text = str(caught.value)
        assert text
        assert "\n" not in text
        return text

    return refused


@pytest.fixture
def all_checkpoints(monkeypatch: pytest.MonkeyPatch) -> None:
    """Have a run wait for its checkpoints, so that none is left out, however slow the disk is."""
    from asgrad.training.checkpoint import CheckpointWriter

    save = CheckpointWriter.save

    def save_and_wait(keeper: CheckpointWriter, *arguments: Any) -> None:
        save(keeper, *arguments)
        keeper._waiting.join()

    monkeypatch.setattr(CheckpointWriter, "save", save_and_wait)


@pytest.fixture(autouse=True, scope="session")
def no_disk_is_waited_for() -> Iterator[None]:
    """Let files be where the next process finds them: that they outlive a power failure, which no
    test can tell, took a third of the time in which folders are written.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", lambda handle: None)
        yield


@pytest.fixture(autouse=True, scope="session")
def drawn_where_it_matters() -> Iterator[None]:
    """Let figures be drawn in tests/report alone: elsewhere it took half the time of a comparison.

    They are made all the same, and a file stands for each. What a document saves by itself is
    drawn, for which matplotlib first asks for a renderer, with a `draw` of its own.
    """
    draw = FigureCanvasAgg.print_png

    @wraps(draw)  # matplotlib passes what the signature has
    def print_png(canvas: FigureCanvasAgg, place: IO[bytes] | str, **options: Any) -> None:
        matters = os.environ["PYTEST_CURRENT_TEST"].startswith("tests/report/")
        if matters or isinstance(place, str) or "draw" in vars(canvas.figure):
            draw(canvas, place, **options)
        else:
            place.write(b"a figure")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(FigureCanvasAgg, "print_png", print_png)
        yield


@pytest.fixture(autouse=True, scope="session")
def ctrl_c() -> None:
    """Let SIGINT be heard, here and in processes that tests start, whoever started us.

    A shell that starts a job in the background has it ignore SIGINT, and children inherit that.
    """
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
