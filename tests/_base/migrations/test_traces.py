"""Stored traces state the rules that their release implied, and name later corrections."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

import asgrad as ag
from asgrad.errors import AsgradWarning

pytestmark = pytest.mark.slow


@pytest.fixture
def reload(tmp_path):
    def reload(simulated, release=ag.__version__, **fields):
        trace = ag.simulate(simulated, "linear", n_workers=2, steps=2)
        header = replace(trace.header, versions={"asgrad": release}, **fields)
        return ag.Trace.load(replace(trace, header=header).save(tmp_path / "trace"))

    return reload


def test_fadas_of_the_authors_keeps_its_decay(reload):
    label = "fadas:size=2,rule=authors"
    assert reload(label, "0.1.0", recipe=label).header.recipe == f"{label},decay=0.999"
    assert reload(label).header.recipe == f"{label},decay=0.99"


@pytest.mark.parametrize("release", ["0.4.0", "0.16.0"])
def test_unmarked_rounds_keep_their_sample_weights(reload, release):
    label = "fedavg:weighted=true,concurrency=2"
    old = reload(label, release, constants={})
    assert old.header.recipe == f"{label}+sample-weights:normalize=all"
    assert reload(label, "0.16.0").header.recipe == reload(label).header.recipe == label


def test_only_an_old_trace_is_unfused(reload):
    assert json.loads(reload("pure", "0.5.0").header.readings) == {"arithmetic": {"fused": False}}
    assert reload("pure", "0.6.0").header.readings == reload("pure").header.readings == ""


def test_reading_that_names_an_old_reader_is_dropped(reload):
    readings = json.dumps({"0badc0de": {"legacy": True}, "600dc0de": {"summaries": []}})
    header = reload("pure", "0.16.0", readings=readings).header
    assert json.loads(header.readings).keys() == {"600dc0de", "preparation"}
    assert json.loads(header.readings)["600dc0de"] == {"summaries": []}


def test_replay_names_the_correction_that_may_apply(reload, recwarn):
    problem = ag.problems.Tridiagonal(3, n_workers=2)
    ag.replay(reload("sync+scaffold", "0.4.0"), problem, 0.1)
    ag.replay(reload("sync", "0.3.0"), problem, 0.1)
    assert not recwarn
    with pytest.warns(AsgradWarning, match=r"began with asgrad 0\.3\.0.*estimator's state"):
        ag.replay(reload("sync+scaffold", "0.3.0"), problem, 0.1)


def test_constants_keep_their_stored_key(reload, tmp_path):
    trace = reload("pure", constants={"concurrency": 2})
    stored = json.loads((tmp_path / "trace" / "header.json").read_text("utf-8"))
    assert "constants" not in stored
    assert stored["bound"] == trace.header.constants == {"concurrency": 2}
