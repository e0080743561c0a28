"""A stored label of FADAS keeps its meaning, although the same string now selects another β₂."""

from dataclasses import replace

import pytest

import asgrad as ag
from asgrad.recipes import parse_recipe


@pytest.mark.parametrize(
    ("label", "decay"),
    [
        ("fadas:rule=authors", 0.999),
        ("fadas:size=2,rule=authors+int8", 0.999),
        ("fadas:rule=authors,decay=0.99", 0.99),
        ("fadas:rule=authors+adam:decay=0.9", 0.9),
        (
            "fadas:rule=authors+amsgrad:decay=0.99,max_delay=1,delay_rule=divide,"
            "bias_correction=true",
            0.99,
        ),
        ("fadas", 0.999),
    ],
)
@pytest.mark.filterwarnings("ignore:.*adam replaces")
def test_stored_label_keeps_its_meaning(label, decay, tmp_path):
    trace = ag.simulate(label, "fixed", n_workers=2, steps=1)
    header = replace(trace.header, recipe=label, versions={"asgrad": "0.1.0"})
    stored = ag.Trace.load(ag.Trace.of(trace.tables, header).save(tmp_path / "trace"))
    assert parse_recipe("test", stored.header.recipe).optimizer.decay == decay
