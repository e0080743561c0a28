"""Runs that used a rule that a later release corrected, in `corrected/` and `regressions/`.

An old rule that is an option today is written into the label, and the run keeps its numbers. An old
rule that was a fault is gone: the run continues under today's rules and says so, or it raises and
changes no file. The expected models are those that each release computed without an interruption.
"""

import re
import shutil

import numpy as np
import pytest
from numpy.testing import assert_allclose

import asgrad as ag
from asgrad.errors import AsgradWarning
from asgrad.training.stored_run import StoredTraining
from compat.command_line import command, get_error, get_messages
from compat.samples import RELEASES, get_folder
from compat.stored_files import assert_same, read_json, read_table, unchanged

pytestmark = [
    pytest.mark.slow,
    pytest.mark.compat,
    pytest.mark.filterwarnings("ignore:.*workers restart with their state at zero"),
]

COMMITS = {name: commit for commit, name in RELEASES.items()}
OUTAGES = "exponential:scale=1+outages:uptime=20,downtime=1"
FADAS = "fadas:size=2,rule=authors"
QUEUE = "fedbuff:size=2,concurrency=2"
SCAFFOLD = "sync+scaffold:n=2,stepsize=0.1+sample-weights:counts=5/1/1/1"
CORRECTIONS = {"unused": "PyTorch modules", "lambda": "PyTorch modules", "views": "PyTorch modules"}
CORRECTIONS |= {"dropout": "memory format", "setter": "your own classes"}
CORRECTIONS |= {"state": "estimator's state"}
"""Words by which a message names the correction that concerns each run."""


class Damped(ag.Aggregator):
    factor = gain = 1.0

    def set_factor(self, factor):
        self.factor = factor
        assert 0 < self.factor <= 1

    def direction(self, server, total):
        return self.gain * self.factor * total


def make_arguments(run):
    """Return the arguments of `ag.train` with which a run was stored, and its full length."""
    arguments = {"recipe": "pure", "stepsize": 0.05, "workers": ag.Virtual("linear"), "steps": 40}
    if run in ("unused", "lambda", "views", "dropout"):
        pytest.importorskip("torch")
        from compat.own_modules import make_dropout_problem, make_two_layer_problem

        if run == "dropout":
            return arguments | {"problem": make_dropout_problem(), "steps": 9}
        recipe = "pure+sgd:weight_decay=0.5" if run == "unused" else "pure"
        return arguments | {"problem": make_two_layer_problem(run), "recipe": recipe}
    if run in ("fadas", "lpp"):
        problem = ag.problems.Logistic("breast-cancer", n_workers=4, split="label", batch=8)
        own = {"recipe": FADAS} if run == "fadas" else {"workers": ag.SharedMemory(scheme="lpp")}
        return arguments | {"problem": problem} | own
    if run == "setter":
        rule = Damped()
        rule.set_factor(0.2)  # 0.8.0 ignored this value
        rule.gain = 0.5
        functions = {"gradient": lambda x: x, "loss": lambda x: x @ x / 2}
        problem = ag.Problem(**functions, x0=np.ones(1), n_workers=2)
        own = {"recipe": ("fedavg", rule), "stepsize": 1.0, "clients": "steps=2,stepsize=0.1"}
        return arguments | {"problem": problem, "steps": 9} | own
    n_workers = 70 if run == "median" else 4
    problem = ag.problems.Quadratic([1.0, 0.5], n_workers=n_workers, heterogeneity=1.0, noise=0.1)
    recipe = {"queue": QUEUE, "state": SCAFFOLD, "median": "pure+mu2"}[run]
    own = {"recipe": recipe, "stepsize": 0.1, "workers": ag.Virtual(OUTAGES)}
    return arguments | {"problem": problem} | own


def train(run, **changes):
    arguments = make_arguments(run) | changes
    problem, recipe, stepsize = map(arguments.pop, ("problem", "recipe", "stepsize"))
    return ag.train(problem, recipe, stepsize, **arguments)


def get_checkpoints(run):
    return ag.Checkpoints(run if run in ("setter", "dropout") else f"{run}/checkpoints")


