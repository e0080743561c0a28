"""Workers in virtual time: `train` over them is `simulate`, then `replay`, bit for bit."""

from __future__ import annotations

import shutil
import signal

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import asgrad as ag
from asgrad._utils.registry import catalogue
from asgrad.errors import AsgradWarning
from asgrad.kernels import compiled
from asgrad.methods import decisions
from asgrad.methods.base import RULE, CompiledMethod, MethodInit
from asgrad.training import StopReason
from asgrad.training.checkpoint import list_checkpoints
from asgrad.training.server.loop import Live

METHODS = [cls() for cls in catalogue(ag.methods).values()] + [
    ag.methods.Pure(wait=2),
    ag.methods.Shuffled(once=True, wait=2),
    ag.methods.Ringmaster(max_delay=2, stop_stale=True),
    ag.methods.Rennala(batch=5, stop_stale=True),
]
TIMES = [
    ag.times.Fixed(scale=[0.1, 0.2, 0.3, 0.7]),  # sums that tie but for rounding: 0.1 + 0.2 > 0.3
    ag.times.Fixed(scale=[0.3, 0.3, 0.3, 0.1]),
    ag.times.Normal(),
    ag.times.Exponential(),
    ag.times.Poisson(scale=0.7),  # whole seconds, often 0
    ag.times.Stragglers(),
]
N = 4


def quadratic() -> ag.Problem:
    """A small problem."""
    return ag.problems.Quadratic(
        np.linspace(0.1, 1.0, 5), n_workers=N, heterogeneity=1.0, noise=0.1
    )


def check(method, times, *, seed=3, **limits):
    """Run it in virtual time; it is what simulate and replay say. Return the run."""
    run = ag.train(
        quadratic(), method, 0.05, workers=ag.Virtual(times), seed=seed, evaluate_every=None,
        **limits,
    )  # fmt: skip
    trace = ag.simulate(method, times, n_workers=N, seed=seed, **limits)
    assert run.trace.header == trace.header
    assert run.trace.equals(trace)
    again = ag.replay(trace, quadratic(), 0.05, evaluations=0)
    np.testing.assert_array_equal(again.models[:, 0], run.model)
    return run


@pytest.mark.parametrize("times", TIMES, ids=lambda times: times.label)
@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.label)
def test_a_run_is_what_simulate_and_replay_say(method, times):
    """Ended by each kind of limit, also where it is met in the middle of a tie, or at once."""
    assert check(method, times, steps=30).status == StopReason.STEPS
    assert check(method, times, jobs=45, seed=4).status == StopReason.JOBS
    assert check(method, times, until_time=4.2).status == StopReason.TIME  # 6 · 0.7
    check(method, times, steps=0)
    check(method, times, jobs=0)


@pytest.mark.parametrize("links", ["", "+links:latency=0.2"])
@pytest.mark.parametrize("cap", [1, 2, 3])
def test_workers_that_come_and_go_take_turns_alike(cap, links):
    """Also where nobody is there, and jobs are owed."""
    times = f"exponential:scale=1+outages:uptime=3,downtime=3{links}"
    assert check(f"buffered:size=2,concurrency={cap}", times, steps=60).trace.summary.n_lost > 10


def test_steps_without_any_gradient_are_warned_of_alike():
    """Jobs of 1 s are given up after 0.5."""
    with pytest.warns(AsgradWarning, match="no gradient arrived in 3 steps") as said:
        check("mindflayer:allotted=0.5", "fixed", steps=3)
    assert len(said) == 2


def test_a_norm_that_overflows_from_the_start_is_divergence_alike():
    """Every number of the gradient is finite."""
    problem = ag.problems.Tridiagonal(4, n_workers=2, x0=np.full(4, 1e200))
    run = ag.train(problem, "pure", 0.1, workers=ag.Virtual("fixed"), steps=5)
    assert [run.status] == ag.replay(run.trace, problem, 0.1).status == ["diverged"]


def test_what_rounding_takes_is_put_back_alike():
    """It counts after some thousands of jobs, and then decides ties."""
    check(ag.methods.Pure(), TIMES[0], jobs=6000)


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.label)
def test_a_worker_that_needs_no_time_is_played_alike(method):
    """Nobody else gets a turn if it is given job after job."""
    check(method, ag.times.Fixed(scale=[0.3, 0.0, 0.3, 0.1]), jobs=45)


