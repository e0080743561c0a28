"""Tests of user-defined recipe parts and their validation."""

from __future__ import annotations

import inspect
import zlib
from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import numpy as np
import pytest

import asgrad as ag

pytestmark = pytest.mark.slow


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
    """g ← g + x_now − x_read. The kernel omits @staticmethod on purpose."""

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
    """x − γ (sign d + m), where m is the sum of all previous signs."""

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
def make_problem(dim: int = 3) -> ag.Problem:
    """f = Σ ‖x‖²/2 on three workers, without noise."""
    return ag.problems.Quadratic(np.ones(dim), n_workers=3)


def test_user_parts_match_numpy_and_replay(tmp_path, error_line):
    """A loaded trace needs the parts to be passed again."""
    problem, gamma = make_problem(), 0.05
    run = ag.train(problem, ("pure", *PARTS), gamma, workers=ag.Virtual("linear"), steps=30)
    jobs, rows = run.trace.jobs, run.trace.contributions
    x, memory = [problem.x0], 0.0
    for step, job in enumerate(rows.job.tolist()):
        read = x[jobs.read_step[job]]
        g = problem.gradient(read, int(jobs.worker[job])) / 2 + x[-1] - read
        memory = memory + np.sign(g / (1 + step - jobs.read_step[job]) ** 2)
        x.append(x[-1] - gamma * memory)
    np.testing.assert_allclose(run.model, x[-1], rtol=1e-12)
    threaded = ag.train(problem, ("pure", *PARTS), gamma, steps=30)
    for result in (run, threaded):
        path = result.trace.save(tmp_path / "trace")
        read = ag.Trace.load(path, recipe=("pure", *PARTS))
        for trace in (result.trace, result.trace.until(30), read):
            again = ag.replay(trace, problem, gamma)
            np.testing.assert_array_equal(again.models[:, 0], result.model)
        message = error_line(lambda path=path: ag.replay(ag.Trace.load(path), problem, gamma))
        assert "as recipe=... to replay or ag.Trace.load" in message


@pytest.mark.slow
def test_loaded_comparison_accepts_user_parts(tmp_path, error_line):
    recipe, problem = ("pure", Halved()), make_problem()
    run = ag.compare(problem, "linear", [recipe], stepsizes=[0.1], seeds=1, steps=3)
    path = run.save(tmp_path / "run")
    for comparison in (run, ag.Comparison.load(path, methods=[recipe])):
        (trace,) = comparison.traces.values()
        assert ag.theory.certify(trace, problem, 0.1).n_steps == 3
    (trace,) = ag.Comparison.load(path).traces.values()
    assert "methods=... to ag.Comparison.load" in error_line(
        lambda: ag.theory.certify(trace, problem, 0.1)
    )
    message = error_line(lambda: ag.Comparison.load(path, methods=["sync"]))
    assert f"unknown method of {path} 'sync'. Valid: pure+Halved." in message


class Empty(ag.corrections.Correction):
    """A part without a kernel."""

    def parameters(self) -> Any:
        return [1.0]


@pytest.mark.parametrize("value", [None, 1.0, "1", [[1.0]], ["a"], object()])
def test_invalid_parameters_result_is_rejected(value, error_line, monkeypatch):
    problem, trace = make_problem(), ag.simulate("pure", "linear", n_workers=3, steps=3)
    for part in PARTS:
        monkeypatch.setattr(type(part), "parameters", lambda *_: value)
        name = type(part).__name__
        for call in (
            lambda part=part: ag.replay(trace, problem, 0.1, recipe=part),
            lambda part=part: ag.train(problem, ("pure", part), 0.1, steps=3),
        ):
            assert f"{name}: parameters() must return a 1-D sequence of numbers" in error_line(call)


def test_part_without_kernel_is_rejected(error_line):
    text = error_line(lambda: ag.Recipe(ag.methods.Pure(), correction=Empty()))
    assert text == (
        "Empty: kernel must be a function, got none; see help(ag.corrections.Correction) for "
        "its arguments."
    )


def test_base_class_documents_kernel_signature():
    parts = {type(part).__base__: type(part) for part in PARTS}
    for base, part in {**parts, ag.schedules.Schedule: ag.schedules.Cosine}.items():
        given = ", ".join(inspect.signature(part.kernel.py_func).parameters)
        assert f"kernel({given})" in " ".join(inspect.getdoc(base).split())


def two_arguments(parameters, g):
    """Take too few arguments."""


def allocating(parameters, g, worker, draw, key, memory, scratch):
    """Allocate an array."""
    g[:] = np.zeros(g.shape)


def unknown(parameters, g, worker, draw, key, memory, scratch):
    """Call a method that arrays do not have."""
    g.sign()


