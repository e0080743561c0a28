"""A correction never changes a stored run silently: the run keeps its arithmetic, or warns.

The expected values are those that the releases computed; see corrected_runs.py.
"""

import json
import shutil
import warnings
from contextlib import suppress
from dataclasses import dataclass

import numpy as np
import pytest
from numpy.testing import assert_allclose

import asgrad as ag
from asgrad._utils.files import read_json, write_json
from asgrad.errors import AsgradWarning
from asgrad.training.stored_run import StoredTraining
from compat.command_line import command
from compat.corrected_runs import FADAS, RECIPES, STEPS, STEPSIZE, compare, make_problem, train
from compat.trace_digest import digest
from compat.versions import release_dir

pytestmark = [
    pytest.mark.compat,
    pytest.mark.filterwarnings("ignore:the resumed run has fadas"),  # tested separately
]

KEPT = pytest.mark.parametrize(
    ("release", "name"),
    [("5490280c", "unused"), ("414abba2", "unused"), ("414abba2", "lambda"), ("414abba2", "fadas")],
)


@pytest.fixture
def expected(release, name, tmp_path, monkeypatch):
    """Enter a copy of the stored run, and return the results that its release computed."""
    folder = release_dir(release) / "stored" / "corrected"
    monkeypatch.chdir(shutil.copytree(folder / name, tmp_path / name))
    return json.loads((folder / "expected.json").read_text("utf-8"))[name]


def replay(trace, name):
    return ag.replay(trace, make_problem(name), STEPSIZE).models[:, 0]


def resume(name, steps):
    return train(name, steps, checkpoints=ag.Checkpoints("checkpoints"), resume=True)


@pytest.mark.parametrize(("release", "name"), [("5490280c", "unused"), ("414abba2", "fadas")])
def test_new_run_is_corrected(name, expected):
    assert np.abs(train(name, STEPS).model - expected["model"]).max() > 1e-3


@KEPT
def test_replay_keeps_the_arithmetic(name, expected):
    assert_allclose(replay(ag.Trace.load("trace"), name), expected["model"], rtol=1e-9)


@KEPT
def test_resuming_twice_keeps_the_arithmetic(name, expected):
    resume(name, STEPS - 10)
    run = resume(name, STEPS)
    assert_allclose(run.model, expected["model"], rtol=1e-9)
    run.trace.save("resumed")
    assert_allclose(replay(ag.Trace.load("resumed"), name), expected["model"], rtol=1e-9)


@pytest.mark.parametrize(("release", "name"), [("5490280c", "lambda"), ("5490280c", "views")])
@pytest.mark.usefixtures("expected")
def test_replay_of_a_changed_module_warns(name):
    with pytest.warns(AsgradWarning, match="release 0.1b.*lambda.*views"):
        replay(ag.Trace.load("trace"), name)


@pytest.mark.parametrize(("release", "name"), [("5490280c", "lambda"), ("5490280c", "lpp")])
@pytest.mark.usefixtures("expected")
def test_resuming_warns_once_if_the_arithmetic_is_gone(name):
    with pytest.warns(AsgradWarning, match="release 0.1b.*continues differently"):
        resume(name, STEPS)
    with warnings.catch_warnings(record=True, action="always") as caught:
        resume(name, STEPS + 10)
    assert not [warning for warning in caught if "release 0.1b" in str(warning.message)]


@pytest.mark.parametrize(("release", "name"), [("5490280c", "views")])
@pytest.mark.usefixtures("expected")
def test_resuming_with_merged_views_is_rejected(name, error_line):
    assert "dim = 12, this one has 8" in error_line(lambda: resume(name, STEPS))


@pytest.mark.parametrize(("release", "name"), [("414abba2", "fadas")])
@pytest.mark.usefixtures("expected")
def test_fadas_keeps_its_label_on_the_command_line(name):
    with pytest.warns(AsgradWarning, match="continues with its decay=0.999"):
        resume(name, STEPS)
    command(f"train --resume training --steps {STEPS}")
    run = StoredTraining.load("training")
    assert run.trace.header.recipe == FADAS
    old = ag.replay(run.trace, run.config.build_problem(), STEPSIZE, recipe=f"{FADAS},decay=0.999")
    assert_allclose(run.model, old.models[:, 0], rtol=1e-9)
    assert "bit for bit" in command("verify training")


