"""The labels of a sweep's figure leave most of a column to the data."""

from __future__ import annotations

import pytest

from support.sweeps import worker_sweep

pytestmark = pytest.mark.slow


def test_labels_take_under_a_quarter_of_the_width():
    figure = worker_sweep().plot()
    figure.draw_without_rendering()
    assert figure.axes[0].get_yticklabels()[-1].get_text() == "miss"
    assert figure.axes[0].get_position().x0 < 0.25