def returning(parameters, g, worker, draw, key, memory, scratch):
    """Return the result instead of writing it to g."""
    return 0.5 * g


@pytest.mark.parametrize(
    ("kernel", "message"),
    [
        (two_arguments, "function takes 2 arguments"),
        (allocating, "built-in function zeros"),
        (unknown, "Unknown attribute 'sign'"),
        (returning, "return 0.5 * g: it must modify its arrays in place and return nothing."),
    ],
)
def test_uncompilable_kernel_is_rejected(kernel, message, error_line):
    part = type("Own", (ag.encoders.Encoder,), {"parameters": lambda _: [1.0], "kernel": kernel})()
    trace = ag.simulate("pure", "linear", n_workers=3, steps=3)
    for call in (
        lambda: ag.replay(trace, make_problem(), 0.1, recipe=part),
        lambda: ag.train(make_problem(), ("pure", part), 0.1, steps=3),
    ):
        text = error_line(call)
        assert text.startswith(
            f"{kernel.__name__}: a kernel must take 7 arguments (no self), compile with Numba"
        )
        assert message in text


def momentum(parameters, g, worker, draw, key, memory, scratch):
    """m ← 0.9 m + g, g ← m."""
    for i in range(g.shape[0]):
        for lane in range(g.shape[1]):
            memory[0, i, lane] = 0.9 * memory[0, i, lane] + g[i, lane]
            g[i, lane] = memory[0, i, lane]


def reads_fourth_parameter(parameters, g, worker, draw, key, memory, scratch):
    """Read the fourth parameter."""
    g[0, 0] = parameters[3]


def uses_scratch(parameters, g, worker, draw, key, memory, scratch):
    """Use one scratch element."""
    scratch[0] += 1


def indexes_by_worker(parameters, g, x_read, x_now, delay, stepsizes, worker, memory):
    """Use one memory block per worker."""
    memory[worker, 0, 0] = g[0, 0]


