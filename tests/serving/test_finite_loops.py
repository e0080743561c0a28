"""Finite loops and a shared schedule, with real processes of unequal speed and different data."""

import json

import numpy as np
import pytest
import torch

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.serving.server.run_folder import verify_served_run
from serving import finite_script

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("Ray"),
]


def launch(folder, *arguments, **options):
    run = ag.launch(finite_script.__file__, 2, [folder, *arguments], out=folder / "run", **options)
    copies = [json.loads((folder / f"{rank}.json").read_text()) for rank in range(2)]
    assert [copy["index"] for copy in copies] == [0, 1]
    assert sum(copy["is_leader"] for copy in copies) == 1
    for copy in copies:
        assert copy["done"]
        assert copy["weight"] == run.state_dict()["weight"].tolist()
    assert verify_served_run(run.folder)[-1] == run.trace.n_steps
    return run, copies


def get_accuracies(run):
    """Return the accuracy on the classes of each worker."""
    state, (inputs, labels) = run.state_dict(), finite_script.make_batch(torch.arange(2000) % 4)
    is_right = ((inputs @ state["weight"].T + state["bias"]).argmax(1) == labels).float()
    return is_right[labels < 2].mean().item(), is_right[labels >= 2].mean().item()


def test_lone_straggler_does_not_erase_the_fast_workers_classes(tmp_path):
    with pytest.warns(AsgradWarning, match="after a worker's loop had ended"):
        run, _ = launch(tmp_path)
    assert [worker.steps for worker in run.workers] == [finite_script.N_STEPS] * 2
    assert min(get_accuracies(run)) > 0.5


@pytest.mark.long
def test_workers_share_one_budget_and_one_schedule(tmp_path):
    run, copies = launch(tmp_path, "shared", own_data=True)
    fast, slow = (np.array(copy["rates"]).T for copy in copies)
    assert run.status == "budget"
    assert 300 <= sum(worker.steps for worker in run.workers) < 330
    assert fast.shape[1] > 2 * slow.shape[1]
    np.testing.assert_allclose(slow[1], np.interp(slow[0], *fast), atol=0.015)
    assert max(fast[1, -1], slow[1, -1]) < 0.003
    assert min(get_accuracies(run)) > 0.8