def resume(run, **changes):
    return train(run, checkpoints=get_checkpoints(run), resume=True, **changes)


def replay(run, trace):
    arguments = make_arguments(run)
    return ag.replay(trace, arguments["problem"], arguments["stepsize"]).models[:, 0]


def for_runs(*cases):
    """Run a test in a copy of each run, which is given as "RELEASE NAME"."""
    parametrize = pytest.mark.parametrize(("release", "run"), [case.split() for case in cases])
    return lambda test: parametrize(pytest.mark.usefixtures("old_model")(test))


@pytest.fixture
def old_model(release, run, tmp_path, monkeypatch):
    """Work in a new folder with a copy of the run; return the final model under its release."""
    group = "regressions" if run in ("setter", "dropout") else "corrected"
    folder = get_folder(COMMITS[release]) / group
    shutil.copytree(folder / run, tmp_path / run)
    monkeypatch.chdir(tmp_path)
    models = {
        name: model for path in folder.glob("*.json") for name, model in read_json(path).items()
    }
    return models[run].get("model") if isinstance(models.get(run), dict) else models.get(run)


class TestRuleThatIsAnOption:
    @for_runs("0.1c fadas", "0.3.0 queue")
    @pytest.mark.usefixtures("no_warnings")
    def test_replay_keeps_the_numbers(self, run, old_model):
        assert_allclose(replay(run, ag.Trace.load(f"{run}/trace")), old_model, rtol=1e-9)
        assert np.abs(train(run).model - old_model).max() > 1e-3

    @for_runs("0.1c fadas", "0.3.0 queue")
    def test_error_names_the_label_that_resumes_exactly(self, run, old_model, error_line):
        with unchanged("."):
            error = error_line(lambda: resume(run))
        option = "decay=0.999" if run == "fadas" else "sampling=queue"
        label = re.search(rf"[\w:=,]+{option}", error)[0]
        resume(run, recipe=label, steps=30)
        result = resume(run, recipe=label)
        assert_allclose(result.model, old_model, rtol=1e-9)
        saved = ag.Trace.load(result.trace.save("resumed"))
        assert_allclose(replay(run, saved), old_model, rtol=1e-9)

    @pytest.mark.parametrize(
        ("release", "run", "folder", "label"),
        [
            ("0.1c", "fadas", "fadas/training", f"{FADAS},decay=0.999"),
            ("0.3.0", "command-queue", "command-queue", f"{QUEUE},sampling=queue"),
        ],
    )
    @pytest.mark.usefixtures("old_model")
    def test_command_resumes_with_the_option(self, folder, label):
        command(f"train --resume {folder} --steps 40")
        assert "bit for bit" in command(f"verify {folder}")
        command(f"train {folder}/config.toml --method {label} --steps 40 --out fresh")
        assert_same(StoredTraining.load(folder).model, StoredTraining.load("fresh").model, "model")


