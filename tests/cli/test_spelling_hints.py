"""Rejected options name the spelling that works, and a warning is printed once."""

import pytest

import asgrad as ag
from cli.helpers import asgrad, get_error


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("compare --graph ring", "--methods METHOD:graph=VALUE"),
        ("train --max-delay 4", "--method METHOD:max_delay=VALUE"),
        ("compare --bandwidth 1e6", "--times linear+links:bandwidth=VALUE"),
        ("sweep --vary graph=ring,torus", "--vary 'methods=METHOD:graph=A;METHOD:graph=B'"),
        ("sweep --vary bandwidth=1,2", "--vary 'times=linear+links:bandwidth=A;"),
        ("sweep --vary max_delay=1,2 --methods ringmaster", "--vary 'methods=METHOD:max_delay=A;"),
        ("sweep --workers 2,4,8", "use --vary workers=2,4,8"),
        ("simulate pure --times linear+links:bandwidth=10Mbit", "bytes per second (1.25e6 for"),
        ("compare --overwrite true", "--overwrite takes no value"),
        ("run", "Did you mean train? Valid: advise, "),
        ("train --speeds 1,2", "the seconds per gradient, in --times"),
        ("train --delay 3", "Trace.from_delays"),
        ("train --seeds 3", "'--seeds'. Valid: --address, "),
        ("train --target y", "use --label"),
        ("train --alpha 0.1", "--split dirichlet"),
        ("train --method delay-adaptive", "pure+koloskova"),
    ],
)
def test_error_names_the_working_spelling(line, hint, tmp_path):
    assert hint in get_error(*line.split(), cwd=tmp_path)


def test_help_shows_no_value_for_flags():
    assert "bool" not in asgrad("compare", "--help").stdout.lower()


def test_python_reads_lists_of_times_like_the_command_line():
    times = ag.times.parse_times("test", "fixed:1,2,5+links:latency=0,.5,1")
    assert times.components == (ag.times.Fixed([1, 2, 5]), ag.times.Links(latency=[0, 0.5, 1]))


@pytest.mark.slow
@pytest.mark.filterwarnings("always::asgrad.errors.AsgradWarning")
def test_dropped_columns_are_reported_once(tmp_path):
    rows = [f"2026-01-{1 + i % 28:02},{i * 7 % 11 / 3},{i % 2}" for i in range(60)]
    (tmp_path / "data.csv").write_text("\n".join(["day,x,label", *rows]))
    options = (
        "--data data.csv --label label --workers 2 --methods sync --steps 2 --seeds 1 --lr 0.1"
    )
    result = asgrad("compare", *options.split(), cwd=tmp_path)
    assert result.returncode == 0, result.stderr
    assert (result.stdout + result.stderr).count("dropped dates") == 1


def test_parameter_hint_keeps_only_likely_typos():
    assert "--alpha" not in get_error("compare", "--graph", "ring")
    assert "--workers" in get_error("compare", "--worker", "4")  # a parameter of from-table