@compiled(RULE)
def _restart_once(state, worker, read_step, step, out):
    """Pure, which restarts worker 1 at its first step."""
    decisions.apply(out, 1.0)
    decisions.take_step(out)
    if step == 0:
        decisions.restart(out, 1)
    decisions.assign(out, worker)


@compiled(RULE)
def _name_another(state, worker, read_step, step, out):
    """Pure, whose jobs go to the next worker; but none comes after one of worker state[0]."""
    decisions.apply(out, 1.0)
    decisions.take_step(out)
    if worker != state[0]:
        decisions.assign(out, (worker + state[1]) % N)


class InTurns(CompiledMethod):
    """A rule for whose jobs all take turns."""

    name = "in-turns"

    def __init__(self, rule, first, state=(0,)):
        self.opening = np.array(state), np.array(first), rule

    def begin(self, n_workers, seed):
        return MethodInit(*self.opening, 0, takes_turns=True)


@pytest.mark.parametrize("times", ["linear", "linear+links:latency=0.7"])
def test_who_is_at_work_does_not_line_up(times):
    """Nor one whose gradient is on its way: no job ever waits for another."""
    jobs = check(InTurns(_name_another, range(N), (-1, 1)), times, until_time=12.0).trace.jobs
    for worker in range(N):
        own = jobs.worker == worker
        assert (jobs.assign_time[own][1:] >= jobs.arrival_time[own][:-1]).all()


def test_a_job_that_is_owed_stays_so_when_a_run_goes_on(tmp_path):
    """There are five jobs for four workers, and worker 0 lines up no more."""
    pytest.importorskip("safetensors")
    method = InTurns(_name_another, [*range(N), 0], (0, 0))
    whole = check(method, "linear", steps=9)
    kept = {"workers": ag.Virtual("linear"), "checkpoints": ag.Checkpoints(tmp_path), "seed": 3}
    ag.train(quadratic(), method, 0.05, steps=4, **kept)
    rest = ag.train(quadratic(), method, 0.05, steps=9, resume=True, **kept)
    assert rest.trace.equals(whole.trace)


def test_who_is_restarted_and_has_to_wait_for_its_turn_finishes_nothing():
    """At 1 the jobs of 1 and 0 go to 2 and 3, which have waited longer; so nothing ends at 1.5. At
    10 it is their turn again."""
    trace = check(
        InTurns(_restart_once, [0, 1]), ag.times.Fixed([1.0, 1.5, 9.0, 9.0]), steps=5
    ).trace
    assert trace.step_times.tolist() == [1, 10, 10, 11, 11.5]
    assert trace.jobs.worker.tolist() == [0, 1, 2, 3, 1, 0, 2, 3]


class Whim(ag.Method):
    """Decides by chance, within the rules: queues, cancelled jobs, a table, several steps."""

    name = "whim"

    def __init__(self, share_cancelled, share_assigned):
        self.share_cancelled, self.share_assigned = share_cancelled, share_assigned

    def n_entries(self, n_workers):
        return 3

    def start(self, server):
        for _ in range(int(server.rng.integers(1, 2 * server.n_workers))):
            server.assign(int(server.rng.integers(server.n_workers)))

    def arrive(self, server, worker, read_step):
        rng = server.rng
        verdict = rng.integers(4)
        if verdict == 0:
            server.drop()
        elif verdict == 1:
            server.hold(int(rng.integers(3)))
        else:
            server.apply(float(rng.choice([1.0, 0.5, -0.25])))
        for _ in range(int(rng.integers(5))):
            other, chance = int(rng.integers(server.n_workers)), rng.random()
            if chance < self.share_cancelled:
                (server.cancel if rng.random() < 0.6 else server.restart)(other)
            elif chance < self.share_cancelled + self.share_assigned:
                server.assign(other)
            elif chance < 0.8:
                server.take_step()
            elif chance < 0.9:
                server.weigh(int(rng.integers(3)), float(rng.choice([0.0, 1.0, 0.3])))
            else:
                server.clear(int(rng.integers(3)))
        server.assign(worker)


