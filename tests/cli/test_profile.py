"""Tests of `asgrad profile`."""

from __future__ import annotations

import json
import os
import shlex
import signal
import sys
from contextlib import nullcontext
from types import SimpleNamespace

import numpy as np
import pytest

import asgrad as ag
from asgrad.cli import main
from asgrad.training import from_config, profile_check
from cli.helpers import asgrad, get_error

pytestmark = pytest.mark.slow


def test_measured_times_feed_compare(tmp_path):
    folder = tmp_path / "profile"
    result = asgrad("profile", "--workers", "2", "--seconds", "1", "--slowdown", "1,30",
                  "--out", str(folder))  # fmt: skip
    assert result.returncode == 0, result.stderr
    rows = [line.split() for line in result.stdout.splitlines()[3:5]]
    assert [row[0] for row in rows] == ["0", "1"]
    assert float(rows[1][-1]) > 3
    assert f"--times from-run:run={folder}" in result.stdout
    compared = asgrad("compare", "--workers", "2", "--times", "from-run", str(folder),
                      "--until-time", "0.05", "--methods", "pure sync", "--seeds", "1",
                      "--stepsizes", "0.1", "--out", str(tmp_path / "run"))  # fmt: skip
    assert compared.returncode == 0, compared.stderr
    again = ("profile", "--workers", "3", "--out", str(folder))
    assert "already holds a trace" in get_error(*again)
    assert asgrad(*again, "--seconds", "0.2", "--overwrite").returncode == 0
    assert ag.Trace.load(folder).n_workers == 3
    text = get_error(*again, "--seconds", "1e-7", "--overwrite")
    assert "delivered nothing in" in text
    assert "--seconds" in text
    assert ag.Trace.load(folder).n_jobs > 3  # the old one is still there
    (folder / "header.json").unlink()
    assert "was left unchanged" in get_error("profile", "--seconds", "0.2", "--out", str(folder))
    traces = tmp_path / "run" / "traces"
    (traces.parent / "trace").mkdir()
    next(traces.glob("*")).rename(traces.parent / "trace")
    assert "was left unchanged" in get_error("profile", "--out", str(traces.parent / "trace"))


