"""Common training loops give the same model with and without `join`; see `differential.py`."""

import os
import subprocess
import sys

import pytest

from serving import differential
from serving.idioms import IDIOMS

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:.*(torch.ao.quantization|reduce_range)"),
]
WORKING = [name for name, idiom in IDIOMS.items() if not idiom.says]


@pytest.mark.parametrize("setup", differential.SETUPS)
@pytest.mark.parametrize("name", WORKING)
def test_one_worker_ends_like_the_plain_loop(serve, name, setup):
    differential.check_one_worker(IDIOMS[name], setup, serve)


@pytest.mark.long
@pytest.mark.parametrize("name", WORKING)
def test_guarantees_hold_with_two_workers(serve, monkeypatch, name):
    differential.check_two_workers(IDIOMS[name], serve, monkeypatch)


@pytest.mark.parametrize("name", [name for name in IDIOMS if name not in WORKING])
def test_one_line_names_a_loop_that_cannot_work(serve, name):
    differential.check_message(IDIOMS[name], serve)


@pytest.mark.long
@pytest.mark.parametrize("name", WORKING)
def test_standalone_worker_is_the_plain_loop(monkeypatch, name):
    monkeypatch.setenv("ASGRAD_STANDALONE", "1")
    differential.check_standalone(IDIOMS[name])


@pytest.mark.long
def test_table_on_the_simulated_device():
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run([sys.executable, "-m", "serving.differential"], env=environment, check=True)
