"""The round lengths that `compare` derives, and the inputs that would make them unfair."""

import json
from dataclasses import dataclass

import numpy as np
import pytest

import asgrad as ag
from asgrad.experiments.comparison.plan_builder import make_plan
from asgrad.experiments.comparison.settings import ComparisonSettings
from asgrad.experiments.comparison.views.table import table_text

# An exchange takes 12 s, and the workers need 1, 1, 2 and 4 s per gradient.
TIMES = "fixed:1,1,2,4+links:latency=6"
NAMES = ["alone", "ddp", "diloco", "streaming-diloco", "async-diloco", "decoupled"]


class Plain(ag.Learner):
    def compute(self, job):
        job.y = job.train(job.x, job.work)
        job.send(job.x - job.y)


class Mean(ag.Aggregator):
    def receive(self, server, message, job):
        return message


def make_problem(split="iid"):
    rng = np.random.default_rng(0)
    features = rng.standard_normal((80, 3))
    labels = (features @ rng.standard_normal((3, 4))).argmax(1)
    return ag.problems.Softmax(features, labels, n_workers=4, split=split, batch=2)


def plan_for(methods, times=TIMES, problem=None, **options):
    options = {"metric": "loss", "until_time": 1000, "tuning_runs": 10} | options
    return make_plan(ComparisonSettings(problem or make_problem(), times, methods, **options), {})


def derive(method, *arguments, **options):
    """Return the derived settings of `method`, such as "job_steps=26"."""
    plan = plan_for([method], *arguments, **options)
    space = plan.get_parameters("", plan.recipes[0])
    settings = space.describe(space.middle).split(",")
    return ",".join(text for text in settings if text.startswith(("job_steps=", "overlap=")))


def compare(methods, times=TIMES, **options):
    options = {"metric": "loss", "until_time": 400, "tuning_runs": 2, "seeds": 1} | options
    return ag.compare(make_problem(), times, methods, evaluations=4, **options)


@pytest.mark.parametrize(
    ("method", "expected"),
    [
        ("ddp", "job_steps=4/4/2/1"),  # 1 + 12/4
        ("diloco", "job_steps=26/26/13/6"),  # 2 + 2 · 12
        (Plain(), "job_steps=26/26/13/6"),
        (("diloco", Mean()), "job_steps=26/26/13/6"),
        ("async-diloco", "job_steps=26"),
        ("decoupled", "job_steps=26"),
        ("streaming-diloco", "job_steps=26/26/12/6,overlap=12"),  # 1 + 12 for each of two fragments
        ("streaming-diloco:fragments=4", "job_steps=52/52/24/12,overlap=12"),
        ("streaming-diloco:overlap=20", "job_steps=40/40/20/10"),
        (("diloco", ag.Clients(accumulate=2)), "job_steps=13/13/6/3"),
        (("ddp", ag.Clients(accumulate=2)), "job_steps=8/8/4/2"),  # one step of the slowest
        (("diloco", ag.Clients(accumulate=16)), "job_steps=4/4/2/1"),
    ],
)
def test_length_follows_the_link_and_the_speeds(method, expected):
    assert derive(method) == expected


@pytest.mark.parametrize(
    ("times", "expected"),
    [
        ("fixed", "2"),
        ("fixed:1,1,2,4", "4/4/2/1"),  # at least one gradient of the slowest worker
        ("exponential:1+per-gradient", "2"),  # noise is no difference in speed
        (f"{TIMES}+outages:uptime=50,downtime=20", "26/26/13/6"),
        ("fixed+links:size=6,bandwidth=2", "14"),  # 3 s in each direction
        ((ag.times.Fixed(), ag.times.Uplink(ag.times.Fixed(5))), "12"),
        ("fixed+links:latency=70", "100"),  # seven exchanges, and a tenth of the budget
        ("fixed+links:latency=900", "100"),  # not even one
    ],
)
def test_length_of_diloco_on_other_times(times, expected):
    assert derive("diloco", times) == f"job_steps={expected}"


