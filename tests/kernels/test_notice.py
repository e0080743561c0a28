"""The notice of compilation on standard error."""

import logging

import numba
import pytest

import asgrad as ag
from asgrad._base.progress import may_print_notices
from asgrad.kernels import compiler


def compile_twice(module):
    for _ in range(2):

        def double(x):
            return 2 * x

        double.__module__ = module
        assert numba.njit(pipeline_class=compiler.KernelCompiler)(double)(1) == 2


@pytest.mark.parametrize(
    ("module", "variable", "count"),
    [
        ("asgrad.demo", "OTHER", 1),
        ("script", "OTHER", 0),
        ("asgrad.demo", "RAY_RAYLET_PID", 0),
        ("asgrad.demo", "ASGRAD_RANK", 0),
    ],
)
def test_notice_is_printed_once_for_built_in_kernels(module, variable, count, monkeypatch, capsys):
    monkeypatch.setattr(logging.getLogger("asgrad.kernels"), "propagate", False)
    monkeypatch.setattr("multiprocessing.parent_process", lambda: None)
    monkeypatch.setenv(variable, "1")
    compiler._print_notice.cache_clear()  # as in a new process
    compile_twice(module)
    assert capsys.readouterr().err.count("asgrad: Compiling kernels") == count
    compiler._print_notice()  # as in conftest.py


@pytest.mark.parametrize("progress", [None, False])
def test_only_the_users_progress_option_hides_it(progress):
    seen = set()

    def gradient(x):
        seen.add(may_print_notices())
        return x

    problem = ag.Problem(gradient=gradient, loss=sum, x0=[1.0], n_workers=1)
    seen.clear()
    options = {"stepsizes": [0.1], "seeds": 1, "steps": 2, "metric": "loss", "threads": 2}
    ag.compare(problem, "fixed", "sync", progress=progress, **options)
    assert seen == {progress is None}
    assert may_print_notices()
