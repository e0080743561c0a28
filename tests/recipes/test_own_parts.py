"""Parts that a user writes: a kernel as a plain function, and the numbers that it reads."""

from __future__ import annotations

import inspect
import zlib
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import numba
import numpy as np
import pytest

import asgrad as ag

RETURNS = "return 0.5 * g: " if numba.version_info.short > (0, 61) else ""
"""Older Numbas do not say in which line."""


class Halved(ag.encoders.Encoder):
    """g ← g/2."""

    def parameters(self) -> Any:
        return [0.5]

    @staticmethod
    def kernel(parameters, g, worker, draw, key, memory, scratch):
        for i in range(g.shape[0]):
            for lane in range(g.shape[1]):
                g[i, lane] *= parameters[0]


class Shifted(ag.corrections.Correction):
    """g ← g + x_now − x_read; written as a method is, which it is not."""

    def parameters(self) -> Any:
        return np.ones(1, np.float32)

    def kernel(parameters, g, x_read, x_now, delay, stepsizes, worker, memory):
        for i in range(g.shape[0]):
            for lane in range(g.shape[1]):
                g[i, lane] += x_now[i, lane] - x_read[i, lane]


class Squared(ag.stepsizes.Stepsize):
    """γ/(1 + τ)²."""

    def parameters(self, run: Any) -> Any:
        return (2,)

    @staticmethod
    def kernel(parameters, stepsize, delay):
        return (1.0 + delay) ** -parameters[0]


class Signs(ag.optimizers.Optimizer):
    """x − γ (sign d + m), m the sum of all signs before."""

    def parameters(self) -> Any:
        return [0]

    def n_blocks(self) -> int:
        return 1

    @staticmethod
    def kernel(parameters, stepsizes, step, delay, direction, memory, x, x_new):
        for i in range(x.shape[0]):
            for lane in range(x.shape[1]):
                memory[0, i, lane] += np.sign(direction[i, lane])
                x_new[i, lane] = x[i, lane] - stepsizes[lane] * memory[0, i, lane]


PARTS = (Halved(), Shifted(), Squared(), Signs())


@cache
def a_problem(dim: int = 3) -> ag.Problem:
    """f = Σ ‖x‖²/2 on three workers, without noise."""
    return ag.problems.Quadratic(np.ones(dim), n_workers=3)


def test_they_do_what_they_say(tmp_path, refused):
    """Step by step along the trace; live, under threads and in virtual time, likewise.

    A trace knows them, until it is written: who reads it says them again.
    """
    problem, gamma = a_problem(), 0.05
    run = ag.train(problem, ("pure", *PARTS), gamma, workers=ag.Virtual("linear"), steps=30)
    jobs, rows = run.trace.jobs, run.trace.contributions
    x, memory = [problem.x0], 0.0
    for step, job in enumerate(rows.job.tolist()):
        read = x[jobs.read_step[job]]
        g = problem.gradient(read, int(jobs.worker[job])) / 2 + x[-1] - read
        memory = memory + np.sign(g / (1 + step - jobs.read_step[job]) ** 2)
        x.append(x[-1] - gamma * memory)
    np.testing.assert_allclose(run.model, x[-1], rtol=1e-12)
    live = ag.train(problem, ("pure", *PARTS), gamma, steps=30)
    for each in (run, live):
        path = each.trace.save(tmp_path / "trace")
        read = ag.Trace.load(path, recipe=("pure", *PARTS))
        for trace in (each.trace, each.trace.until(30), read):
            again = ag.replay(trace, problem, gamma)
            np.testing.assert_array_equal(again.models[:, 0], each.model)
        said = refused(lambda path=path: ag.replay(ag.Trace.load(path), problem, gamma))
        assert "as recipe=..., to replay or to ag.Trace.load" in said


