"""How loose the convex bounds for sparsified runs are: python -m bench.tail_bounds."""

from __future__ import annotations

import numpy as np

import asgrad as ag

N_WORKERS = 8
SPECTRUM = np.linspace(0.1, 1, 20)


def measure(problem: ag.Problem, recipe: str) -> list[tuple[float, float]]:
    """Return the measured f − f* and its best bound, in units of F0, for each stepsize."""
    constants, rows = ag.theory.estimate_constants(problem), []
    trace = ag.simulate(recipe, "linear", n_workers=N_WORKERS, steps=20_000)
    for stepsize in 2.0 ** -np.arange(3, 11) / problem.smoothness:
        certificate = ag.theory.certify(
            trace, problem, stepsize, constants=constants, seeds=range(4), evaluations=60
        )
        bound = certificate.tail_bounds[0]
        measured = certificate.excess[bound.theorem.bounds].value
        rows.append((measured / constants.gap, bound.value / constants.gap))
    return rows


def main() -> None:
    """Print a table row per problem, with and without error feedback."""
    problems: dict[str, ag.Problem] = {
        f"Quadratic, noise {s}": ag.problems.Quadratic(SPECTRUM, n_workers=N_WORKERS, noise=s)
        for s in (0.001, 0.3)
    }
    problems["Logistic"] = ag.problems.Logistic(
        "breast-cancer", n_workers=N_WORKERS, split="shared", batch=32, regularization=0.01
    )
    print("| Problem | Feedback | Best bound | Measured there | Bound if tuned | Measured there |")
    print("|---|---|--:|--:|--:|--:|")
    for (name, problem), share in zip(problems.items(), (0.25, 0.25, 0.1), strict=True):
        for label, feedback in (("Yes", "true"), ("No", "false")):
            rows = measure(problem, f"pure+top-k:share={share},feedback={feedback}")
            chosen = min(rows, key=lambda row: row[1]), min(rows)
            cells = " | ".join(f"{bound:.2g} | {measured:.2g}" for measured, bound in chosen)
            print(f"| {name} | {label} | {cells} |")


if __name__ == "__main__":
    main()
