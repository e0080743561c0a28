"""The number of failed jobs that `train` prints, although only 100 messages are kept."""

from types import SimpleNamespace

import pytest

import asgrad as ag
from asgrad.cli.output import print_failures


@pytest.mark.parametrize(("n_failures", "text"), [(3, "3 failures, "), (130, "130 lost jobs, ")])
def test_all_failed_jobs_are_counted(n_failures, text, capsys):
    remaining = [n_failures]

    def gradient(x):
        if 0.5 < x[0] < 1 and remaining[0]:  # only after the first step
            remaining[0] -= 1
            return x * float("nan")
        return x

    problem = ag.Problem(gradient=gradient, loss=lambda x: x @ x / 2, x0=[1.0], n_workers=1)
    options = {"workers": ag.Virtual("fixed"), "max_nonfinite": None, "evaluate_every": None}
    run = ag.train(problem, "pure", 0.1, steps=3, **options)
    print_failures(SimpleNamespace(record=dict), run)
    assert capsys.readouterr().out.startswith(text)
