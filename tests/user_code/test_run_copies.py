"""Each run works on a copy of the user's method or time model."""

import pickle
import queue
import threading
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Generic, Protocol, TypeVar

import numpy as np
import pytest

import asgrad as ag
from asgrad._base.component import replace_keeping
from support.user_classes import OwnMethod, OwnProblem
from support.user_runs import compare, train

pytestmark = pytest.mark.slow

QUICK = {"stepsizes": [0.1], "seeds": 1, "metric": "loss", "steps": 8, "threads": 1}


@dataclass
class Logging(OwnMethod):
    delays: list = field(default_factory=list)
    counts: np.ndarray = field(default_factory=lambda: np.zeros(4))
    last: int = field(init=False)

    def arrive(self, server, worker, read_step):
        self.delays.append(server.step - read_step)
        self.counts[worker] += 1
        self.last = worker
        super().arrive(server, worker, read_step)


class Decaying(ag.Method):
    """The k-th gradient has the weight 1 / k."""

    def __init__(self, **attributes):
        self.state = {"arrivals": Counter()}
        self.weight = lambda: 1 / self.state["arrivals"].total()
        vars(self).update(attributes)

    def start(self, server):
        self.n_steps = 0
        server.assign(0)

    def arrive(self, server, worker, read_step):
        self.state["arrivals"][worker] += 1
        self.n_steps += 1
        server.apply(self.weight())
        server.take_step()
        server.assign(worker)


def simulate(method, times="fixed"):
    return ag.simulate(method, times, n_workers=4, steps=3)


def test_runs_share_no_state(no_warnings):
    method = Decaying()
    method.state["lock"] = threading.Lock()  # it cannot be copied, but its neighbors can
    assert method.last_run is None
    for _ in range(2):
        assert simulate(method).contributions.weight.tolist() == [1, 1 / 2, 1 / 3]
    assert not method.state["arrivals"]
    assert method.last_run.state == {"arrivals": {0: 3}, "lock": method.state["lock"]}
    assert method.n_steps == 3  # only the run has created it


class Tally:
    def __init__(self):
        self.count, self.lock, self.events = 0, threading.Lock(), queue.Queue()
        self.children = [SimpleNamespace(parent=self)]

    def weigh(self, numerator=1):
        with self.lock:
            self.count += 1
        self.events.put(self.count)
        return numerator / self.count


@pytest.mark.parametrize("wrap", [lambda weigh: weigh, lambda weigh: partial(weigh, 1)])
def test_helper_with_a_lock_shares_only_the_libraries_objects(wrap):
    tally = Tally()
    method = Decaying(weight=wrap(tally.weigh), others=defaultdict(list, a=tally))
    for _ in range(2):
        assert simulate(method).contributions.weight.tolist() == [1, 1 / 2, 1 / 3]
    assert (tally.count, method.last_run.others["a"].count) == (0, 3)
    assert list(tally.events.queue) == [1, 2, 3, 1, 2, 3]


def test_aliases_and_sentinels_keep_their_meaning():
    seen, unset = [], object()
    method = Decaying(seen=seen, push=seen.append, limit=unset)
    method.weight = lambda: method.push(0) or len(seen)
    for _ in range(2):
        assert simulate(method).contributions.weight.tolist() == [1, 2, 3]
    assert not seen
    assert method.last_run.limit is unset


class Slotted:
    __slots__ = ("function",)

    def __init__(self, function):
        self.function = function


HOLDERS = {
    "list": (lambda f: [[f]], lambda held: held[0][0]),
    "tuple": (lambda f: {"key": (0, (f,))}, lambda held: held["key"][1][0]),
    "set": (lambda f: {f}, lambda held: next(iter(held))),
    "deque": (lambda f: deque([f]), lambda held: held[0]),
    "attribute": (lambda f: SimpleNamespace(function=f), lambda held: held.function),
    "slot": (Slotted, lambda held: held.function),
    "partial": (partial, lambda held: held.func),
    "argument": (lambda f: partial(print, f), lambda held: held.args[0]),
    "keyword": (lambda f: partial(print, file=f), lambda held: held.keywords["file"]),
}


@pytest.mark.quick
@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("is_builtin", [False, True])
def test_nested_function_uses_the_state_of_the_copy(holder, is_builtin):
    hold, find = HOLDERS[holder]
    seen = []
    push = seen.append if is_builtin else lambda value: seen.append(value)
    method = Decaying(seen=seen, held=hold(push))
    method.weight = lambda: find(method.held)(0) or len(method.seen)
    for _ in range(2):
        assert simulate(method).contributions.weight.tolist() == [1, 2, 3]
    assert not seen
    assert find(method.held) is push


def test_copy_does_not_close_a_helpers_file(tmp_path):
    class Log:
        def __init__(self):
            self.file = (tmp_path / "log").open("w")

        def __del__(self):
            self.file.close()

    method = Decaying(log=Log())
    simulate(method)
    assert method.last_run.log is method.log
    method.log.file.close()


def test_generator_object_is_an_error():
    with pytest.raises(ag.AsgradError, match=r"Decaying: .* the generator .* cannot be copied"):
        simulate(Decaying(weights=(1 / k for k in range(1, 9))))


def test_sweep_names_a_field_that_a_hook_changes():
    @dataclass(frozen=True)
    class Counting(ag.stepsizes.Constant):
        calls: list = field(default_factory=lambda: [0])

        def parameters(self, *arguments):
            self.calls[0] += 1
            return super().parameters(*arguments)

    with pytest.raises(ag.AsgradError, match="Counting: the run changed the field calls"):
        ag.sweep(OwnProblem, "sqrt", [("pure", Counting())], vary={"workers": [3, 4]}, **QUICK)


