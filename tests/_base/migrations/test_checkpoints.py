"""Checkpoints of format 7 continue with the options that state their rules."""

from __future__ import annotations

import json
import warnings
from functools import partial

import numpy as np
import pytest

import asgrad as ag
from asgrad._base.files import checksum
from asgrad._base.migrations import checkpoints, served_runs
from asgrad.errors import AsgradWarning
from asgrad.serving.server import run_folder
from asgrad.training.checkpoint import list_checkpoints, load_metadata

pytestmark = pytest.mark.slow

pytest.importorskip("safetensors")


@pytest.fixture
def train(tmp_path):
    problem = ag.problems.Logistic("breast-cancer", n_workers=3, split="dirichlet", batch=4)
    options = {"workers": ag.Virtual("linear"), "checkpoints": ag.Checkpoints(tmp_path)}
    return partial(ag.train, problem, stepsize=0.01, **options)


def downgrade(folder, release, **settings):
    """Rewrite the checkpoints in `folder` as `release` stored them, with other `settings`."""
    for path in folder.glob("step-*/checkpoint.json"):
        head = json.loads(path.read_text())
        del head["head_checksum"], head["settings"]["first_release"]
        head |= {"version": 7, "asgrad_version": release, "settings": head["settings"] | settings}
        path.write_text(json.dumps(head | {"head_checksum": checksum(head)}))


def test_pending_gradients_are_clipped():
    gradients = np.array([[[3.0], [4.0]], [[0.3], [0.4]]])
    clipped = checkpoints._clip_pending(gradients, "clip:threshold=2.5")
    assert clipped[:, :, 0].tolist() == [[1.5, 2.0], [0.3, 0.4]]


@pytest.mark.usefixtures("no_warnings")
@pytest.mark.parametrize(
    ("stored", "option", "keys"),
    [
        ("fedbuff:size=2,concurrency=2", ",sampling=queue", {}),
        (
            "fedavg:weighted=true,concurrency=2+heavy-ball",
            "+sample-weights:normalize=all",
            {"corrected_recipe": True},
        ),
    ],
)
def test_error_names_the_label_that_resumes(train, tmp_path, error_line, stored, option, keys):
    train(stored + option, steps=4)
    downgrade(tmp_path, "0.4.0", recipe=stored, **keys)
    message = error_line(lambda: train(stored, steps=8, resume=True))
    label = message.partition("recipe = ")[2].partition(", this one")[0]
    expected = train(stored + option, steps=8, checkpoints=None)
    np.testing.assert_array_equal(train(label, steps=8, resume=True).model, expected.model)


@pytest.mark.usefixtures("no_warnings")
@pytest.mark.parametrize(
    ("recipe", "keys"),
    [
        ("fedavg:weighted=true", {}),  # without sampling, no release marked it
        ("fedavg:weighted=true,concurrency=2", {"corrected_rounds": True}),
        ("fedbuff:size=2,concurrency=2", {"corrected_recipe": True}),
    ],
)
def test_run_with_the_current_rules_keeps_its_label(train, tmp_path, recipe, keys):
    train(recipe, steps=4)
    downgrade(tmp_path, "0.16.0", **keys)
    expected = train(recipe, steps=8, checkpoints=None)
    np.testing.assert_array_equal(train(recipe, steps=8, resume=True).model, expected.model)
    assert load_metadata(list_checkpoints(tmp_path)[-1])["settings"]["first_release"] == "0.16.0"


def test_stored_keys_tell_that_a_run_began_before_a_correction(train, tmp_path):
    train("sync+scaffold", steps=2)
    downgrade(tmp_path, "0.16.0")  # it resumed a run of 0.3.0, and so stored no mark
    for steps in (4, 6):
        with pytest.warns(AsgradWarning, match=r"current rules.*0\.3\.0 or earlier.*estimator"):
            train("sync+scaffold", steps=steps, resume=True)


@pytest.mark.usefixtures("no_warnings")
def test_run_after_the_correction_resumes_silently(train, tmp_path):
    train("sync+scaffold", steps=2)
    downgrade(tmp_path, "0.4.0", corrected_recipe=True)
    assert train("sync+scaffold", steps=4, resume=True).trace.n_steps == 4


def test_new_checkpoint_names_its_first_release(train, tmp_path):
    train("sync", steps=1)
    settings = load_metadata(list_checkpoints(tmp_path)[-1])["settings"]
    assert settings["first_release"] == ag.__version__


def test_served_run_gets_the_options_of_its_checkpoint():
    stored = {"recipe": "fedbuff:size=2,concurrency=2"}
    assert served_runs.upgrade_settings(stored, stored["recipe"]) == stored
    label = "fedbuff:size=2,concurrency=2,sampling=queue"
    assert served_runs.upgrade_settings(stored, label) == {"recipe": label}


@pytest.mark.parametrize(("release", "n_warnings"), [("0.4.0", 1), ("0.5.0", 0)])
def test_served_run_names_its_corrections(train, tmp_path, monkeypatch, release, n_warnings):
    stored, folder = {"recipe": "pure"}, tmp_path / "checkpoints"
    train("pure", steps=2, checkpoints=ag.Checkpoints(folder))
    downgrade(folder, release)
    monkeypatch.setattr(run_folder, "read_served_json", lambda _: {"settings": stored})
    with warnings.catch_warnings(record=True, action="always") as caught:
        assert run_folder.read_settings(tmp_path) == stored
    assert ["corrected long rounds" in str(each.message) for each in caught] == [True] * n_warnings
