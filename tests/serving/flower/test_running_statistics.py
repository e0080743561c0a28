"""Finding BatchNorm's statistics among named and numbered arrays."""

import numpy as np
import pytest

from asgrad.serving.flower.running_statistics import find_possible_variances, find_statistics

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "names",
    [
        ("bn.weight", "bn.bias", "bn.running_mean", "bn.running_var"),
        ("bn/gamma", "bn/beta", "bn/moving_mean", "bn/moving_variance"),
        ("bn/gamma:0", "bn/beta:0", "bn/moving_mean:0", "bn/moving_variance:0"),
        ("params/bn/scale", "params/bn/bias", "batch_stats/bn/mean", "batch_stats/bn/var"),
    ],
)
def test_statistics_are_found_by_name(names):
    assert find_statistics(dict.fromkeys(names, np.full(3, 0.5))) == list(names[2:])


def test_other_names_of_variances_are_only_watched():
    arrays = dict.fromkeys(["bn._variance", "fc_var.bias", "bn.weight", "invar"], np.ones(3))
    arrays["log_var"] = np.zeros(3)
    assert (find_statistics(arrays), find_possible_variances(arrays)) == ([], ["bn._variance"])


@pytest.mark.parametrize("has_counters", [False, True])
@pytest.mark.parametrize("is_trained", [False, True])
def test_numbered_arrays_of_a_model(has_counters, is_trained):
    """Without counters, the arrays are in the order of Keras. PyTorch's names give the answer."""
    torch = pytest.importorskip("torch")
    nn = torch.nn
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Linear(4, 4), nn.BatchNorm1d(4), nn.TransformerEncoderLayer(4, 1, 4), nn.LayerNorm(4),
        nn.Linear(4, 4), nn.PReLU(4), nn.Linear(4, 4, bias=False), nn.BatchNorm1d(4),
    )  # fmt: skip
    if is_trained:
        model(torch.randn(8, 4))
    state = {n: t for n, t in model.state_dict().items() if has_counters or t.ndim}
    names, arrays = list(state), {str(i): t.numpy() for i, t in enumerate(state.values())}
    statistics = [name for name in names if "running" in name]
    found = [names[int(index)] for index in find_statistics(arrays)]
    assert found == ([] if is_trained and not has_counters else statistics)
    assert [names[int(index)] for index in find_possible_variances(arrays)] == statistics[1::2]
