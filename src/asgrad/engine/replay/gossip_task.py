"""Lanes of a run without a server: what `lanes.py` asks of a replay, for a model a worker."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from asgrad._utils.system import check_memory
from asgrad.encoders.base import encode_nothing
from asgrad.engine.replay.batching import MEMORY_HINT, ReplayTask
from asgrad.engine.replay.buffers import evaluation_batch_size
from asgrad.engine.replay.diagnostics import N_MEASURED
from asgrad.engine.replay.gossip_loop import (
    NodeBuffers,
    NodeCalls,
    NodeRules,
    bind_node_calls,
    compile_node_phases,
    compile_gossip_loop,
    node_compute,
    node_mix,
    check_node_calls,
    gossip_replay_loop,
)
from asgrad.engine.replay.gossip_plan import NodePlan, concatenate_csr, plan_gossip
from asgrad.engine.replay.prepared import Prepared
from asgrad.errors import TraceError
from asgrad.gossip import Gossip
from asgrad.gossip.base import plain_step
from asgrad.graphs import Network
from asgrad.kernels.vectors import aligned_zeros, new_norm_buffer
from asgrad.problems.base import CompiledProblem, Packed, Problem
from asgrad.recipes import Parts, Recipe
from asgrad.recipes.parser import parse_recipe
from asgrad.recipes.validation import check_gossip_rule
from asgrad.trace import Header

_WITHOUT_LANES = (
    *("weights", "distance_sums", "snapshots"),
    *("scratch", "picks", "encoder_scratch"),
)


@dataclass
class NodeTask(ReplayTask):
    """What all blocks of lanes of a replay without a server share."""

    weights: np.ndarray = field(kw_only=True)
    """The entries of the plan's matrices, float64."""
    method: Gossip = field(kw_only=True)
    bound: Mapping[str, float] = field(kw_only=True)
    """What the method takes from its graph."""

    @property
    def n_steps(self) -> int:
        """How many steps there are."""
        plan: Any = self.plan  # a `NodePlan`
        return int(plan.matrix.size)

    def get_loop(self) -> tuple[Callable, Any]:
        """Return the walk and what it calls."""
        if isinstance(self.problem, CompiledProblem):
            return compile_gossip_loop(self.dtype), self.calls()
        return gossip_replay_loop, self.calls()

    def get_node_phases(self) -> tuple[Callable, Callable]:
        """Return the two halves of what a node does in a round, for a thread of its own."""
        if isinstance(self.problem, CompiledProblem):
            return compile_node_phases(self.dtype)
        return node_compute, node_mix

    def calls(self) -> NodeCalls:
        """Return the kernels that these call."""
        schedule, encoder = self.parts.schedule, self.parts.encoder
        calls = NodeCalls(
            self.problem.kernels().gradient,
            type(self.method).rule,
            type(schedule).kernel if schedule else None,
            type(encoder).kernel if encoder else encode_nothing,
        )
        found = bind_node_calls if isinstance(self.problem, CompiledProblem) else check_node_calls
        return found(calls, self.dtype)

    def check_memory(self, n_lanes: int, at_once: int) -> None:
        """Refuse what memory cannot hold: working spaces of so many lanes each, and the result."""
        working = estimate_node_bytes(self.problem, self.method, n_lanes, self.dtype)
        result = 2 * self.n_lanes * np.dtype(self.dtype).itemsize * self.problem.dim
        said = f"{self.n_lanes} lanes of {self.problem.n_workers} models"
        check_memory(
            "replay",
            f"{said} of dimension {self.problem.dim}",
            at_once * working + result,
            MEMORY_HINT,
        )

    def blocks(self, stepsizes: np.ndarray, nodes: Any = slice(None)) -> Any:
        """Return the working space of some lanes, all nodes at x_0, or some."""
        n, dim, lanes = self.problem.n_workers, self.problem.dim, stepsizes.size
        n_floats, n_picks = self.problem.workspace(lanes)
        gammas, method = stepsizes.astype(self.dtype), self.method
        encoder = self.parts.encoder
        # What is mixed is read up to a tenth faster where it begins with a cache line.
        told = aligned_zeros((2, n, method.n_sent, dim, lanes), self.dtype)
        own = np.zeros((n, method.n_own, dim, lanes), self.dtype)
        told[0, nodes, 0] = self.x0[:, None]
        own[nodes, : method.n_own_models] = self.x0[:, None]
        return NodeBuffers(
            gammas=gammas,
            stepsizes=gammas.copy(),
            down=-gammas,
            weights=self.weights.astype(self.dtype),
            messages=told,
            own=own,
            gradient=aligned_zeros((dim, lanes), self.dtype),
            models=np.zeros((1, dim, lanes), self.dtype),
            distances=np.zeros((N_MEASURED, self.n_measured, lanes)),
            distance_sums=new_norm_buffer(lanes),
            snapshots=np.empty((dim, 0), self.dtype),
            scratch=np.empty(n_floats, self.dtype),
            picks=np.arange(n_picks),
            encoder_scratch=np.zeros(encoder.n_scratch(dim) if encoder else 0, np.int64),
        )

    def model(self, blocks: Any, step: int) -> np.ndarray:
        """Return the mean of the models, (dim, n_lanes), where the walk has come to it."""
        model: np.ndarray = blocks.models[0]
        return model

    def keep_lanes(self, blocks: Any, lanes: np.ndarray) -> Any:
        """Return the blocks of the lanes that are marked; those that have diverged are left out."""
        kept = {
            name: np.ascontiguousarray(array[..., lanes])
            for name, array in blocks._asdict().items()
            if name not in _WITHOUT_LANES
        }
        n_lanes = int(lanes.sum())
        return blocks._replace(distance_sums=new_norm_buffer(n_lanes), **kept)