@settings(max_examples=60, deadline=None)
@given(
    st.integers(0, 10**6),
    st.sampled_from([0.0, 0.1, 0.3]),
    st.sampled_from([0.1, 0.3]),
    st.lists(st.sampled_from([0.1, 0.2, 0.3, 0.6, 1.0]), min_size=N, max_size=N),
)
def test_methods_of_ones_own_are_played_alike(seed, share_cancelled, share_assigned, scale):
    """Whatever they decide, where many arrivals tie."""
    whim = Whim(share_cancelled, share_assigned)
    check(whim, ag.times.Fixed(scale=scale), jobs=60, seed=seed)


class Late(ag.Times):
    """A time of one's own, which depends on the start."""

    def seconds(self, worker, draw, start):
        return 0.1 * (worker + 1) + 0.05 * start


class Wrong(ag.Times):
    """The second job of worker 1 takes no time that could be."""

    def seconds(self, worker, draw, start):
        return np.nan if (worker, draw) == (1, 1) else 1.0


class Still(ag.Times):
    """Nothing takes time."""

    def seconds(self, worker, draw, start):
        return 0.0


def test_times_of_ones_own():
    check(ag.methods.Pure(), Late(), steps=50)


def test_times_that_are_none_are_refused_as_in_simulate(refused):
    """In the same words."""
    options = {"steps": 50}
    workers = ag.Virtual(Wrong())
    text = refused(
        lambda: ag.train(quadratic(), ag.methods.Pure(), 0.1, workers=workers, **options)
    )
    assert text == refused(lambda: ag.simulate(ag.methods.Pure(), Wrong(), n_workers=N, **options))
    assert "got nan for worker 1. It was asked for draw 1." in text


def test_a_run_whose_time_stands_still_is_refused(refused, monkeypatch):
    """Unless a limit ends it."""
    monkeypatch.setattr("asgrad.engine.simulation.stall_detection._EVENTS", 50)
    workers, method = ag.Virtual(Still()), ag.methods.Pure()
    assert "train: time stands still at 0 s: the last 40" in refused(
        lambda: ag.train(quadratic(), method, 0.1, workers=workers, until_time=1.0)
    )
    check(method, Still(), steps=5000)
    check(method, Still(), jobs=5000)


class Tired(ag.Times):
    """Each job takes longer than the last one of its worker, which it has to remember."""

    def __init__(self):
        self.last = {}

    def seconds(self, worker, draw, start):
        self.last[worker, draw] = 1.1 * self.last.get((worker, draw - 1), worker + 1.0)
        return self.last[worker, draw]


def test_times_that_remember_go_on_as_if_they_had_not_been_cut_off(tmp_path):
    """Those of a new process have to be asked again for the jobs of the old one."""
    pytest.importorskip("safetensors")
    whole = check(ag.methods.Pure(), Tired(), jobs=40)
    for jobs in (9, 40):
        run = ag.train(
            quadratic(), "pure", 0.05, workers=ag.Virtual(Tired()), seed=3, jobs=jobs,
            checkpoints=ag.Checkpoints(tmp_path / "run"), resume=jobs == 40,
        )  # fmt: skip
    assert run.trace.equals(whole.trace)


