"""Tests that notebooks show the figures and the texts of asgrad."""

from __future__ import annotations

import base64
import re
from pathlib import Path

import pytest

import asgrad as ag

pytestmark = pytest.mark.slow

_SETUP = """
from asgrad import report
from support.sweeps import small_comparison, worker_sweep
result = small_comparison()
"""
_FIGURES = (
    "result.plot()",
    "result.plot(metric='loss')",
    "result.plot(metric='time_to_target')",
    "worker_sweep().plot()",
    "report.summary_figure(result)",
    "report.convergence(result)",
)


def test_no_module_creates_a_plain_figure():
    files = Path(ag.__file__).parent.rglob("*.py")
    assert [f.name for f in files if re.search(r"= Figure\(", f.read_text("utf-8"))] == []


@pytest.fixture
def run_cell(tmp_path, monkeypatch):
    """Start a Jupyter kernel, and return a function that runs code and returns its PNG images."""
    monkeypatch.setenv("JUPYTER_PLATFORM_DIRS", "1")  # older versions warn otherwise
    pytest.importorskip("ipykernel")
    from jupyter_client import KernelManager

    monkeypatch.setenv("IPYTHONDIR", str(tmp_path))
    monkeypatch.delenv("MPLBACKEND", raising=False)
    manager = KernelManager(
        transport="ipc", ip=str(tmp_path / "k"), connection_file=str(tmp_path / "kernel.json")
    )
    manager.start_kernel(cwd=str(Path(__file__).parents[1]))
    client = manager.client()
    client.start_channels()

    def run(code):
        messages = []
        reply = client.execute_interactive(code, output_hook=messages.append, timeout=240)
        assert reply["content"]["status"] == "ok", reply["content"]
        outputs = [message["content"].get("data", {}) for message in messages]
        return [base64.b64decode(data["image/png"]) for data in outputs if "image/png" in data]

    try:
        client.wait_for_ready(timeout=120)
        yield run
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)


@pytest.mark.long
def test_fresh_kernel_shows_each_figure_once(run_cell):
    run_cell(_SETUP)
    assert run_cell("from matplotlib.figure import Figure; Figure()") == []
    for code in _FIGURES:
        assert [image[:4] for image in run_cell(code)] == [b"\x89PNG"], code
    run_cell("%matplotlib inline")
    assert len(run_cell(_FIGURES[1])) == 1


_TEXTS = """
import asgrad as ag
from support.sweeps import small_comparison, worker_sweep
problem = ag.problems.Tridiagonal(4, n_workers=1, noise=0.1)
trace = ag.Trace.from_delays([2] * 100)
certificate = ag.theory.certify(trace, problem, 0.1)
advice = ag.advise("linear", n_workers=2)
texts = [str(item) for item in (small_comparison(), worker_sweep(), advice, certificate)]
"""
_EARLY_ENDS = """
import signal, warnings
def press_stop(step, time):
    if step == 3:
        signal.raise_signal(signal.SIGINT)
with warnings.catch_warnings(record=True) as caught:
    ag.train(problem, "pure", 0.1, workers=ag.Virtual("fixed"), steps=99, on_step=press_stop)
assert "interrupted" in str(caught[0].message)
"""


@pytest.mark.long
def test_first_experiment_in_kernel(run_cell):
    script = {}
    exec(_TEXTS, script)
    run_cell(_TEXTS)
    run_cell(f"assert all(texts) and texts == {script['texts']!r}, texts")
    run_cell("assert len(repr(certificate)) < 120")
    run_cell("assert 'gantt' in dir(ag.report)")
    run_cell(_EARLY_ENDS)
    assert len(run_cell("ag.report.gantt(trace)")) == 1
    assert len(run_cell("for rate in (0.1, 0.2): ag.replay(trace, problem, rate).plot()")) == 1