def test_a_stored_comparison_is_told_of_them(tmp_path, refused):
    """Then its traces know them again, and can be certified."""
    mine, problem = ("pure", Halved()), a_problem()
    run = ag.compare(problem, "linear", [mine], stepsizes=[0.1], seeds=1, steps=3)
    path = run.save(tmp_path / "run")
    for found in (run, ag.Comparison.load(path, methods=[mine])):
        (trace,) = found.traces.values()
        assert ag.theory.certify(trace, problem, 0.1).n_steps == 3
    (trace,) = ag.Comparison.load(path).traces.values()
    assert "methods=... to ag.Comparison.load" in refused(
        lambda: ag.theory.certify(trace, problem, 0.1)
    )
    said = refused(lambda: ag.Comparison.load(path, methods=["sync"]))
    assert f"unknown method of {path} 'sync'. Valid: pure+Halved." in said


class Empty(ag.corrections.Correction):
    """Without a kernel."""

    def parameters(self) -> Any:
        return [1.0]


@pytest.mark.parametrize("found", [None, 1.0, "1", [[1.0]], ["a"], object()])
def test_numbers_that_are_none_are_refused(found, refused, monkeypatch):
    """By `replay` and by `train`."""
    problem, trace = a_problem(), ag.simulate("pure", "linear", n_workers=3, steps=3)
    for part in PARTS:
        monkeypatch.setattr(type(part), "parameters", lambda *_: found)
        name = type(part).__name__
        for call in (
            lambda part=part: ag.replay(trace, problem, 0.1, recipe=part),
            lambda part=part: ag.train(problem, ("pure", part), 0.1, steps=3),
        ):
            assert f"{name}: parameters() must return a row of numbers, got" in refused(call)


def test_a_part_without_a_kernel_is_refused(refused):
    text = refused(lambda: ag.Recipe(ag.methods.Pure(), correction=Empty()))
    assert text == (
        "Empty: kernel must be a function, got none; help(ag.corrections.Correction) says what "
        "it is given."
    )


def test_the_help_of_a_base_class_says_what_a_kernel_is_given():
    parts = {type(part).__base__: type(part) for part in PARTS}
    for base, part in {**parts, ag.schedules.Schedule: ag.schedules.Cosine}.items():
        given = ", ".join(inspect.signature(part.kernel.py_func).parameters)
        assert f"kernel({given})" in " ".join(inspect.getdoc(base).split())


def two_arguments(parameters, g):
    """Take less than there is."""


def allocating(parameters, g, worker, draw, key, memory, scratch):
    """Make an array."""
    g[:] = np.zeros(g.shape)


def unknown(parameters, g, worker, draw, key, memory, scratch):
    """Ask for what arrays do not have."""
    g.sign()


def returning(parameters, g, worker, draw, key, memory, scratch):
    """Return what is to stand in g."""
    return 0.5 * g


@pytest.mark.parametrize(
    ("kernel", "said"),
    [
        (two_arguments, "function takes 2 arguments"),
        (allocating, "built-in function zeros"),
        (unknown, "Unknown attribute 'sign'"),
        (returning, f"{RETURNS}it must return nothing, but change its arrays."),
    ],
)
def test_a_kernel_that_cannot_be_compiled_is_refused(kernel, said, refused):
    """Before a run begins."""
    part = type("Own", (ag.encoders.Encoder,), {"parameters": lambda _: [1.0], "kernel": kernel})()
    trace = ag.simulate("pure", "linear", n_workers=3, steps=3)
    for call in (
        lambda: ag.replay(trace, a_problem(), 0.1, recipe=part),
        lambda: ag.train(a_problem(), ("pure", part), 0.1, steps=3),
    ):
        text = refused(call)
        assert text.startswith(
            f"{kernel.__name__}: a kernel must take 7 arguments, without self, be what Numba"
        )
        assert said in text


def momentum(parameters, g, worker, draw, key, memory, scratch):
    """m ← 0.9 m + g, g ← m."""
    for i in range(g.shape[0]):
        for lane in range(g.shape[1]):
            memory[0, i, lane] = 0.9 * memory[0, i, lane] + g[i, lane]
            g[i, lane] = memory[0, i, lane]


def fourth(parameters, g, worker, draw, key, memory, scratch):
    """Read the fourth of the parameters."""
    g[0, 0] = parameters[3]


def counting(parameters, g, worker, draw, key, memory, scratch):
    """Need an integer."""
    scratch[0] += 1