@pytest.mark.parametrize(
    ("release", "name"), [("5490280c", "unused"), ("414abba2", "unused"), ("414abba2", "fadas")]
)
def test_extended_comparison_keeps_the_arithmetic(name, expected):
    compare(name, [3 * STEPSIZE], out="comparison", resume=True)
    comparison = compare(name, [2 * STEPSIZE], out="comparison", resume=True)
    (result,) = comparison.results.values()
    assert_allclose(result.loss[-1, :2], expected["losses"], rtol=1e-9)
    (trace,) = ag.Comparison.load("comparison").traces.values()
    assert_allclose(replay(trace, name), expected["model"], rtol=1e-9)


@pytest.mark.parametrize(("release", "name"), [("414abba2", "fadas")])
@pytest.mark.usefixtures("expected")
def test_extended_sweep_keeps_its_results_and_labels():
    def rows():
        frame = ag.Sweep.load("sweep").to_frame()
        return set(frame[["workers", "method", "gradient_norm"]].itertuples(index=False))

    before = rows()
    command("sweep --resume sweep --vary workers=4 --methods sync")
    command("sweep --resume sweep --vary workers=5")
    after = rows()
    assert before < after
    assert {row.method for row in after} == {FADAS, "sync"}


@pytest.mark.parametrize(
    ("name", "change"), [("unused", "weight decay"), ("lambda", "through a lambda"), ("lpp", "")]
)
def test_unfinished_comparison_of_unknown_release_warns(name, change, tmp_path, interrupted):
    def run(**options):
        options |= {"stepsizes": [STEPSIZE], "steps": STEPS, "seeds": 9, "protocol": "grid"}
        recipe = RECIPES.get(name, RECIPES["unused"])
        recording = warnings.catch_warnings(record=True, action="always")
        with recording as caught, suppress(KeyboardInterrupt):
            ag.compare(make_problem(name), "linear", [recipe], out=tmp_path / "c", **options)
        return [
            str(warning.message) for warning in caught if "release 0.1b" in str(warning.message)
        ]

    with interrupted():
        run(threads=1)
    with interrupted():
        assert not run(threads=1, resume=True)
    path = tmp_path / "c-unfinished/run.json"
    write_json(path, read_json(path) | {"schema_version": 3})  # as 5490280c and 414abba2 wrote
    assert [change in text for text in run(resume=True)] == ([True] if change else [])


@pytest.mark.parametrize(("release", "name"), [("5490280c", "unused")])
@pytest.mark.usefixtures("expected")
@pytest.mark.filterwarnings("ignore:.*keeps the regular evaluation times")
def test_corrected_curve_is_not_blamed_on_the_user(name, monkeypatch):
    monkeypatch.setattr(
        "asgrad.experiments.comparison.running._edited_code._has_changed", lambda *_, **__: True
    )
    for _ in range(2):
        with pytest.warns(AsgradWarning, match="different curve.*correction.*weight decay"):
            assert compare(name, [STEPSIZE], out="comparison", resume=True).complete


@dataclass
class WaitsForItsClients(ag.Method):
    concurrency: int = 1

    def start(self, server):
        for _ in range(self.concurrency):
            server.assign(server.sample_idle(reassign=False))

    def arrive(self, server, worker, read_step):
        server.apply(1 / (1 + server.step - read_step))
        server.take_step()
        server.assign(server.sample_idle(reassign=False))


@pytest.mark.filterwarnings("ignore:.*fewer than the batch size")
@pytest.mark.parametrize(
    ("method", "work", "recorded"),
    [
        ("minibatch:distinct=false", {"epochs": 2}, "4828ced9bfa7023d"),
        (WaitsForItsClients(), {"steps": 4}, "4471a4405f92755f"),
    ],
)
def test_options_restore_the_earlier_outages(method, work, recorded):
    """The digests are those that release 0.4.0 computed in its program 01_clients.py."""
    options = {"n_workers": 8, "split": "dirichlet", "alpha": 1, "batch": 16}
    problem = ag.problems.Logistic("breast-cancer", **options)
    clients = ag.Clients(concurrency=3, **work)
    workers = ag.Virtual("exponential+outages:uptime=200,downtime=2")
    run = ag.train(problem, method, 0.1, clients=clients, workers=workers, steps=15)
    assert digest(run.trace) == recorded
