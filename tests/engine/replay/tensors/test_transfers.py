"""What a replay on tensors moves to and from the emulated device.

The device cannot be unregistered, so one subprocess executes this file as a script.
"""

import json
import os
import subprocess
import sys

import pytest

torch = pytest.importorskip("torch")

import asgrad as ag  # noqa: E402
from engine.replay.tensors import recipes  # noqa: E402

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("tensor_transfers")]
BATCH_BYTES = 4 * 8  # the row numbers of a minibatch


def main():
    from problems.torch import fake_device
    from problems.torch.graph_runs import without_graphs

    fake_device.install()
    # The first uses of a graph read two norms; see `test_graphs_read_nothing_between_checks`.
    state, problem = fake_device.STATE, without_graphs(recipes.make_pair("gpu")[1])

    def count(recipe, steps, evaluations=0):
        state.n_bytes_uploaded = state.n_values_read = state.n_waits = 0
        trace = recipes.simulate(recipe, steps)
        ag.replay(trace, problem, 0.05, evaluations=evaluations)
        return torch.tensor([state.n_bytes_uploaded, state.n_values_read, state.n_waits])

    def count_steps(recipe):
        # Each run checks its new copy of the module once, if it has computed two gradients.
        return (count(recipe, 4) - count(recipe, 2)).tolist()

    count("pure+adam", 2, 1)  # fills the caches
    found = {str(recipe): count_steps(recipe) for recipe in [*recipes.ON_DEVICE, "pure+natural"]}
    found["evaluation"] = (count("pure", 2, 2) - count("pure", 2, 1)).tolist()
    on_cpu = recipes.make_pair("cpu")[0]
    for recipe in "pure+clip+rand-k:0.5", "pure+s-mfac:window=3,damping=1", *recipes.ON_HOST[-3:]:
        recipes.assert_same_model(recipe, on_cpu, problem, steps=3)
    recipes.assert_clips_huge_gradient("gpu")
    print(json.dumps(found))


@pytest.fixture(scope="module")
def transfers(request):
    """The bytes uploaded, the values read and the waits for the device in two steps, by recipe."""
    paths = [str(request.config.rootpath / "tests"), *filter(None, [os.getenv("PYTHONPATH")])]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(paths)}
    done = subprocess.run(
        [sys.executable, __file__], env=environment, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.parametrize("recipe", recipes.ON_DEVICE, ids=str)
def test_step_uploads_only_row_numbers_and_reads_nothing(recipe, transfers):
    n_bytes, n_values, n_waits = transfers[str(recipe)]
    assert n_bytes <= 40 * BATCH_BYTES  # the model has 10,904 bytes
    assert n_values == n_waits == 0


def test_part_without_a_rule_moves_only_its_vector(transfers):
    assert transfers["pure+natural"][:2] == [2 * (8 * 1363 + BATCH_BYTES), 2 * 1363]


def test_evaluation_reads_the_device_once(transfers):
    n_bytes, n_values, n_waits = transfers["evaluation"]
    assert n_bytes <= 24 * 8
    assert 0 < n_values < 100
    assert n_waits == 1


if __name__ == "__main__":
    main()
