"""A pytest plugin that fails a quick test in which asgrad issues an unexpected warning.

The filter "error" does not suffice, because `errors.warn` catches the exception and only shows the
warning. A test expects a warning with `pytest.warns`, or allows it with the mark `filterwarnings`.
"""

import warnings

import pytest

from asgrad import errors

OTHER_SUITES = {"slow", "long", "compat", "soak"}


@pytest.fixture(autouse=True, scope="session")
def _shown_warnings():
    """Record the warnings that would have raised, also those of fixtures that tests share."""
    shown, show = [], errors._show_once

    def record(warning, stacklevel):
        shown.append(str(warning))
        show(warning, stacklevel + 1)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(errors, "_show_once", record)
        yield shown


@pytest.fixture(autouse=True)
def shown_warnings(request, _shown_warnings):
    """Return the test's unexpected warnings, and fail a quick test if any remain at its end."""
    yield _shown_warnings
    shown = _shown_warnings.copy()
    _shown_warnings.clear()
    marks = {mark.name for mark in request.node.iter_markers()}
    if shown and ("no_warnings" in request.fixturenames or not marks & OTHER_SUITES):
        pytest.fail("\n".join(["asgrad warned unexpectedly:", *shown]), pytrace=False)


@pytest.fixture
def no_warnings():
    """Fail a test of any suite if asgrad warns, even if a filter would ignore the warning."""
    with warnings.catch_warnings(action="error", category=errors.AsgradWarning):
        yield


@pytest.fixture
def no_warnings_on_threads(no_warnings):
    """Like `no_warnings`, for a run that may end before each real thread has had its turn."""
    warnings.filterwarnings("ignore", r"train: the run ended without .*too slow\)[^:]*$")