def of_workers(parameters, g, x_read, x_now, delay, stepsizes, worker, memory):
    """Remember a block of every worker."""
    memory[worker, 0, 0] = g[0, 0]


def two_moments(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """Remember two blocks, the second from the second step on."""
    memory[min(step, 1), 0, 0] = direction[0, 0]


def of_delays(parameters, stepsize, delay):
    """Look a factor up."""
    return parameters[delay]


def of_steps(parameters, step, seconds, gradients):
    """Look a factor up."""
    return parameters[step]


FORGETFUL = [
    (ag.encoders.Encoder, momentum, {}, "let n_blocks() return 1."),
    (ag.encoders.Encoder, fourth, {}, "let parameters() return more than 1 numbers."),
    (ag.encoders.Encoder, counting, {}, "let n_scratch() return more than 0."),
    (ag.corrections.Correction, of_workers, {"n_blocks": lambda *_: 1}, "let n_blocks() return 3."),
    (ag.optimizers.Optimizer, two_moments, {"n_blocks": lambda _: 1}, "let n_blocks() return 2."),
    (ag.stepsizes.Stepsize, of_delays, {}, "let parameters() return more than 1 numbers."),
    (ag.schedules.Schedule, of_steps, {}, "let parameters() return more than 1 numbers."),
]


def own(base: type, kernel: Any, **more: Any) -> Any:
    """Return a part of one parameter."""
    return type("Own", (base,), {"parameters": lambda *_: [1.0], "kernel": kernel, **more})()


@pytest.mark.parametrize("dim", [3, 300])
@pytest.mark.parametrize(("base", "kernel", "more", "remedy"), FORGETFUL)
def test_a_kernel_that_uses_more_than_its_part_asks_for_is_refused(
    base, kernel, more, remedy, dim, refused
):
    """Compiled, it would read and write what belongs to something else."""
    part, problem = own(base, kernel, **more), a_problem(dim)
    trace = ag.simulate("pure", "linear", n_workers=3, steps=3)
    for call in (
        lambda: ag.replay(trace, problem, 0.1, recipe=part),
        lambda: ag.train(problem, ("pure", part), 0.1, steps=3),
    ):
        text = refused(call)
        assert text.startswith("Own: its kernel must stay within its arrays, but in line ")
        assert "is out of bounds" in text
        assert text.endswith(remedy)


def in_place(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """Move x itself."""
    x[0, 0] -= stepsizes[0] * direction[0, 0]


def in_part(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """Move one number."""
    x_new[0, 0] = x[0, 0] - stepsizes[0] * direction[0, 0]


def too_late(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """Remember how far x has moved, when it may have been overwritten."""
    for i in range(x.shape[0]):
        x_new[i, 0] = x[i, 0] - stepsizes[0] * direction[i, 0]
        memory[0, i, 0] = x_new[i, 0] - x[i, 0]


def halfway(parameters, g, x_read, x_now, delay, stepsizes, worker, memory):
    """Move the server's model."""
    x_now[0, 0] = 0.5 * (x_now[0, 0] + x_read[0, 0] + 1.0)


def by_delay(parameters, stepsize, delay):
    """A gradient may have none."""
    return 1 / delay


def by_step(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """Adam's correction, for those who count from 1."""
    for i in range(x.shape[0]):
        x_new[i, 0] = x[i, 0] - stepsizes[0] * direction[i, 0] / (1 - 0.9**step)


def by_chance(parameters, g, worker, draw, key, memory, scratch):
    """Draw from a generator that knows neither job nor seed."""
    g[0, 0] *= np.random.random()  # noqa: NPY002


@pytest.mark.parametrize(
    ("base", "kernel", "more", "said"),
    [
        (ag.optimizers.Optimizer, in_place, {}, "only read x, but changes it."),
        (ag.optimizers.Optimizer, in_part, {}, "write all of x_new."),
        (ag.optimizers.Optimizer, too_late, {"n_blocks": lambda _: 1}, "may be the same array."),
        (ag.corrections.Correction, halfway, {}, "only read x_now, but changes it."),
        (ag.encoders.Encoder, by_chance, {}, "draw random numbers from asgrad.kernels.random."),
        (ag.stepsizes.Stepsize, by_delay, {}, "also where step and delay are 0, as at first."),
        (ag.optimizers.Optimizer, by_step, {}, "also where step and delay are 0, as at first."),
    ],
)
def test_a_kernel_that_does_not_keep_to_what_it_is_given_is_refused(
    base, kernel, more, said, refused
):
    """Compiled, it computed something else, and said nothing."""
    trace = ag.simulate("pure", "linear", n_workers=3, steps=3)
    part = own(base, kernel, **more)
    text = refused(lambda: ag.replay(trace, a_problem(3), 0.1, recipe=part))
    assert text.startswith("Own: its kernel must ")
    assert text.endswith(said)


def test_a_rule_of_gossip_that_forgets_its_vectors_is_refused(refused):
    """Compiled, it ended the process."""

    class Own(ag.gossip.Gossip):
        @staticmethod
        def rule(numbers, turn, n_turns, down, told, mixed, own, g):
            own[0, 0, 0] = 1.0

    trace = ag.simulate(Own(), "linear", n_workers=3, steps=3)
    for call in (
        lambda: ag.replay(trace, a_problem(), 0.1),
        lambda: ag.train(a_problem(), Own(), 0.1, steps=3),
    ):
        text = refused(call)
        assert text.startswith("Own: its rule must stay within its arrays, but in line ")
        assert "n_own say how many vectors there are" in text


def test_a_new_array_in_a_kernel_is_named_with_its_line(refused):
    """Numba says so in thirty lines, of which the first speaks of literal arguments."""

    def signs(parameters, g, worker, draw, key, memory, scratch):
        g[:] = np.sign(g)

    part = own(ag.encoders.Encoder, signs)
    text = refused(lambda: ag.train(a_problem(), ("pure", part), 0.1, steps=3))
    assert "g[:] = np.sign(g): a new array is made; write loops over numbers." in text


@pytest.mark.parametrize("text", ["pure", "choco"])
def test_the_same_is_said_where_the_problem_is_plain_python(text, refused):
    """Which calls kernels one by one."""

    class Plain(ag.Problem):
        n_workers, dim = 3, 2

        def gradient(self, x, worker, draw=0, rng=None):
            return x

        def loss(self, x):
            return float(x @ x) / 2

        def full_gradient(self, x):
            return x

    def signs(parameters, g, worker, draw, key, memory, scratch):
        g[:] = np.sign(g)

    trace = ag.simulate(text, "fixed", n_workers=3, steps=3)
    part = own(ag.encoders.Encoder, signs)
    said = refused(lambda: ag.replay(trace, Plain(), 0.1, evaluations=0, recipe=part))
    assert "a new array is made" in said


def test_what_a_run_does_not_have_is_named(refused):
    """With what it has."""
    part = own(ag.stepsizes.Stepsize, lambda parameters, stepsize, delay: 1.0)
    type(part).parameters = lambda self, run: [run["tau_max"]]
    trace = ag.simulate("pure", "linear", n_workers=3, steps=3)
    text = refused(lambda: ag.replay(trace, a_problem(), 0.1, recipe=part))
    assert "may take concurrency, n_workers, smoothness, got 'tau_max'" in text


def test_an_index_beyond_the_model_is_refused(refused):
    def next_one(parameters, g, worker, draw, key, memory, scratch):
        for i in range(g.shape[0]):
            g[i, 0] += g[i + 1, 0]

    part = own(ag.encoders.Encoder, next_one)
    assert "g[i, 0] += g[i + 1, 0]: index 3 is out of bounds" in refused(
        lambda: ag.train(a_problem(), ("pure", part), 0.1, steps=3)
    )


class Layered(ag.encoders.Encoder):
    """The last number of every tensor becomes 0; where they end it knows once it is fitted."""

    ends = ()

    def fitted(self, dim: int, shapes: Any = ()) -> Any:
        made = Layered()
        made.ends = np.cumsum([np.prod(shape) for shape in shapes])
        return made

    def parameters(self) -> Any:
        return self.ends

    @staticmethod
    def kernel(parameters, g, worker, draw, key, memory, scratch):
        for end in parameters:
            g[int(end) - 1, 0] = 0.0


@dataclass(frozen=True)
class Sized(Halved):
    """It notes how large the model is."""

    size: int = 0

    def fitted(self, dim: int, shapes: Any = ()) -> Any:
        return replace(self, size=dim)


@pytest.mark.parametrize("workers", [ag.Threads(), ag.SharedMemory()])
def test_a_trace_names_a_part_as_it_was_before_it_was_fitted(workers):
    """Else a file of the run names what nobody has said, and may not be read again."""
    run = ag.train(a_problem(), ("pure", Sized()), 0.1, workers=workers, steps=3)
    assert run.trace.header.recipe == "pure+Sized"


def far_on(parameters, g, worker, draw, key, memory, scratch):
    """Use what only a large model has: of its numbers, its memory and its working space."""
    scratch[900] = 1
    memory.reshape(memory.size)[900] = 1.0
    g[900, 0] = 0.0


def test_kernels_that_need_a_large_model_or_its_tensors_are_not_refused():
    room = {"n_blocks": lambda _: 1, "n_scratch": lambda _, dim: dim}
    for part in (Layered(), own(ag.encoders.Encoder, far_on, **room)):
        recipe = ag.Recipe(ag.methods.Pure(), encoder=part)
        recipe.fitted(1000, ((30, 30), (100,)), 4)


@pytest.mark.parametrize(
    ("more", "said"),
    [
        ({"n_blocks": lambda _: -1}, "what n_blocks() returns must be an integer >= 0, got -1."),
        ({"n_blocks": 1}, "n_blocks must be a method, n_blocks(self), got 1."),
        ({"n_scratch": lambda *_: "s"}, "what n_scratch() returns must be an integer, got 's'."),
        ({"n_scratch": lambda _: 1}, "n_scratch must take the parameters (dim), got ()."),
        ({"feedback": "yes"}, "feedback must be true or false, got 'yes'."),
    ],
)
def test_what_a_part_says_of_itself_is_checked(more, said, refused):
    part = lambda: own(ag.encoders.Encoder, two_arguments, **more)  # noqa: E731
    assert refused(lambda: ag.train(a_problem(), ("pure", part()), 0.1, steps=3)) == f"Own: {said}"


@pytest.mark.parametrize(
    ("found", "said"), [(-5, "finite and >= 0, got -5."), ("x", "a number, got 'x'.")]
)
def test_the_bytes_of_a_code_are_checked(found, said, refused):
    """The links that go by them are not to blame."""
    part = own(ag.encoders.Encoder, two_arguments, n_bytes=lambda *_: found)
    times = "fixed+links:latency=0.1,bandwidth=100"
    text = refused(lambda: ag.compare(a_problem(), times, [("pure", part)], until_time=9, seeds=1))
    assert text == f"Own: what n_bytes() returns must be {said}"


class Zipped(Halved):
    """Its code is as long as it happens to be."""

    sends_codes = True

    def pack(self, g: Any, scratch: Any) -> bytes:
        return zlib.compress(g.tobytes())

    def unpack(self, code: bytes, dim: int, dtype: str) -> Any:
        return np.frombuffer(zlib.decompress(code), dtype).reshape(dim, 1)


def test_codes_that_are_not_undone_are_refused(refused):
    """On threads too, where nobody needs them: elsewhere the run would have other bits."""
    problem = a_problem()
    assert ag.train(problem, ("pure", Zipped()), 0.1, steps=3).trace.n_steps == 3
    undone = Zipped.unpack
    for unpack, said in (
        (
            lambda *given: undone(*given)[:2],
            "of shape (3, 1), got float64 of shape (2, 1).",
        ),
        (lambda *given: undone(*given).astype("f4"), "got float32 of shape (3, 1)."),
        (lambda *given: 3 * undone(*given), "must be g, bit for bit, got "),
        (lambda *given: None, "must be g, an array, got None."),
        (lambda *given: {}[0], "pack or unpack failed: KeyError: 0"),
    ):
        part = type("Own", (Zipped,), {"unpack": unpack})()
        text = refused(lambda part=part: ag.train(problem, ("pure", part), 0.1, steps=3))
        assert text.startswith("Own: ")
        assert said in text