@pytest.mark.long
@pytest.mark.parametrize("out", [None, "a, b=c:d 'e'"])
def test_suggested_command_runs(out, capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    small = ["--workers", "2", "--seconds", "0.3", *(["--out", out] if out else [])]
    for name in ("runs/profile", "runs/profile-2")[: 1 if out else 2]:
        monkeypatch.setattr(sys, "argv", ["asgrad", "profile", *small])
        with pytest.raises(SystemExit) as ended:
            main()
        assert not ended.value.code
        output = capsys.readouterr().out.strip().splitlines()[-1]
        assert ag.Trace.load(out or name).n_jobs > 2
    command = shlex.split(output.partition("asgrad ")[2])
    assert command[-1].endswith(("runs/profile-2", f'run="{out}"'))
    monkeypatch.setattr(
        sys, "argv", ["asgrad", *command, "--methods", "pure", "--seeds", "1", "--stepsizes", "0.1",
                      "--until-time", "0.01"],
    )  # fmt: skip
    with pytest.raises(SystemExit) as ended:
        main()
    assert not ended.value.code


def test_interrupted_profile_keeps_complete_one(tmp_path, monkeypatch):
    seen: set[int] = set()

    def press(job):
        if len(seen) < 2:
            seen.add(job.worker)
            if len(seen) == 2:  # only once: a second Ctrl-C would abort
                os.kill(os.getpid(), signal.SIGINT)

    folder = tmp_path / "profile"
    small = ["profile", "--workers", "2", "--out", str(folder)]
    assert asgrad(*small, "--seconds", "0.2").returncode == 0
    complete = ag.Trace.load(folder)
    line = lambda reporter, title: nullcontext({"on_arrival": press})  # noqa: E731
    monkeypatch.setattr("asgrad.cli.reporter.Reporter.training_progress", line)
    result = asgrad(*small, "--seconds", "60", "--overwrite")
    assert result.returncode == 130, result.stderr
    assert "interrupted" in result.stderr
    assert f"from-run:run={folder}-interrupted" in result.stdout
    assert ag.Trace.load(folder).equals(complete)
    assert ag.Trace.load(f"{folder}-interrupted").n_jobs > 2


CHECK = "profile", "--check", "--workers", "2", "--method", "pure+adam", "--seconds", "400"


@pytest.fixture
def real_times(monkeypatch, tmp_path):
    """Replace the real runs with simulations; return their times by recipe."""
    times = {"pure": "fixed:1", "pure+adam": "fixed:1+server:step=0.25"}
    times["sync+adam"] = times["pure+adam"]

    def time_recipe(config, problem, recipe, seconds, **callbacks):
        if isinstance(own := times[recipe.label], BaseException):
            raise own
        trace = ag.simulate(recipe, own, n_workers=2, until_time=seconds)
        return SimpleNamespace(trace=trace, status="time", failures=[], n_nonfinite=0)

    for module in (from_config, profile_check):
        monkeypatch.setattr(module, "time_recipe", time_recipe)
    monkeypatch.chdir(tmp_path)
    return times


def test_check_measures_the_step_and_advise_uses_it(real_times, monkeypatch):
    result = asgrad(*CHECK, "--json")
    record = json.loads(result.stdout)
    assert record["times"].endswith("runs/profile,skip=1+per-gradient+server:step=0.25")
    for name, speed in {"pure": 2 / 1.25, "sync": 1 / 1.25}.items():
        assert list(record["steps_per_second"][name].values()) == pytest.approx([speed] * 2, 0.01)
    assert "differ" not in result.stderr

    def advise(times, *arguments, **options):
        raise ag.AsgradError(times)

    monkeypatch.setattr("asgrad.experiments.advise", advise)
    os.rename("runs/profile", "moved")
    assert get_error("advise", "moved").endswith("moved,skip=1+per-gradient+server:step=0.25")
    assert get_error("advise", "moved", "--graph", "ring").endswith("moved,skip=1")


def test_check_keeps_the_order_of_slow_periods(real_times):
    class SlowAtFirst(ag.Times):
        def seconds(self, worker, draw, start):
            return 3.0 if start < 60 else 1.0

    real_times["pure"] = SlowAtFirst()
    assert "skip=1,ordered=true+server" in json.loads(asgrad(*CHECK, "--json").stdout)["times"]


def test_step_of_a_busy_server_excludes_its_queue():
    # Four workers take turns at a server with steps of 1 s, and each waits for 3.5 s.
    starts = np.arange(20.0)
    jobs = SimpleNamespace(worker=np.arange(20) % 4, start_time=starts, arrival_time=starts + 0.5)
    assert profile_check.measure_step(SimpleNamespace(jobs=jobs, step_times=starts + 4)) == 1


def test_check_keeps_the_job_size_of_local_sgd(real_times):
    recipes = "local-sgd:n=5", "pure+accumulation:n=5", "sync+accumulation:n=5"
    real_times |= dict.fromkeys(recipes, "fixed:1")
    assert "sync: 0.2 simulated, 0.2 measured" in asgrad(*CHECK, "--method", "local-sgd:n=5").stdout


def test_check_reports_a_poor_prediction(real_times):
    real_times["sync+adam"] = "fixed:2"
    result = asgrad(*CHECK)
    assert result.returncode == 0
    assert "over 25% (+60% for sync)" in result.stderr


@pytest.mark.parametrize(
    ("failure", "code"), [("fixed:90", 2), (ValueError("bad"), 2), (KeyboardInterrupt(), 130)]
)
def test_failed_check_keeps_the_profile(real_times, failure, code):
    real_times["sync+adam"] = failure
    result = asgrad(*CHECK)
    assert result.returncode == code
    assert "The profile is saved in" in result.stderr
    assert ag.Trace.load("runs/profile").n_steps == 800


@pytest.mark.long
def test_check_on_threads(tmp_path):
    result = asgrad(*CHECK, "--seconds", "4", "--slowdown", "1,3", cwd=tmp_path)
    assert result.stdout.strip().endswith(",interrupts=true"), result.stderr


def test_only_slow_periods_are_correlated():
    noise = np.random.default_rng(0).lognormal(0, 0.1, (2, 1000)) * [[1], [9]]
    assert abs(profile_check.correlate_neighbors(list(noise))) < 0.1
    assert profile_check.correlate_neighbors(list(noise * np.repeat([1, 4], 500))) > 0.9