def two_moments(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """Use a second memory block from the second step on."""
    memory[min(step, 1), 0, 0] = direction[0, 0]


def indexes_by_delay(parameters, stepsize, delay):
    """Index the parameters by delay."""
    return parameters[delay]


def indexes_by_step(parameters, step, seconds, gradients):
    """Index the parameters by step."""
    return parameters[step]


UNDERSIZED = [
    (ag.encoders.Encoder, momentum, {}, "make n_blocks() return 1."),
    (
        ag.encoders.Encoder,
        reads_fourth_parameter,
        {},
        "make parameters() return more than 1 value.",
    ),
    (ag.encoders.Encoder, uses_scratch, {}, "make n_scratch() return more than 0."),
    (
        ag.corrections.Correction,
        indexes_by_worker,
        {"n_blocks": lambda *_: 1},
        "make n_blocks() return 3.",
    ),
    (ag.optimizers.Optimizer, two_moments, {"n_blocks": lambda _: 1}, "make n_blocks() return 2."),
    (ag.stepsizes.Stepsize, indexes_by_delay, {}, "make parameters() return more than 1 value."),
    (ag.schedules.Schedule, indexes_by_step, {}, "make parameters() return more than 1 value."),
]


def user_part(base: type, kernel: Any, **more: Any) -> Any:
    """Return a user-defined part with one parameter."""
    return type("Own", (base,), {"parameters": lambda *_: [1.0], "kernel": kernel, **more})()


@pytest.mark.parametrize("dim", [3, 300])
@pytest.mark.parametrize(("base", "kernel", "more", "hint"), UNDERSIZED)
def test_undeclared_buffer_use_is_rejected(base, kernel, more, hint, dim, error_line):
    part, problem = user_part(base, kernel, **more), make_problem(dim)
    trace = ag.simulate("pure", "linear", n_workers=3, steps=3)
    for call in (
        lambda: ag.replay(trace, problem, 0.1, recipe=part),
        lambda: ag.train(problem, ("pure", part), 0.1, steps=3),
    ):
        text = error_line(call)
        assert text.startswith("Own: its kernel must stay within its arrays, but in line ")
        assert "is out of bounds" in text
        assert text.endswith(hint)


def in_place(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """Modify x, which is read-only."""
    x[0, 0] -= stepsizes[0] * direction[0, 0]


def writes_one_element(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """Write only one element of x_new."""
    x_new[0, 0] = x[0, 0] - stepsizes[0] * direction[0, 0]


def reads_after_writing(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """Read x after writing x_new, which may be the same array."""
    for i in range(x.shape[0]):
        x_new[i, 0] = x[i, 0] - stepsizes[0] * direction[i, 0]
        memory[0, i, 0] = x_new[i, 0] - x[i, 0]


def modifies_model(parameters, g, x_read, x_now, delay, stepsizes, worker, memory):
    """Modify the server's model."""
    x_now[0, 0] = 0.5 * (x_now[0, 0] + x_read[0, 0] + 1.0)


def divides_by_delay(parameters, stepsize, delay):
    """Divide by a delay that may be 0."""
    return 1 / delay


def divides_by_step(parameters, stepsizes, step, delay, direction, memory, x, x_new):
    """Apply Adam's bias correction as if steps were counted from 1."""
    for i in range(x.shape[0]):
        x_new[i, 0] = x[i, 0] - stepsizes[0] * direction[i, 0] / (1 - 0.9**step)


def nondeterministic(parameters, g, worker, draw, key, memory, scratch):
    """Draw from the global generator, which ignores job and seed."""
    g[0, 0] *= np.random.random()  # noqa: NPY002


@pytest.mark.parametrize(
    ("base", "kernel", "more", "message"),
    [
        (ag.optimizers.Optimizer, in_place, {}, "not modify x."),
        (ag.optimizers.Optimizer, writes_one_element, {}, "write every element of x_new."),
        (
            ag.optimizers.Optimizer,
            reads_after_writing,
            {"n_blocks": lambda _: 1},
            "may be the same array.",
        ),
        (ag.corrections.Correction, modifies_model, {}, "not modify x_now."),
        (ag.encoders.Encoder, nondeterministic, {}, "draw random numbers from asgrad.streams."),
        (ag.stepsizes.Stepsize, divides_by_delay, {}, "including when step and delay are 0."),
        (ag.optimizers.Optimizer, divides_by_step, {}, "including when step and delay are 0."),
    ],
)
def test_kernel_contract_violation_is_rejected(base, kernel, more, message, error_line):
    trace = ag.simulate("pure", "linear", n_workers=3, steps=3)
    part = user_part(base, kernel, **more)
    text = error_line(lambda: ag.replay(trace, make_problem(3), 0.1, recipe=part))
    assert text.startswith("Own: its kernel must ")
    assert text.endswith(message)


def test_gossip_rule_with_undeclared_vectors_is_rejected(error_line):

    class Own(ag.gossip.Gossip):
        @staticmethod
        def rule(numbers, turn, n_turns, down, sent, mixed, own, g):
            own[0, 0, 0] = 1.0

    trace = ag.simulate(Own(), "linear", n_workers=3, steps=3)
    for call in (
        lambda: ag.replay(trace, make_problem(), 0.1),
        lambda: ag.train(make_problem(), Own(), 0.1, steps=3),
    ):
        text = error_line(call)
        assert text.startswith("Own: its rule must stay within its arrays, but in line ")
        assert "n_own set the number of vectors" in text


def test_allocation_error_names_source_line(error_line):

    def signs(parameters, g, worker, draw, key, memory, scratch):
        g[:] = np.sign(g)

    part = user_part(ag.encoders.Encoder, signs)
    text = error_line(lambda: ag.train(make_problem(), ("pure", part), 0.1, steps=3))
    assert "g[:] = np.sign(g): this allocates an array; use explicit loops instead." in text


@pytest.mark.parametrize("text", ["pure", "choco"])
def test_allocation_error_with_python_problem(text, error_line):
    """The replay loop then calls kernels from Python."""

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
    part = user_part(ag.encoders.Encoder, signs)
    message = error_line(lambda: ag.replay(trace, Plain(), 0.1, evaluations=0, recipe=part))
    assert "this allocates an array" in message


def test_unknown_run_constant_is_rejected(error_line):
    part = user_part(ag.stepsizes.Stepsize, lambda parameters, stepsize, delay: 1.0)
    type(part).parameters = lambda self, run: [run["tau_max"]]
    trace = ag.simulate("pure", "linear", n_workers=3, steps=3)
    text = error_line(lambda: ag.replay(trace, make_problem(), 0.1, recipe=part))
    assert "run constants are concurrency, n_workers, smoothness, got 'tau_max'" in text


def test_index_beyond_model_is_rejected(error_line):
    def next_one(parameters, g, worker, draw, key, memory, scratch):
        for i in range(g.shape[0]):
            g[i, 0] += g[i + 1, 0]

    part = user_part(ag.encoders.Encoder, next_one)
    assert "g[i, 0] += g[i + 1, 0]: index 3 is out of bounds" in error_line(
        lambda: ag.train(make_problem(), ("pure", part), 0.1, steps=3)
    )


class Layered(ag.encoders.Encoder):
    """Zeroes the last element of every tensor, using the offsets from `fitted`."""

    ends = ()

    def fitted(self, dim: int, shapes: Any = ()) -> Any:
        encoder = Layered()
        encoder.ends = np.cumsum([np.prod(shape) for shape in shapes])
        return encoder

    def parameters(self) -> Any:
        return self.ends

    @staticmethod
    def kernel(parameters, g, worker, draw, key, memory, scratch):
        for end in parameters:
            g[int(end) - 1, 0] = 0.0


@dataclass(frozen=True)
class Sized(Halved):
    """Stores the model size when it is fitted."""

    size: int = 0

    def fitted(self, dim: int, shapes: Any = ()) -> Any:
        return replace(self, size=dim)


@pytest.mark.parametrize("workers", [ag.Threads(), ag.SharedMemory()])
def test_trace_records_unfitted_label(workers):
    """The fitted label might not parse when the run is loaded."""
    run = ag.train(make_problem(), ("pure", Sized()), 0.1, workers=workers, steps=3)
    assert run.trace.header.recipe == "pure+Sized"


def large_indices(parameters, g, worker, draw, key, memory, scratch):
    """Use indices of g, memory and scratch that only a large model has."""
    scratch[900] = 1
    memory.reshape(memory.size)[900] = 1.0
    g[900, 0] = 0.0


def test_kernels_that_need_the_real_model_are_accepted():
    sizes = {"n_blocks": lambda _: 1, "n_scratch": lambda _, dim: dim}
    for part in (Layered(), user_part(ag.encoders.Encoder, large_indices, **sizes)):
        recipe = ag.Recipe(ag.methods.Pure(), encoder=part)
        recipe.fitted(1000, ((30, 30), (100,)), 4)


@pytest.mark.parametrize(
    ("more", "message"),
    [
        ({"n_blocks": lambda _: -1}, "the result of n_blocks() must be an integer >= 0, got -1."),
        ({"n_blocks": 1}, "n_blocks must be a method, n_blocks(self), got 1."),
        ({"n_scratch": lambda *_: "s"}, "the result of n_scratch() must be an integer, got 's'."),
        ({"n_scratch": lambda _: 1}, "n_scratch must take the parameters (dim), got ()."),
        ({"feedback": "yes"}, "feedback must be true or false, got 'yes'."),
    ],
)
def test_invalid_part_attributes_are_rejected(more, message, error_line):
    part = lambda: user_part(ag.encoders.Encoder, two_arguments, **more)  # noqa: E731
    assert (
        error_line(lambda: ag.train(make_problem(), ("pure", part()), 0.1, steps=3))
        == f"Own: {message}"
    )


@pytest.mark.parametrize(
    ("n_bytes", "message"), [(-5, "finite and >= 0, got -5."), ("x", "a number, got 'x'.")]
)
def test_invalid_n_bytes_is_rejected(n_bytes, message, error_line):
    """The error names the encoder, not the links that use its size."""
    part = user_part(ag.encoders.Encoder, two_arguments, n_bytes=lambda *_: n_bytes)
    times = "fixed+links:latency=0.1,bandwidth=100"
    text = error_line(
        lambda: ag.compare(make_problem(), times, [("pure", part)], until_time=9, seeds=1)
    )
    assert text == f"Own: the result of n_bytes() must be {message}"


class Zipped(Halved):
    """An encoder with a variable-length payload."""

    sends_codes = True

    def pack(self, g: Any, scratch: Any) -> bytes:
        return zlib.compress(g.tobytes())

    def unpack(self, code: bytes, dim: int, dtype: str) -> Any:
        return np.frombuffer(zlib.decompress(code), dtype).reshape(dim, 1)


def test_unpack_must_invert_pack(error_line):
    """Also checked on threads, which send no payloads, so that all backends agree."""
    problem = make_problem()
    assert ag.train(problem, ("pure", Zipped()), 0.1, steps=3).trace.n_steps == 3
    correct_unpack = Zipped.unpack
    for unpack, message in (
        (
            lambda *given: correct_unpack(*given)[:2],
            "of shape (3, 1), got float64 of shape (2, 1).",
        ),
        (lambda *given: correct_unpack(*given).astype("f4"), "got float32 of shape (3, 1)."),
        (lambda *given: 3 * correct_unpack(*given), "must be g, bit for bit, got "),
        (lambda *given: None, "must be g, an array, got None."),
        (lambda *given: {}[0], "pack or unpack failed: KeyError: 0"),
    ):
        part = type("Own", (Zipped,), {"unpack": unpack})()
        text = error_line(lambda part=part: ag.train(problem, ("pure", part), 0.1, steps=3))
        assert text.startswith("Own: ")
        assert message in text
