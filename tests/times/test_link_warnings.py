"""Tests that communication times are right, or that a message states a line that makes them so."""

import warnings
from pathlib import Path

import numpy as np
import pytest

import asgrad as ag
from asgrad.methods.recipes import parse_recipe
from asgrad.times import parse_times
from asgrad.times.measured import find_tables
from cli.helpers import asgrad

pytestmark = pytest.mark.slow

LOCAL = "sync+local-steps:n=10,stepsize=0.1"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def time_step(times, recipe="sync", itemsize=8):
    """Return the seconds of a step of 640 parameters, followed by the lines that warnings state."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        code = parse_recipe("test", recipe).code_bytes
        sized = parse_times("test", times).sized(code, 640, itemsize)
        seconds = ag.simulate(recipe, sized, n_workers=2, steps=1).step_times[0]
    return [round(seconds, 6), *{str(item.message).rpartition(" use ")[2] for item in caught}]


def find_rejected_line(times):
    """Return the worker times that the error for `times` recommends."""
    with pytest.raises(ag.AsgradError) as caught:
        time_step(times)
    return str(caught.value).rpartition(" ")[2]


@pytest.mark.parametrize(
    ("links", "encoder", "itemsize", "right"),
    [
        # 64 values and their 4-byte indices are 15% of 640 float64 values, or 20% in float32.
        ("bandwidth=1e5,download=0", "top-k:k=64", 8, 0.15 * 51.2),
        ("bandwidth=1e5/2e5,download=1e5,latency=1", "top-k:k=64", 8, 3 + 0.15 * 51.2),
        ("server_bandwidth=1e5,download=0", "top-k:share=0.1", 4, 2 * 0.2 * 51.2),
        ("bandwidth=linear,download=0", "top-k:k=64", 8, 0.15 * 5.12e6),
    ],
)
def test_size_keeps_the_share_on_the_real_model(links, encoder, itemsize, right):
    times = f"fixed:0+links:size=5.12e6,{links}"
    assert time_step(times, f"sync+{encoder}", itemsize) == [pytest.approx(right)]


def test_training_and_comparisons_use_the_real_model():
    problem = ag.problems.LeastSquares(np.eye(2, 640), np.ones(2), n_workers=2, batch=None)
    times, recipe = "fixed+links:size=1e7,bandwidth=1e6,download=0", "sync+top-k:k=64"
    run = ag.train(problem, recipe, 0.1, workers=ag.Virtual(times), steps=1)
    compared = ag.compare(problem, times, [recipe], stepsizes=[0.1], steps=1, seeds=1)
    for trace in (run.trace, *compared.traces.values()):
        assert trace.step_times.tolist() == [1 + 0.15 * 10]


@pytest.fixture
def resume_stored_run(monkeypatch):
    """A function that begins a run as release 0.16.0, without checks, and resumes it."""
    problem = ag.problems.LeastSquares(np.eye(2, 640), np.ones(2), n_workers=2, batch=None)

    def resume_stored_run(times, recipe="sync"):
        options = {"workers": ag.Virtual(times), "checkpoints": ag.Checkpoints("run")}
        with monkeypatch.context() as patch:
            patch.setattr("asgrad.training.resume.VERSION", "0.16.0")
            patch.setattr("asgrad.training.run.check_times", lambda *_: None)
            ag.train(problem, recipe, 0.1, steps=1, **options)
        return ag.train(problem, recipe, 0.1, steps=3, resume=True, **options).trace.step_times

    return resume_stored_run


@pytest.mark.parametrize(
    ("condition", "seconds"),
    [("links:size=1e7", 1), ("away:begins=1.7e9", 1), ("links:size=1e7,bandwidth=1e7", 3)],
)
def test_stored_run_resumes_with_its_times(resume_stored_run, no_warnings, condition, seconds):
    assert resume_stored_run(f"fixed+{condition}").tolist() == [seconds, 2 * seconds, 3 * seconds]


def test_stored_run_with_a_compressor_names_the_correction(resume_stored_run):
    with pytest.warns(ag.errors.AsgradWarning, match=r"0\.16\.0, .* on links with a size"):
        resume_stored_run("fixed+links:size=1e7,bandwidth=1e6", "sync+top-k:k=64")


def test_size_that_keeps_the_compression_is_silent():
    times = "fixed:0+links:size=5.12e6,bandwidth=1e5,download=0"
    assert time_step(times, "sync+top-k:share=0.1") == [7.68]
    assert time_step(times, itemsize=4) == [51.2]


@pytest.mark.parametrize(
    ("links", "right"),
    [("upload=8,download=2", 11), ("latency=1,upload=8", 11), ("size=2.5e6", 5)],
)
def test_sizes_without_a_bandwidth(links, right):
    line = find_rejected_line(f"fixed+links:{links}")
    assert time_step(f"fixed+{line}") == [right]


@pytest.mark.parametrize("name", ["bandwidth", "server_bandwidth"])
def test_given_infinite_bandwidth_takes_no_time(name):
    assert time_step(f"fixed+links:size=1e7,{name}=inf") == [1]


@pytest.mark.parametrize(
    ("times", "method"), [("fixed+links:size=8", "sync"), ("fixed", "fedprox+local-steps")]
)
def test_stored_comparison_with_a_rejected_setting_names_the_remedy(times, method, monkeypatch):
    problem = ag.problems.Tridiagonal(4, n_workers=2)
    options = {"stepsizes": [0.1], "steps": 3, "seeds": 1, "out": "run"}
    with monkeypatch.context() as patch:  # an earlier release accepted it
        patch.setattr("asgrad.times.doubts._check_sizes", lambda _: None)
        patch.setattr("asgrad.methods.recipes.ignored_parts.list_ignored_options", lambda _: [])
        ag.compare(problem, times, [method], **options)
    files = {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}
    with pytest.raises(ag.AsgradError, match=r"files are unchanged\. Correct it in a new run"):
        ag.compare(problem, times, [method], resume=True, **options | {"seeds": 2})
    assert files == {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}


def test_compression_of_recorded_messages_names_the_links():
    ag.simulate("pure", "fixed+links:latency=4", n_workers=2, steps=9).save("run")
    seconds, line = time_step("from-run:run", "sync+top-k:share=0.1")
    assert seconds == 9
    assert time_step(line, "sync+top-k:share=0.1") == [4 + 1 + 0.15 * 4]


def test_run_is_silent_where_its_times_are_right(error_line):
    ag.simulate("pure", "fixed+links:latency=4", n_workers=2, steps=9).save("linked")
    ag.simulate("pure", "fixed", n_workers=2, steps=9).save("plain")
    assert time_step("from-run:linked") == [9]
    assert time_step("from-run:plain", LOCAL) == [10]
    assert "no times of uploads" in error_line(lambda: time_step("fixed+uplink:from-run:plain"))


@pytest.mark.parametrize(
    ("header", "kept", "right"),
    [
        ("client_id,compute_time,upload_time,download_time", 1, 7),
        ("worker,seconds,Upload (ms),download_bytes", 1, 1.002),
    ],
)
def test_table_with_columns_of_transfers(header, kept, right):
    Path("log.csv").write_text(f"{header}\n0,1,2,4\n1,1,2,4\n")
    assert time_step("log.csv") == [kept]
    (note,) = ag.times.FromTable("log.csv").notes
    line = note.rpartition(" use ")[2]
    assert time_step(line) == [right]
    assert not any(table.notes for table in find_tables([parse_times("test", line)]))


def test_transfer_column_is_not_guessed_to_be_the_computing_time():
    Path("log.csv").write_text(
        "client,train_time,upload_duration,download_time\n0,1,2,4\n1,1,2,4\n"
    )
    assert time_step(find_rejected_line("log.csv")) == [1 + 2 + 4]
    assert time_step("from-table:log.csv,seconds=upload_duration") == [2]


def test_link_that_reads_the_computing_times():
    Path("log.csv").write_text("worker,seconds,upload\n0,1,2\n1,1,2\n")
    line = find_rejected_line("log.csv+uplink:log.csv")
    assert time_step(f"log.csv{line}") == [1 + 2]


def test_sweep_prints_the_notes_on_a_table():
    Path("log.csv").write_text("worker,seconds,upload\n0,1,2\n1,1,2\n")
    options = "--problem tridiagonal --methods pure --stepsizes 0.1 --seeds 1 --steps 3"
    result = asgrad("sweep", "--times", "log.csv", "--vary", "workers=2,3", *options.split())
    assert result.stdout.count("note: log.csv: ignored 'upload'") == 1, result.stderr
