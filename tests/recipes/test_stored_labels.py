"""A stored label of FADAS keeps its meaning, although the same string now selects another β₂."""

import pytest

from asgrad.recipes import parse_recipe
from asgrad.recipes.stored_labels import as_stored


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
def test_stored_label_keeps_its_text_and_meaning(label, decay):
    recipe = as_stored(parse_recipe("test", label), [label])
    assert (recipe.label, recipe.optimizer.decay) == (label, decay)


@pytest.mark.parametrize("spec", ["fadas:size=3,rule=authors", "fadas:rule=authors,decay=0.5"])
def test_other_recipes_are_not_mistaken_for_the_stored_one(spec):
    recipe = parse_recipe("test", spec)
    assert as_stored(recipe, ["fadas:rule=authors"]) is recipe
