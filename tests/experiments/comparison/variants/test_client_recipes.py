"""`clients` in comparisons, sweeps and commands, and the warnings about recipes."""

import json

import numpy as np
import pytest

import asgrad as ag
from asgrad.errors import AsgradWarning
from compat.command_line import command as run_command

pytestmark = pytest.mark.slow
OPTIONS = {"metric": "loss", "until_time": 80, "seeds": 2, "evaluations": 5}


def make_problem(alpha=1.0, clients=5):
    rng = np.random.default_rng(0)
    features = rng.normal(size=(120, 3))
    data = features, features.argmax(axis=1)
    return ag.problems.Softmax(data, n_workers=clients, split="dirichlet", alpha=alpha, batch=4)


@pytest.mark.long
def test_results_are_those_of_training_on_each_seeds_shards(tmp_path):
    problems = {"low": make_problem(1.0), "high": make_problem(10.0)}
    clients = ag.Clients(concurrency=2, epochs=1, momentum=0.5)
    options = OPTIONS | {"out": tmp_path / "run"}
    ag.compare(problems, "fixed", ["fedavg"], clients=clients, **options)
    ag.compare(problems, "fixed", ["fedbuff"], resume=True, **options)
    result = ag.Comparison.load(options["out"], methods=["fedbuff"])
    assert {key.method for key in result.results} == {"fedavg", "fedbuff"}
    assert result.scenarios[0].baseline == "fedavg"
    assert result.traces["fedbuff", 0].recipe.work.epochs == 1
    for (scenario, method, seed), curves in result.results.items():
        tuned = result.tuning.find(scenario, method)
        assert "stepsize=" in tuned.parameter
        problem = problems[scenario].redraw(seed)
        workers = ag.Virtual("fixed")
        run = ag.train(
            problem, tuned.recipe, tuned.stepsize, workers=workers, until_time=80, seed=seed
        )
        assert curves.loss[-1, 0] == pytest.approx(problem.loss(run.model))
    with pytest.raises(ag.AsgradError, match="clients = concurrency=2"):
        ag.compare(problems, "fixed", ["fedavg"], clients="epochs=2", resume=True, **options)


def test_sweep_takes_varies_and_keeps_clients(tmp_path):
    options = OPTIONS | {"times": "fixed", "methods": ["fedbuff:size=2"], "stepsizes": [1]}

    def list_steps(sweep):
        return [p.comparison.traces["fedbuff:size=2", 0].jobs.work[0] for p in sweep.points]

    varied = {f"{n} steps": ag.Clients(steps=n, stepsize=0.1) for n in (2, 3)}
    assert list_steps(ag.sweep(make_problem(), vary={"clients": varied}, **options)) == [2, 3]
    options["out"] = tmp_path / "sweep"
    clients = "concurrency=2,steps=4,stepsize=0.1"
    ag.sweep(make_problem, vary={"alpha": [1]}, clients=clients, **options)
    assert list_steps(ag.sweep(make_problem, vary={"alpha": [2]}, resume=True, **options)) == [4, 4]


def test_varied_number_of_clients_still_goes_to_the_problem():
    sweep = ag.sweep(make_problem, "fixed", "pure", vary={"clients": [3]}, stepsizes=[1], **OPTIONS)
    assert sweep.points[0].comparison.traces["pure", 0].n_workers == 3


def test_one_list_of_stepsizes_in_two_units_is_rejected(error_line, no_warnings):
    def compare(stepsizes):
        return ag.compare(make_problem(), "fixed", list(rates), stepsizes=stepsizes, **OPTIONS)

    rates = {"fedavg:local_stepsize=0.1": 1.0, "pure": 0.1}
    assert "units differ" in error_line(lambda: compare([1]))
    assert {line.method: line.stepsize for line in compare(rates).lines} == rates


def test_sample_counts_of_one_partition_are_rejected(error_line, no_warnings):
    def compare(weights):
        method = f"fedavg:local_stepsize=0.1+{weights}"
        return ag.compare(make_problem(), "fixed", method, stepsizes=[1], **OPTIONS)

    assert "without counts" in error_line(lambda: compare("sample-weights:counts=1/2/3/4/5"))
    assert compare("sample-weights").complete


@pytest.mark.parametrize(
    ("methods", "words"),
    [
        (["fedavg:local_steps=1/2/3/4/5,local_stepsize=0.1"], "redraws the partition"),
        (["fedbuff:size=1,local_stepsize=0.1"], "is ignored"),
    ],
)
def test_warning_is_stored_with_the_result(methods, words):
    with pytest.warns(AsgradWarning, match=words):
        result = ag.compare(make_problem(), "fixed", methods, stepsizes=[1], **OPTIONS)
    assert words in " ".join(str(result).split())


@pytest.mark.parametrize(
    "command",
    [
        "train --method fedbuff:size=2 --on virtual",
        "compare --methods fedbuff:size=2 --stepsizes 1 --seeds 1",
        "sweep --methods fedbuff:size=2 --stepsizes 1 --seeds 1 --vary workers=4",
    ],
)
def test_command_runs_and_resumes(command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    options = "--clients concurrency=2,epochs=1,stepsize=0.1 --steps 4 --split label --out"
    run_command(f"{command} {options} run")
    more = "--steps 6" if "train" in command else "--seeds 2"
    run_command(f"{command.split()[0]} --resume run {more}")
    recipes = {json.loads(path.read_text())["recipe"] for path in tmp_path.rglob("header.json")}
    work = "local-steps:stepsize=0.1,pseudo_gradient=true,epochs=1"
    assert recipes == {f"fedbuff:size=2,concurrency=2+{work}"}