@pytest.mark.parametrize("times", TIMES[::2], ids=lambda times: times.label)
@pytest.mark.parametrize(
    "method",
    [
        ag.methods.Shuffled(),  # queues
        ag.methods.Ringmaster(max_delay=2, stop_stale=True),  # cancels
        ag.methods.Ringleader(),  # a table
        Whim(0.1, 0.3),
    ],
    ids=lambda method: method.label,
)
def test_a_run_that_was_cut_off_goes_on_as_if_it_had_not_been(method, times, tmp_path):
    """Wherever it was: by its limit, by a callback that raises, or between two checkpoints."""
    pytest.importorskip("safetensors")
    whole = check(method, times, jobs=40)

    def train(folder, **options):
        return ag.train(
            quadratic(), method, 0.05, workers=ag.Virtual(times), seed=3,
            checkpoints=ag.Checkpoints(tmp_path / folder, steps=1, keep=100), **options,
        )  # fmt: skip

    def resumed(folder):
        run = train(folder, jobs=40, resume=True)
        assert run.trace.header == whole.trace.header
        assert run.trace.equals(whole.trace)
        np.testing.assert_array_equal(run.model, whole.model)

    for jobs in (0, 7, 20):
        short = train(f"limit-{jobs}", jobs=jobs)
        again = train(f"limit-{jobs}", jobs=jobs, resume=True)  # nothing is left to do
        assert again.trace.equals(short.trace)
        resumed(f"limit-{jobs}")

    arrived = []

    def broken(job):
        arrived.append(job)
        if len(arrived) == 9:
            raise RuntimeError("no more")

    with pytest.raises(RuntimeError, match="no more"):
        train("raised", jobs=40, on_arrival=broken)
    resumed("raised")
    for path in list_checkpoints(tmp_path / "raised")[1:-1:8]:  # as many as there was time for
        for name in (path.name, "journal"):
            shutil.copytree(path.parent / name, tmp_path / f"alone-{path.name}" / name)
        resumed(f"alone-{path.name}")


class Three(ag.Method):
    """One worker has three jobs at a time; what it loses anybody may do."""

    any_worker = True

    def start(self, server):
        for _ in range(3):
            server.assign(0)

    def arrive(self, server, worker, read_step):
        server.apply()
        server.take_step()
        server.assign(worker)


@pytest.mark.parametrize(
    "times",
    [
        "fixed+away:workers=0,begins=0.5,ends=99",
        "fixed+links:server_bandwidth=1,size=1,upload=1+away:workers=0,begins=0.5,ends=99",
        "fixed+links:server_bandwidth=1,size=0,upload=3+away:workers=0,begins=3.5,ends=99",
    ],
)
def test_a_run_that_is_stopped_at_any_event_goes_on_as_if_it_had_not_been(
    times, tmp_path, monkeypatch
):
    """Also where a worker has gone, and not all that it had is known to be lost."""
    pytest.importorskip("safetensors")
    heard, stop_at, handle = 0, 0, Live.handle

    def counted(live, event):
        nonlocal heard
        heard += 1
        live.interrupted |= heard == stop_at
        return handle(live, event)

    monkeypatch.setattr(Live, "handle", counted)
    options = {"workers": ag.Virtual(times), "evaluate_every": None}
    whole = ag.train(quadratic(), Three(), 0.05, until_time=14.0, **options)
    assert (whole.trace.jobs.fate == ag.trace.JobStatus.LOST).sum() == 3
    assert whole.trace.n_steps > 2
    for stop_at in range(1, heard + 1):
        options["checkpoints"] = ag.Checkpoints(tmp_path / str(stop_at), steps=1)
        heard = 0
        ag.train(quadratic(), Three(), 0.05, until_time=13.0, **options)
        heard = -1000
        again = ag.train(quadratic(), Three(), 0.05, until_time=14.0, resume=True, **options)
        assert again.trace.equals(whole.trace)
        np.testing.assert_array_equal(again.model, whole.model)


def test_evaluations_go_by_virtual_time():
    """After all that happens at their moment; where nothing has changed there is none."""
    problem = ag.problems.Quadratic(np.ones(2), n_workers=2)
    options = {"workers": ag.Virtual(ag.times.Fixed(scale=1.0)), "until_time": 6.0}
    run = ag.train(problem, ag.methods.Pure(), 0.1, evaluate_every=1.5, **options)
    # Both workers arrive at 1, 2, 3, ...; at 3 and 6 the evaluation comes after them.
    assert run.times.tolist() == [0.0, 1.5, 3.0, 4.5, 6.0]
    assert run.steps.tolist() == [0, 2, 6, 8, 12]
    run = ag.train(problem, ag.methods.Pure(), 0.1, evaluate_every=0.25, **options)
    assert run.times.tolist() == [0.0, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0]
    assert run.steps.tolist() == [0, 2, 4, 6, 8, 10, 12]