def test_protocol_and_generic_bases():
    class Weighing(Protocol):
        def weight(self): ...

    class Typed(Decaying, Weighing):
        pass

    class Plain(ag.Method, Weighing):
        start, arrive, n_alarms = OwnMethod.start, OwnMethod.arrive, OwnMethod.n_alarms
        limit = 9

    item = TypeVar("item")

    @dataclass
    class Boxed(OwnMethod, Generic[item]):
        pass

    assert simulate(Typed()).contributions.weight.tolist() == [1, 1 / 2, 1 / 3]
    assert simulate(Plain()).header.method == "Plain"
    assert not isinstance(Typed(), Plain)
    assert replace_keeping(Boxed[int](), limit=2).label == "Boxed:limit=2"


def test_label_has_a_field_that_is_filled_after_construction():
    @dataclass(frozen=True)
    class Tabulated(ag.stepsizes.Constant):
        factors: list = field(default_factory=list)

    rule = Tabulated()
    rule.factors.append(0.5)
    assert rule.label == "Tabulated:factors=[0.5]"


def test_final_values_are_in_the_last_run_and_later_edits_count():
    method = Logging()
    assert simulate(method).header.method == method.label == "Logging"
    run = method.last_run
    assert (run.limit, run.delays, run.counts.sum()) == (4, [0, 1, 2], 3)
    assert (method.limit, method.delays, method.counts.sum()) == (None, [], 0)
    assert pickle.loads(pickle.dumps(method)).last_run is None
    method.limit = 3
    method.delays[:] = [5]
    assert method.label == "Logging:limit=3,delays=[5]"


def test_last_run_is_the_training_run():
    method = Decaying()
    problem = ag.problems.Tridiagonal(3, n_workers=2)
    run = ag.train(problem, (method, "koloskova"), 0.1, workers=ag.Virtual("fixed"), steps=5)
    ag.replay(run.trace, problem, 0.1)
    ag.theory.certify(run.trace, problem, 0.1)
    assert method.last_run.n_steps == 5


def test_generators_files_and_problems_are_shared(tmp_path):
    with (tmp_path / "log").open("w") as file:
        helper = SimpleNamespace(rng=np.random.default_rng(0), file=file, problem=OwnProblem())
        simulate(method := Decaying(helper=helper))
    assert method.last_run.helper is not helper
    assert all(value is vars(helper)[name] for name, value in vars(method.last_run.helper).items())


@pytest.mark.parametrize("frozen", [False, True])
def test_slots_are_copied(frozen):
    @dataclass(slots=True, frozen=frozen)
    class Slotted(ag.Method):
        seen: list = field(default_factory=list)

        def start(self, server):
            server.assign(0)

        def arrive(self, server, worker, read_step):
            self.seen.append(read_step)
            server.apply()
            server.take_step()
            server.assign(worker)

    simulate(method := Slotted())
    assert (method.seen, method.last_run.seen) == ([], [0, 1, 2])


def test_subclass_of_a_compiled_method_is_copied():
    @dataclass(frozen=True)
    class Recording(ag.methods.Pure):
        seen: list = field(default_factory=list)

        def arrive(self, server, worker, read_step):
            self.seen.append(worker)
            super().arrive(server, worker, read_step)

    simulate(method := Recording())
    assert (method.seen, method.last_run.seen) == ([], [0, 1, 2])


def test_class_may_use_the_name_last_run():
    class Own(Decaying):
        def start(self, server):
            self.last_run = 2
            self.weight = lambda: self.last_run
            super().start(server)

    assert simulate(Own()).contributions.weight.tolist() == [2, 2, 2]


def test_logging_changes_no_comparison(no_warnings):
    assert compare(Logging())[::2] == compare(OwnMethod())[::2]


def test_failed_run_leaves_no_state():
    class Failing(OwnMethod):
        def start(self, server):
            super().start(server)
            raise RuntimeError

    method = Failing()
    with pytest.raises(RuntimeError):
        train(method)
    assert method.label == "Failing"


def test_sweep_names_tuned_values():
    sweep = ag.sweep(OwnProblem, "sqrt", [Logging()], vary={"workers": [3, 4]}, **QUICK)
    assert "Parameters workers Logging 3 limit=1 4 limit=1" in " ".join(str(sweep).split())


@dataclass
class Remembering(ag.Times):
    drawn: dict = field(default_factory=dict)
    n_calls: int = 0

    def seconds(self, worker, draw, start, rng):
        self.n_calls += 1
        return self.drawn.setdefault((worker, draw), 1 + rng.random())


def test_time_model_keeps_its_label_and_follows_the_seed():
    times = Remembering()
    result = ag.compare(OwnProblem(), times, ["pure"], **QUICK | {"seeds": 2})
    assert result.to_frame().groupby("seed").time.max().nunique() == 2
    assert times == Remembering()


@pytest.mark.parametrize("step", [1, 7])
@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("losses", lambda method: method.losses.append(1.0)),
        ("rate", lambda method: setattr(method, "rate", 0.5)),
    ],
)
def test_callback_that_changes_the_original_is_an_error(name, change, step):
    method = Decaying(losses=[], rate=1.0)
    with pytest.raises(ag.AsgradError, match=rf"change method\.last_run\.{name} instead"):
        train(method, on_step=lambda current, now: current == step and change(method))


def test_callback_reaches_the_run_through_the_copy():
    method = Decaying()
    run = ag.train(
        OwnProblem(), method, 0.1, workers=ag.Virtual("fixed"), steps=3,
        on_step=lambda step, now: method.last_run.state["arrivals"].clear(),
        on_evaluation=lambda step, loss: None,
    )  # fmt: skip
    assert run.trace.contributions.weight.tolist() == [1, 1, 1]