@pytest.mark.parametrize("limit", [{}, {"until_time": None, "jobs": 99, "target": 1.0}])
def test_worker_that_never_finishes_does_not_count(limit):
    times = "fixed:1/1/2/inf+links:latency=6"
    assert derive("decoupled", times, **limit) == "job_steps=26"
    assert derive(("pure", Plain()), times, **limit) == "job_steps=26/26/13/1"
    assert derive(("pure", Plain()), times, make_problem("label"), **limit) == "job_steps=14"


def test_only_synchronous_rounds_wait_for_an_extreme_straggler():
    times = "fixed:1,1,1,2000"
    assert derive("decoupled", times) == derive("async-diloco", times) == "job_steps=100"
    assert derive("diloco", times) == "job_steps=2000/2000/2000/1"


def test_limited_server_lengthens_the_rounds():
    """The server needs 4 s for the four uploads, and 4 s for the downloads, but these overlap."""
    length = int(derive("diloco", "fixed+links:size=1,server_bandwidth=1").partition("=")[2])
    assert 2 + 2 * 4 <= length <= 2 + 2 * 8


def test_compression_shortens_the_rounds():
    problem = ag.problems.Tridiagonal(1000, n_workers=4)
    times = "fixed+links:bandwidth=1000"  # 8 s in each direction, or 2 s with 16 bits
    assert derive("diloco", times, problem) == "job_steps=34"
    assert derive("diloco+bf16", times, problem) == "job_steps=22"


def test_unequal_data_get_equal_steps():
    """The exchange takes three gradients of the slowest worker."""
    problem = make_problem("label")
    assert derive("diloco", problem=problem) == "job_steps=8"
    assert derive("ddp", problem=problem) == "job_steps=2"
    assert derive("decoupled", problem=problem) == "job_steps=26"


def test_default_search_starts_with_half_and_double():
    plan = plan_for(["diloco"], tuning_runs=None)
    space = plan.get_parameters("", plan.recipes[0])
    assert space.ranges[-2].values == (13, 26, 52)
    assert plan.has_two_rates(plan.recipes[0])


@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("diloco:local_steps=10", {}),
        ("diloco", {"clients": ag.Clients(steps=10)}),
        ("async-diloco", {"clients": ag.Clients(steps=3, optimizer="sgd")}),
        ("diloco", {"clients": ag.Clients(epochs=1)}),
        ("diloco", {"protocol": "grid", "tuning_runs": None}),
        ("diloco", {"gradients": 400, "until_time": None}),
        ("fedavg", {}),
    ],
)
def test_nothing_is_derived(method, options):
    assert derive(method, **options) == ""


def test_six_names_are_ranked_and_their_tuned_recipes_train():
    clients = ag.Clients(schedule="cosine:warm_up=5", clip=1.0)
    result = compare(NAMES, clients=clients)
    lines = [line for line in str(result).splitlines() if line.startswith("  ")]
    rows = {line.split()[0]: line for line in reversed(lines)}  # those of the first block
    assert " steps " in rows["method"]
    assert "26 to 6" in rows["diloco"]
    assert "4 to 1" in rows["ddp"]
    assert "server steps" in table_text(result, verbose=True)
    for tuned in result.tuning.settings:
        assert not [text for text in tuned.untuned if "steps" in text or "overlap" in text]
        if tuned.method != "alone":
            options = {"clients": clients, "workers": ag.Virtual(TIMES), "until_time": 400}
            run = ag.train(make_problem(), tuned.recipe, tuned.stepsize, **options)
            (ranked,) = result.runs("", tuned.method)
            np.testing.assert_allclose(run.model, ranked.models[:, 0], rtol=1e-12)


def test_latex_omits_the_notes_on_tuning_and_bolds_no_tie():
    """Too few tuning runs leave all methods unbeaten."""
    with pytest.warns(ag.errors.AsgradWarning, match="several values are tuned"):
        result = compare(["streaming-diloco", "decoupled"], seeds=3, until_time=100)
    assert len(result.rankings[0].unbeaten) == 2
    latex, markdown = result.to_latex(), result.to_markdown()
    assert "asgrad's join" in markdown
    assert "never wait also try 0.3" in markdown
    for note in ("Not tuned", "Tuning runs per method", "Further tuning", "Bold"):
        assert note not in latex
    assert "Not tuned" in markdown
    assert "Not tuned" in result.to_latex(verbose=True)
    assert r"\textbf" not in latex


