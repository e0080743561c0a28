"""Trainers of unequal speed share one budget and one schedule, in virtual time."""

import time
from functools import partial

import pytest

from serving.test_trainer_idioms import (
    fit_huggingface,
    fit_lightning,
    join_huggingface,
    join_lightning,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore"),  # the trainers warn about missing GPUs and more
    pytest.mark.xdist_group("Ray"),  # the process that imports these libraries anyway
]


@pytest.mark.parametrize("library", ["huggingface", "lightning"])
def test_steps_follow_the_speeds_and_sum_to_the_budget(library, serve_loops, tmp_path):
    from lightning import Callback
    from transformers import TrainerCallback

    def train(seconds, progress):
        join = join_huggingface() if library == "huggingface" else join_lightning()

        class Pause(TrainerCallback if library == "huggingface" else Callback):
            def on_step_begin(self, *arguments, **objects):
                progress.append(join.worker.progress)
                time.sleep(seconds)

            on_train_batch_start = on_step_begin

        if library == "huggingface":
            fit_huggingface(tmp_path / "out", [join, Pause()], max_steps=200)
        else:
            fit_lightning(tmp_path / "out", [join, Pause()], max_epochs=-1, max_steps=200)

    slow = []
    fast = []
    run = serve_loops([partial(train, 0.24, slow), partial(train, 0.08, fast)])
    assert 200 <= sum(worker.steps for worker in run.workers) < 220
    assert [len(slow), len(fast)] == pytest.approx([50, 150], rel=0.15)
    assert min(slow[-1], fast[-1]) > 0.85
