"""A resumed run in virtual time must give its past jobs their recorded durations."""

import pytest

import asgrad as ag
from asgrad.training.checkpoint import list_checkpoints

pytest.importorskip("safetensors")


def train(folder, method, seconds, **options):
    """Train with times whose change neither their label nor their attributes reveal."""

    class Table(ag.Times):
        def seconds(self, worker, draw, start):
            return seconds[worker] * (1 + draw % 3)

    problem = ag.problems.Tridiagonal(4, n_workers=2)
    options |= {"workers": ag.Virtual(Table()), "checkpoints": ag.Checkpoints(folder)}
    return ag.train(problem, method, 0.01, **options)


@pytest.mark.parametrize(
    ("method", "before", "after", "message"),
    [
        ("pure", [1000, 2000], [1, 2], "job 0 on worker 0 took 1000 s and would now take 1 s"),
        ("pure", [1, 2], [1, 3], "job 1 on worker 1 took 2 s and would now take 3 s"),
        ("pure", [1, 900], [1, 9], "job 1 on worker 1 took 900 s and would now take 9 s"),
        ("pure+local-steps:n=4", [1, 2], [2, 2], "took 4 s and would now take 8 s"),
        ("rounds:seconds=6", [1, 1], [0.5, 1], "on worker 0 took 6 s and would now take 3 s"),
    ],
    ids=["unit", "one worker", "job in flight", "local steps", "timed jobs"],
)
def test_changed_times_are_rejected(tmp_path, error_line, method, before, after, message):
    train(tmp_path / "run", method, before, steps=6)
    saved = list_checkpoints(tmp_path / "run")
    text = error_line(lambda: train(tmp_path / "run", method, after, steps=12, resume=True))
    assert message in text
    assert list_checkpoints(tmp_path / "run") == saved
    resumed = train(tmp_path / "run", method, before, steps=12, resume=True)
    assert resumed.trace.equals(train(tmp_path / "whole", method, before, steps=12).trace)