def estimate_node_bytes(problem: Problem, method: Gossip, n_lanes: int, dtype: str) -> int:
    """Return how many bytes some lanes take, and evaluations beside them, nearly."""
    n_vectors = problem.n_workers * (2 * method.n_sent + method.n_own) + 2
    evaluated = 3 * evaluation_batch_size(problem.dim, n_lanes)
    return np.dtype(dtype).itemsize * problem.dim * (n_vectors * n_lanes + evaluated)


def make_gossip_task(prepared: Prepared, parts: Parts, x0: np.ndarray) -> NodeTask:
    """Return what every block of lanes needs of a run without a server."""
    trace = prepared.trace
    method = get_gossip_method(trace.header, parts)
    parts.check_method(method)
    method.check_encoder(parts.encoder, prepared.problem.dim)
    plan, weights = plan_gossip(trace, method, prepared.plan.evaluated)
    return _task_of(
        prepared.problem, parts, prepared.dtype, prepared.packed, x0, method, trace.header.bound,
        plan, weights,
    )  # fmt: skip


def make_training_task(
    problem: Problem, recipe: Recipe, dtype: str, x0: np.ndarray, network: Network,
    bound: Mapping[str, float],
) -> NodeTask:  # fmt: skip
    """Return what nodes need that do a run themselves: a plan without steps, of two matrices.

    They are W, and that of a round in which nobody mixes.
    """
    method = recipe.method
    assert isinstance(method, Gossip)
    method.check_encoder(recipe.encoder, problem.dim)
    first, column, weights = network_csr(network)
    nothing = np.zeros(0, np.int64)
    plan = NodePlan(
        *(nothing, nothing, nothing, nothing), first=first, column=column, moment=np.zeros(0),
        n_used=nothing, absence=nothing, left=nothing, back=nothing,
    )  # fmt: skip
    packed = problem.packed(np.dtype(dtype))
    return _task_of(problem, recipe, dtype, packed, x0, method, bound, plan, weights)


def network_csr(network: Network) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the entries of these two matrices, see `concatenate_csr`."""
    from scipy.sparse import eye_array

    return concatenate_csr([network.matrix, eye_array(network.n_nodes, format="csr")])


def _task_of(
    problem: Problem, parts: Parts, dtype: str, packed: Packed, x0: np.ndarray, method: Gossip,
    bound: Mapping[str, float], plan: NodePlan, weights: np.ndarray,
) -> NodeTask:  # fmt: skip
    """Return what follows from a plan and the entries of its matrices."""
    task: Any = NodeTask  # its plan and rules are of other kinds than those of a server's run
    found: NodeTask = task(
        problem=problem,
        plan=plan,
        n_slots=0,
        n_entries=0,
        dtype=dtype,
        x0=x0,
        rules=_rules(method, bound, parts),
        parts=parts,
        packed=packed,
        weights=weights,
        method=method,
        bound=bound,
    )
    return found


def get_gossip_method(header: Header, parts: Parts) -> Gossip:
    """Return the method of a run without a server, for its rule.

    Raises
    ------
    TraceError
        If the trace names none.
    """
    method = (
        parts.method if isinstance(parts, Recipe) else parse_recipe("replay", header.method).method
    )
    if not isinstance(method, Gossip):
        raise TraceError(f"replay: the trace is of workers without a server, not {header.method}.")
    return method


def _rules(method: Gossip, bound: Mapping[str, float], parts: Parts) -> NodeRules:
    """Return what the walk reads of a method and a schedule."""
    schedule, encoder = parts.schedule, parts.encoder
    numbers = np.array(method.parameters(bound), np.float64)
    check_gossip_rule(method, numbers, method.turns(bound))
    return NodeRules(
        numbers=numbers,
        schedule=schedule.numbers(schedule.parameters()) if schedule else np.zeros(1),
        schedules=schedule is not None,
        turns=method.turns(bound),
        period=method.period(bound),
        rests=method.rests,
        tells_late=method.tells_late,
        tells_changes=method.tells_changes,
        adds_up=method.adds_up,
        plain=type(method).rule is plain_step,
        encoder=encoder.numbers(encoder.parameters()) if encoder else np.zeros(1),
    )