class TestRuleThatWasAFault:
    @for_runs("0.1b unused", "0.1b lambda", "0.1b views", "0.3.0 state")
    def test_replay_follows_todays_rules_and_says_so(self, run, old_model):
        with pytest.warns(AsgradWarning, match=f"corrected.*{CORRECTIONS[run]}"):
            model = replay(run, ag.Trace.load(f"{run}/trace"))
        if run != "state":  # a new trace differs in the jobs that reset the state of their worker
            assert_allclose(model, train(run).model, rtol=1e-9)
        assert model.size != len(old_model) or np.abs(model - old_model).max() > 1e-6

    @for_runs("0.1b unused", "0.1b lambda", "0.3.0 state", "0.8.0 setter")
    @pytest.mark.filterwarnings("ignore:.*Damped.factor was unset")
    def test_resuming_follows_todays_rules_and_says_so(self, run, old_model):
        with pytest.warns(AsgradWarning, match=f"corrected.*{CORRECTIONS[run]}"):
            result = resume(run)
        assert result.trace.n_steps == make_arguments(run)["steps"]
        assert np.abs(result.model - old_model).max() > 1e-6

    @for_runs("0.1c unused", "0.1c lambda", "0.7.0 setter", "0.8.0 dropout")
    @pytest.mark.filterwarnings("ignore:.*later releases corrected")
    def test_unaffected_run_resumes_to_the_model_of_its_release(self, run, old_model):
        resume(run, steps=make_arguments(run)["steps"] - 3)
        assert_allclose(resume(run).model, old_model, rtol=1e-9)
        assert_allclose(train(run).model, old_model, rtol=1e-9)

    @for_runs("0.1b lpp")
    @pytest.mark.filterwarnings("ignore::asgrad.errors.AsgradWarning")
    def test_run_in_shared_memory_resumes(self, run):
        before = ag.Checkpoints(f"{run}/checkpoints").model
        result = resume(run)
        assert result.trace.n_steps == 40
        problem = make_arguments(run)["problem"]
        assert problem.loss(result.model) < problem.loss(before)

    @for_runs("0.3.0 median", "0.7.0 dropout", "0.1b views")
    @pytest.mark.filterwarnings("ignore:.*later releases corrected")
    def test_state_that_does_not_fit_raises(self, run, error_line):
        with unchanged("."):
            error = error_line(lambda: resume(run))
        assert "x0=checkpoints.model" in error
        if run == "dropout":  # its fingerprint differs, which would otherwise blame the data
            assert CORRECTIONS[run] in error

    @for_runs("0.3.0 median", "0.7.0 dropout")
    def test_model_continues_in_a_new_run(self, run):
        model = get_checkpoints(run).model
        result = train(run, x0=model, steps=1, stepsize=1e-14)
        assert_allclose(result.model, model, rtol=1e-9)

    @for_runs("0.4.0 command-rounds")
    def test_rounds_with_outages_verify_but_cannot_resume(self, run):
        with unchanged("."):
            assert "bit for bit" in command(f"verify {run}")
            assert "x0" in get_error(f"train --resume {run} --steps 40")

    @for_runs("0.3.0 command-state")
    def test_verify_names_the_release_that_can_verify(self, run):
        with unchanged("."):
            assert "0.3.0" in get_error(f"verify {run}")
        assert CORRECTIONS["state"] in get_messages(f"train --resume {run} --steps 40")
        assert "0.3.0" in get_error(f"verify {run}")


class TestOutdatedRunFromPython:
    """Repeating the call returns the numbers of the old rule, and nothing can be added to them."""

    @for_runs("0.1b unused", "0.1c unused", "0.1c fadas")
    def test_comparison(self, run, error_line):
        def compare(stepsizes):
            options = {"steps": 40, "seeds": 1, "evaluations": 2, "out": folder, "resume": True}
            options["ignore_changes"] = run == "unused"  # its module is the user's code
            problem, recipes = arguments["problem"], [arguments["recipe"]]
            return ag.compare(problem, "linear", recipes, stepsizes=stepsizes, **options)

        arguments, folder = make_arguments(run), f"{run}/comparison"
        with unchanged("."):
            with pytest.warns(AsgradWarning, match="stored result"):
                losses = compare([0.05]).to_frame()["loss"].tolist()
            assert "cannot extend" in error_line(lambda: compare([0.05, 0.1]))
        assert_same(losses, read_table(f"{folder}/metrics.parquet")["loss"], "the loss")

    @for_runs("0.3.0 sweep")
    def test_sweep(self, run, old_model, error_line):
        def sweep(steps, **options):
            options |= {"stepsizes": [0.1], "seeds": 1, "evaluations": 2, "metric": "loss"}
            arguments = make_arguments("queue")["problem"], OUTAGES, [QUEUE, SCAFFOLD]
            return ag.sweep(*arguments, vary={"steps": steps}, out=run, resume=True, **options)

        stored = read_table(f"{run}/points/steps=20/comparison/metrics.parquet")["loss"]
        for options in ({}, {"protocol": "staged"}):
            with unchanged("."), pytest.warns(AsgradWarning, match="stored result"):
                (point,) = sweep([20], **options).points
            assert_same(point.comparison.to_frame()["loss"].tolist(), stored, "the loss")
        with unchanged("."):
            assert "cannot extend" in error_line(lambda: sweep([20, 30]))
