"""A stored label keeps its meaning, although the same string now selects other defaults."""

from dataclasses import replace

import pytest

import asgrad as ag
from asgrad._base.migrations.recipes import with_stored_defaults
from asgrad.methods.recipes import parse_recipe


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
def test_stored_label_keeps_its_meaning(label, decay, tmp_path):
    trace = ag.simulate("fadas", "fixed", n_workers=2, steps=1)
    header = replace(trace.header, recipe=label, versions={"asgrad": "0.1.0"})
    stored = ag.Trace.load(ag.Trace.of(trace.tables, header).save(tmp_path / "trace"))
    assert parse_recipe("test", stored.header.recipe).optimizer.decay == decay


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("pure+sign", "pure+sign:feedback=false"),
        ("pure+clip+sign+drops+download", "pure+clip+sign:feedback=false+drops+download"),
        ("fedavg+power-sgd", "fedavg+power-sgd:feedback=false"),
        ("sync+power-sgd:rank=2,reuse=false", "sync+power-sgd:rank=2,feedback=false,reuse=false"),
        ("sync+sign+drops:feedback=true", "sync+sign:feedback=false+drops:feedback=true"),
        ("sync+sign:feedback=true", "sync+sign:feedback=true"),
        ("sync+top-k", "sync+top-k"),
        ("fadas", "fadas:rule=cap"),
        ("fadas:size=2,decay=0.9+sign", "fadas:size=2,rule=cap,decay=0.9+sign:feedback=false"),
        ("ringmaster-lmo:max_delay=3+int8", "ringmaster-lmo:max_delay=3,rule=lmo+int8"),
    ],
)
def test_stored_label_states_its_former_defaults(old, new):
    assert with_stored_defaults(old) == new == parse_recipe("test", new).label
    current = parse_recipe("test", old).label
    assert with_stored_defaults(current) == current
