"""Every recipe part on tensors against its kernel, on a problem with known gradients."""

import numpy as np
import pytest

torch = pytest.importorskip("torch")

import asgrad as ag  # noqa: E402
from asgrad.engine.replay.tensors.calls import RULES  # noqa: E402
from asgrad.engine.replay.tensors.wire_formats import round_to_format  # noqa: E402
from asgrad.methods.parts.encoders.chained import chain_stages  # noqa: E402
from asgrad.methods.parts.encoders.download_compression import publish_model  # noqa: E402
from asgrad.methods.parts.encoders.wire_formats import FORMATS  # noqa: E402
from engine.replay.tensors import recipes  # noqa: E402
from support.wire_reference import rounded  # noqa: E402

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def pair():
    return recipes.make_pair("cpu")


@pytest.mark.parametrize("recipe", recipes.ON_DEVICE + recipes.ON_HOST, ids=str)
def test_tensors_give_the_model_of_the_kernels(recipe, pair, no_warnings, monkeypatch):
    monkeypatch.setattr("asgrad.engine.replay.tensors.calls.FASTER_ON_CPU", ())
    recipes.assert_same_model(recipe, *pair)


@pytest.mark.parametrize("recipe", ["pure+clip+top-k:0.1,feedback=true", "sync+int2z+download"])
def test_kernels_that_a_cpu_keeps_act_on_its_tensors(recipe, pair):
    recipes.assert_same_model(recipe, *pair)


def test_clipping_survives_squares_that_overflow():
    recipes.assert_clips_huge_gradient("cpu")


def test_every_rule_is_tested():
    kernels = set()
    for recipe in recipes.ON_DEVICE:
        parts = ag.simulate(recipe, "fixed", n_workers=3, steps=1).recipe
        stages = parts.optimizer, parts.correction, *chain_stages(parts.encoder)
        kernels |= {type(part).kernel for part in stages if part}
        kernels |= {publish_model} if parts.download else set()
    assert kernels == set(RULES)


def test_top_k_keeps_the_first_of_equal_magnitudes():
    g = torch.tensor([1.0, -2.0, 2.0, 3.0, 2.0, -2.0])[:, None]
    encoder = ag.encoders.TopK(k=3)
    RULES[type(encoder).kernel](encoder.parameters(), g)
    assert g[:, 0].tolist() == [0, -2, 2, 3, 0, 0]


@pytest.mark.parametrize("scale", [0, 1e-30, 1, 1e30])
@pytest.mark.parametrize("format", FORMATS)
def test_wire_format_matches_the_reference_in_float32(format, scale):
    values = (scale * np.random.default_rng(0).standard_t(4, 4200)).astype(np.float32)
    values[1024:3072:3] = 0  # blocks with zeros, which lean to either side
    values[[1025, 2050]] = 30 * scale, -30 * scale
    actual = torch.tensor(values)
    round_to_format(FORMATS.index(format), actual)
    np.testing.assert_allclose(actual, rounded(format, values), rtol=1e-5)


@pytest.mark.parametrize("bad", [np.nan, np.inf])
@pytest.mark.parametrize("format", range(len(FORMATS)))
def test_wire_format_does_not_hide_divergence(format, bad):
    values = torch.tensor([1.0, bad, -2.0, 0.0])
    round_to_format(format, values)
    assert not values.isfinite().all()
