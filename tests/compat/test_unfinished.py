"""An unfinished comparison or sweep finishes with the results of a fresh run.

Its stored replays are reused, unless the field `outdated` of the manifest says that today's code
would compute them differently.
"""

import pytest

from asgrad.experiments.comparison.replays import executor
from compat.command_line import command, get_messages
from compat.samples import for_each
from compat.stored_files import assert_same, assert_same_results, read_table

pytestmark = [
    pytest.mark.slow,
    pytest.mark.compat,
    pytest.mark.usefixtures("no_figures"),
    pytest.mark.filterwarnings("always::asgrad.errors.AsgradWarning"),
]


@pytest.fixture
def count_replays(monkeypatch):
    """Return a function that runs a command, and returns its messages and number of replays."""
    replay, sizes = executor.replay_chunk, []

    def record(chunk, *arguments):
        sizes.append(chunk.stepsizes.size)
        return replay(chunk, *arguments)

    def count_replays(line):
        sizes.clear()
        return get_messages(f"{line} --threads 1"), sum(sizes)

    monkeypatch.setattr(executor, "replay_chunk", record)
    return count_replays


@for_each("unfinished comparison", "unfinished sweep")
def test_run_finishes_like_a_fresh_one(name, entry, count_replays):
    folder, verb = name.removesuffix("-unfinished"), entry["command"].split()[0]
    messages, n_resumed = count_replays(f"{verb} --resume {folder}")
    # A resumed run keeps its plain steps, which are no longer the default.
    plain = "" if "--tune-momentum" in entry["command"] else "--no-tune-momentum"
    _, n_fresh = count_replays(f"{entry['command']} {plain} --out fresh")
    assert_same_results(folder, "fresh", entry.get("labels"))
    assert ("computed again" in messages) == entry["outdated"]
    assert 0 < n_resumed <= n_fresh
    assert (n_resumed == n_fresh) == entry["outdated"]
    assert "stored result" not in get_messages(f"{verb} --resume {folder}")


@for_each("cache")
def test_old_cache_does_not_change_a_sweep(name, entry):
    command(f"{entry['command']} --cache {name} --out cached")
    command(f"{entry['command']} --out fresh")
    assert_same_results("cached", "fresh")


@for_each("measured paper")
def test_measured_experiment_keeps_its_runs(name, entry):
    before = read_table(f"{name}/measured.parquet")
    command(f"paper {entry['experiment']} --out {name}", codes=(0, 1))
    after = read_table(f"{name}/measured.parquet")
    assert len(after["loss"]) == entry["runs"]
    for column, values in before.items():
        assert_same(after[column][: len(values)], values, column)
