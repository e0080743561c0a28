"""Tests of the HTML report in Chromium, skipped if it is not installed.

No driver is needed: use_page.js is injected into the page, operates its controls and stores its
observations in the document, which Chromium prints.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from html import unescape
from pathlib import Path
from urllib.parse import unquote

import numpy as np
import pytest

import asgrad as ag
from asgrad.report import write_page

pytestmark = pytest.mark.slow

CHROMIUM = shutil.which("chromium") or shutil.which("google-chrome")


@pytest.fixture(scope="module")
def observed(tmp_path_factory):
    """Return the observations of use_page.js for a comparison's report."""
    if CHROMIUM is None:
        pytest.skip("Chromium is not installed")
    pytest.importorskip("plotly")
    problem = ag.problems.Quadratic(np.ones(3), n_workers=3, noise=0.1)
    folder = tmp_path_factory.mktemp("browser")
    names = [f"gpu-{i}.a-long-way.from.here" for i in (1, 2, 3)]
    rows = "".join(f"{name},{i}\n" for i, name in enumerate(names, 1))
    (folder / "times.csv").write_text(f"worker,seconds\n{rows}")
    run = ag.compare(
        problem, ag.times.FromTable(folder / "times.csv"), ["sync", "pure"], stepsizes=[0.1, 0.2],
        seeds=2, until_time=9000, evaluations=10,
    )  # fmt: skip
    page = write_page(run, folder / "page.html")
    script = Path(__file__).with_name("use_page.js").read_text("utf-8")
    text = page.read_text("utf-8").replace("<head>", f"<head><script>{script}</script>", 1)
    page.write_text(text, "utf-8")
    options = [
        "--headless", "--disable-gpu", "--disable-background-networking", "--disable-sync",
        "--disable-component-update", f"--user-data-dir={folder / 'profile'}",
        "--window-size=1280,9000", "--virtual-time-budget=60000", "--dump-dom",
    ]  # fmt: skip
    if os.geteuid() == 0:
        options.append("--no-sandbox")
    command = [CHROMIUM, *options, page.as_uri()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    match = re.search('data-result="([^"]*)"', done.stdout)
    assert match, done.stderr[-2000:]
    return json.loads(unescape(match[1]))


def test_all_charts_render_without_errors(observed):
    assert observed["errors"] == []
    assert observed["empty"] == 0
    assert observed["unreachable"] == 0


def test_long_worker_names_are_readable(observed):
    assert observed["covered"] == []


def test_controls_update_charts(observed):
    norm, last = "gradient norm ‖∇f(x)‖", "gradients computed"
    assert observed["axes"] == [
        ["time (s)", norm], ["server step", norm], [last, norm],
        [last, norm], [last, "loss"], *[[last, "loss"]] * 3,
    ]  # fmt: skip
    assert set(observed["tables"]) == {1}
    assert observed["hidden"] == ["false", 1]
    first, *windows, full = observed["notes"]
    assert full.startswith("Bars show time fractions in bins of")
    assert len(windows) == 3
    assert all(note.startswith("Each bar is one job") for note in [first, *windows])
    assert len(set(observed["paper"])) == 2


def test_downloaded_chart_has_a_legend(observed):
    name, image = observed["download"]
    assert re.fullmatch(r"[\w-]+", name)
    assert image.startswith("data:image/svg+xml")
    assert unquote(image).count('class="legendtext"') == 1  # the other method was hidden


def test_shared_range_follows_the_scale(observed):
    np.testing.assert_allclose(observed["shared"], [[-0.1, 2.1], [-5, 105]])


def test_dark_theme_prints_in_light_colors(observed):
    dark, printed, after = observed["inks"]
    assert printed != dark == after


def test_log_ticks_are_full_numbers_and_fit_on_a_phone(observed):
    """At 30 pixels per decade every second one is labeled; within a decade, 2 and 5 are."""
    wide, long, short = observed["names"]
    assert wide == ["3", "10", "30", "100", "300", "1000"]
    assert long == [f"10<sup>{power}</sup>" for power in ("−4", "−2", "0", "2")]
    assert short == ["100", "200", "500"]


def test_navigation_fits_on_one_line(observed):
    assert observed["navigationLines"] == 1


def test_wheel_and_pinch_zoom(observed):
    """One wheel event zooms by at most e^(1/2) around the pointer.

    Pinching from 1/4 and 1/2 of the axis to its ends shows that range.
    """
    half = 0.5 * np.exp(-0.5)
    full, zoomed, pinched = [0, 1], [0.5 - half, 0.5 + half], [0.25, 0.5]
    ranges = [full, zoomed, full, full, pinched, pinched]
    assert [taken for taken, *_ in observed["ranges"]] == [False, True, True, False, True, False]
    np.testing.assert_allclose([seen for _, *seen in observed["ranges"]], ranges, atol=0.01)