def test_a_target_ends_a_run_at_the_same_step_every_time():
    """Evaluations take no time: none comes late."""
    options = {"target": 0.2, "evaluate_every": 0.5, "seed": 1}
    runs = [
        ag.train(quadratic(), "sync", 0.2, workers=ag.Virtual("exponential"), **options)
        for _ in range(2)
    ]
    assert {run.status for run in runs} == {StopReason.TARGET}
    assert runs[0].trace.equals(runs[1].trace)
    np.testing.assert_array_equal(runs[0].times, runs[1].times)
    # The end is the moment of the evaluation that saw it; no other before did.
    assert runs[0].trace.header.end_time == runs[0].times[-1]
    assert (runs[0].gradient_norm[:-1] > 0.2).all()


def test_what_an_evaluation_raises_ends_the_run():
    def broken(step, now, loss, norm):
        if step > 3:
            raise RuntimeError("no room for the log")

    with pytest.raises(RuntimeError, match="no room for the log"):
        ag.train(
            quadratic(), "pure", 0.1, workers=ag.Virtual("linear"), steps=50, on_evaluation=broken
        )


def test_ctrl_c_ends_a_run_in_order():
    def stop(step, now):
        if step == 10:
            signal.raise_signal(signal.SIGINT)

    run = ag.train(quadratic(), "pure", 0.1, workers=ag.Virtual("linear"), steps=50, on_step=stop)
    assert run.status == StopReason.INTERRUPTED
    assert run.trace.n_steps == 11


def test_gradients_of_jobs_that_are_called_off_are_not_computed():
    """Nor of those that the run does not wait for: what a run takes is its arrivals' gradients."""
    computed = []

    class Counting(ag.Problem):
        """f = ‖x‖²/2."""

        dim, n_workers = 2, N

        def gradient(self, x, worker, draw=0, rng=None):
            computed.append((worker, draw))
            return x

        def loss(self, x):
            return float(x @ x / 2)

        def full_gradient(self, x):
            return x

    workers = ag.Virtual(ag.times.Fixed(scale=[1.0, 1e9, 1e9, 1e9]))
    run = ag.train(
        Counting(), ag.methods.MSync(m=1), 0.1, workers=workers, steps=20, evaluate_every=None
    )
    assert run.trace.header.end_time == 20.0
    assert computed == [(0, 0), *((0, draw) for draw in range(20))]  # the first compiles


@pytest.mark.parametrize("limit", [{"steps": 5}, {"steps": 11}, {"until_time": 3.1}])
def test_the_evaluation_at_a_runs_end_moves_none_of_those_after_it(limit, tmp_path):
    """The next is due before another step is taken."""
    pytest.importorskip("safetensors")
    problem, kept = ag.problems.Tridiagonal(4, n_workers=3), ag.Checkpoints(tmp_path)
    options = {"workers": ag.Virtual("linear"), "evaluate_every": 3.3}
    whole = ag.train(problem, "pure", 0.1, steps=40, **options)
    short = ag.train(problem, "pure", 0.1, checkpoints=kept, **limit, **options)
    rest = ag.train(problem, "pure", 0.1, steps=40, checkpoints=kept, resume=True, **options)
    assert rest.steps.tolist() == sorted({*whole.steps, short.trace.n_steps})


def test_a_checkpoint_is_resumed_with_the_same_times_only(tmp_path, refused):
    """Neither with others nor on real workers, and the other way round."""
    pytest.importorskip("safetensors")

    def train(folder, workers, **options):
        kept = ag.Checkpoints(tmp_path / folder)
        return ag.train(quadratic(), "pure", 0.1, workers=workers, checkpoints=kept, **options)

    virtual = ag.Virtual("linear")
    train("virtual", virtual, steps=5)
    train("threads", ag.Threads(), steps=5)
    for workers, said in ((ag.Threads(), "measured"), (ag.Virtual("sqrt"), "sqrt")):
        text = refused(lambda w=workers: train("virtual", w, steps=9, resume=True))
        assert f"times = linear, this one has {said}" in text
    text = refused(lambda: train("threads", virtual, steps=9, resume=True))
    assert "times = measured, this one has linear" in text


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"times": 3.0}, "Virtual: times must be a Times, for instance"),
        ({"times": "liner"}, "Did you mean 'linear'"),
        ({"times": "linear", "n_workers": 2.5}, "Virtual: n_workers must be an integer"),
    ],
)
def test_bad_options_are_refused(options, said, refused):
    assert said in refused(lambda: ag.Virtual(**options))