def test_alone_gets_the_fastest_worker_without_links():
    trace = compare(["alone"], "fixed:2,0.5,3,4+links:latency=6").trace("", "alone", 0)
    np.testing.assert_array_equal(trace.step_times, np.arange(1, 801) / 2)
    assert set(trace.jobs.worker) == {0, 1, 2, 3}


@pytest.mark.parametrize(
    ("times", "tolerance"),
    [("fixed:1,1.09,1.09,1.09", 0), ("exponential:1,2,2,4+per-gradient+links:latency=70", 0.1)],
)
def test_alone_does_not_get_the_mean_of_similar_workers(times, tolerance):
    """The second budget has only seven rounds, which cannot tell the workers apart."""
    plan = plan_for(["alone"], times)
    assert plan.sized_times("", plan.recipes[0]).scale == pytest.approx(1, rel=tolerance)


def test_short_budget_finds_the_speeds_of_random_times():
    text = derive("diloco", "exponential:1,2,2,4+per-gradient+links:latency=70")
    steps = [int(n) for n in text.removeprefix("job_steps=").split("/")]
    np.testing.assert_allclose(steps, [100, 50, 50, 25], rtol=0.15)


@pytest.mark.filterwarnings("ignore:compare. several values are tuned")
def test_given_ten_steps_are_another_method(tmp_path):
    compare(["diloco"], out=tmp_path / "run")
    result = compare(["diloco", "diloco:local_steps=10"], out=tmp_path / "run", resume=True)
    assert result.trace("", "diloco", 0).jobs.work[:4].tolist() == [26, 26, 13, 6]
    assert set(result.trace("", "diloco:local_steps=10", 0).jobs.work) == {10}
    asked = json.loads((tmp_path / "run/run.json").read_text())["asked"]
    assert "fixed_steps" not in asked


def test_sweep_derives_a_length_at_each_point():
    vary = {"times": ["fixed+links:latency=1", "fixed+links:latency=3"]}
    options = {"metric": "loss", "until_time": 200, "tuning_runs": 1, "seeds": 1}
    result = ag.sweep(make_problem(), "fixed", ["diloco"], vary=vary, **options)
    traces = [point.comparison.trace("", "diloco", 0) for point in result.points]
    assert [trace.jobs.work[0] for trace in traces] == [6, 14]


@pytest.mark.parametrize(
    ("methods", "options"),
    [
        (["diloco", "fedavg"], {}),
        (["decoupled", "sync"], {"clients": ag.Clients()}),
        (["diloco", Mean()], {"clients": ag.Clients(optimizer="adam")}),
    ],
)
def test_default_steps_beside_derived_ones_are_an_error(methods, options):
    with pytest.raises(ag.AsgradError, match="would keep its default of 10 local steps"):
        plan_for(methods, **options)


@pytest.mark.parametrize("rival", ["diloco", "decoupled", "ddp"])
def test_default_sgd_beside_adam_is_an_error(rival):
    with pytest.raises(ag.AsgradError, match=f"unlike {rival}. Give Plain optimizer="):
        plan_for([rival, Plain()])


@dataclass(frozen=True, kw_only=True)
class WithSGD(Plain):
    optimizer: str = "sgd"


@pytest.mark.parametrize(
    ("methods", "options"),
    [
        (["diloco", "fedavg:local_steps=10"], {}),
        (["diloco", "fedavg"], {"clients": ag.Clients(steps=5)}),
        (["ddp", "fedavg"], {}),
        (["diloco", Plain(optimizer="sgd")], {}),
        (["diloco", Plain(optimizer="adam")], {}),
        (["diloco", WithSGD()], {}),
        (["diloco", Plain()], {"clients": ag.Clients(optimizer="sgd")}),
        (["diloco", Mean()], {}),
    ],
)
def test_chosen_steps_and_optimizers_are_accepted(methods, options):
    assert len(plan_for(methods, **options).recipes) == 2


@pytest.mark.parametrize("rival", ["streaming-diloco", Plain()])
def test_sync_beside_a_learner_takes_no_local_steps(rival):
    assert plan_for(["sync", rival]).recipes[0].work is None
