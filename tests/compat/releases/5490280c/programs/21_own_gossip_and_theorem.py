"""Define a decentralized method and a method with a theorem."""

from dataclasses import dataclass

import numpy as np
from golden import expect

import asgrad as ag
from asgrad.theorems import Theorem


@dataclass(frozen=True)
class QuasiGlobal(ag.gossip.Gossip):
    """D-PSGD with a momentum that follows how the mixed models move."""

    beta: float = 0.9
    name = "quasi-global"
    tells_late = True
    n_own = 2  # the last model, and M
    n_own_models = 1

    def parameters(self, bound):
        return np.array([self.beta])

    @staticmethod
    def rule(numbers, turn, n_turns, down, told, mixed, own, g):
        for i in range(g.shape[0]):
            for lane in range(g.shape[1]):
                x, gamma = told[0, i, lane], -down[lane]
                moved = (own[0, i, lane] - x) / gamma
                own[0, i, lane] = x
                own[1, i, lane] = numbers[0] * own[1, i, lane] + (1 - numbers[0]) * moved
                told[0, i, lane] = x - gamma * (numbers[0] * own[1, i, lane] + g[i, lane])


@dataclass
class Gathering(ag.Method):
    """Step with the mean of `size` gradients, all taken at the current model; drop others."""

    size: int = 3
    name = "gathering"
    theorems = (
        Theorem(
            "Ghadimi and Lan, 2013",
            stepsize={"speed": "1 / L", "noise": "sqrt(2 * F0 * K / (L * T * σ**2))"},
            rate={"speed": "2 * F0 / (γ * T)", "noise": "L * γ * σ**2 / K"},
            conditions=("L * γ <= 1", "ζ <= 0"),
        ),
    )

    def symbols(self, n_workers):
        return {"K": self.size}

    def start(self, server):
        self.n = 0
        for worker in range(server.n_workers):
            server.assign(worker)

    def arrive(self, server, worker, read_step):
        if read_step < server.step:
            server.drop()
        else:
            server.apply(1 / self.size)
            self.n += 1
        if self.n == self.size:
            server.take_step()
            self.n = 0
        server.assign(worker)


problem = ag.problems.Quadratic(np.linspace(0.1, 1, 10), n_workers=6)
trace = ag.simulate(QuasiGlobal("torus"), "fixed", n_workers=6, steps=20)
expect("quasi-global", ag.replay(trace, problem, 0.5).models[:, 0])

problem = ag.problems.Tridiagonal(20, n_workers=4, noise=0.01)
trace = ag.simulate(Gathering(), "linear", n_workers=4, steps=200)
stepsize = float(Gathering().theory_stepsize(ag.theory.constants_of(problem), 200, trace))
certificate = ag.theory.certify(trace, problem, stepsize)
expect("theorem", [stepsize, certificate.measured, float(certificate.rates[0])])
