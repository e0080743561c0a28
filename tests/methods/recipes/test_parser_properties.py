"""Property tests of the recipe parser on generated and malformed strings."""

from __future__ import annotations

import itertools
import warnings

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from asgrad.errors import AsgradError, AsgradWarning
from asgrad.methods.recipes import parse_recipe, parse_recipes

pytestmark = pytest.mark.slow

STARTS = ["", "pure", "pure:wait=", "ringmaster:", "pure+clip:", "sync+heavy-ball:", "d-psgd:"]
TOKENS = [
    *'+:,=|/" \\\n.-012',
    *("clip", "koloskova", "ring", "wait", "max_delay", "momentum", "true", "none"),
    *("nan", "inf", "1e999", "0.5", "9" * 30, "é"),
]


@settings(max_examples=500, deadline=None, derandomize=True)
@given(st.sampled_from(STARTS), st.lists(st.sampled_from(TOKENS), max_size=6))
def test_any_text_gives_recipes_or_one_line_error(start, tokens):
    with warnings.catch_warnings(action="ignore", category=AsgradWarning):
        try:
            recipes = parse_recipes("test", start + "".join(tokens))
        except AsgradError as error:
            message = str(error)
        else:
            assert recipes
            assert [parse_recipe("test", recipe.label) for recipe in recipes] == recipes
            return
    assert len(message.splitlines()) == 1


@settings(max_examples=50, deadline=None, derandomize=True)
@given(
    waits=st.lists(st.integers(1, 99), min_size=1, max_size=3),
    thresholds=st.lists(st.floats(1e-30, 1e30), min_size=1, max_size=3),
    space=st.sampled_from(["", " "]),
)
def test_alternatives_expand_to_their_product(waits, thresholds, space):
    first, second = ("|".join(map(repr, values)) for values in (waits, thresholds))
    recipes = parse_recipes("test", f"pure:wait={first}{space}+{space}clip:{second}")
    values = [(recipe.method.wait, recipe.encoder.threshold) for recipe in recipes]
    assert values == list(itertools.product(waits, thresholds))
