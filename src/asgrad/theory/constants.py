"""The constants of a problem: exact where they are known, else estimated at some points."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from threadpoolctl import threadpool_limits

from asgrad.errors import AsgradError, ArgumentTypeError, as_number, check_integer, safe_ndim, short_repr
from asgrad.problems import Problem
from asgrad.problems.base import check_problem
from asgrad.problems.initialization import checked_model
from asgrad.theorems import Constants, Source
from asgrad.theory.curvature import largest_curvature
from asgrad.theory.gradients import Gradients

_MOST_ITERATIONS = 500  # of L-BFGS
_OF_WORKERS = ("variance", "heterogeneity", "gradient_bound", "smoothness")
"""What is measured on the gradients of single workers."""


def estimate_constants(
    problem: Problem,
    points: Sequence[np.ndarray] | None = None,
    *,
    n_samples: int = 30,
    f_star: float | None = None,
    seed: int = 0,
) -> Constants:
    """Return the constants that theorems ask of a problem, each with how it was got.

    What the problem knows exactly is taken from it: L of linear models, all of a quadratic. σ², ζ²
    and G are the largest found at some points: true for a run that stays among them, and no more
    than a guess elsewhere. L of a PyTorch module is the largest curvature of any f_i there.

    Parameters
    ----------
    problem : Problem
    points : sequence of numpy.ndarray, optional
        Models of shape (dim,); by default x_0, the minimiser that was found, and the middle between
        them. Models of a run say most about that run.
    n_samples : int >= 2
        Stochastic gradients a worker, for σ²; the same rows at every point.
    f_star : float, optional
        The least value of f, or a number below it. By default the problem's own, or what L-BFGS
        reaches from x_0 in 500 iterations; a non-convex f may have lower values.
    seed : int >= 0
        Fixes the samples.

    Returns
    -------
    Constants

    Raises
    ------
    AsgradError
        If an argument is refused.

    Examples
    --------
    >>> import asgrad as ag
    >>> problem = ag.problems.Tridiagonal(10, n_workers=2, noise=0.1)
    >>> round(ag.theory.estimate_constants(problem).variance, 6)
    0.1
    """
    check_problem("estimate_constants", problem)
    check_integer("estimate_constants", "n_samples", n_samples, minimum=2)
    gradients = Gradients(problem, seed)
    x0 = checked_model("estimate_constants", problem.x0, problem.dim)
    found: dict[str, Any] = {"f_start": float(gradients.full(x0[:, None])[0][0])}
    sources = {"f_start": Source("exact")}

    def note(values: dict[str, Any], source: Source) -> None:
        for name in values.keys() - found.keys():
            found[name], sources[name] = values[name], source

    known = problem.known_constants()
    minimiser = known.pop("minimiser", None)
    if f_star is not None:
        note({"f_star": as_number("estimate_constants", "f_star", f_star)}, Source("given"))
    note(known, Source("the problem's own"))
    if np.isfinite(problem.smoothness):
        note({"smoothness": problem.smoothness}, Source(problem.smoothness_source))
    if minimiser is None and "f_star" not in found:
        minimiser, least, source = _minimised(gradients, x0)
        note({"f_star": least}, source)
    if minimiser is not None:
        note({"distance": float(np.linalg.norm(x0 - minimiser))}, sources["f_star"])
    models, where = _points(problem, points, x0, minimiser)
    if type(problem).local_gradient is Problem.local_gradient:
        lacking = Source("not known, since the problem has no local_gradient", error=np.nan)
        note(dict.fromkeys(_OF_WORKERS, np.nan), lacking)
        return Constants(**found, sources=sources)
    for values, source in _spread(gradients, models, n_samples).constants(where, n_samples):
        note(values, source)
    if "smoothness" not in found:
        value, source = largest_curvature(gradients, models, where)
        note({"smoothness": value}, source)
    return Constants(**found, sources=sources)


def _points(
    problem: Problem, points: Any, x0: np.ndarray, minimiser: np.ndarray | None
) -> tuple[np.ndarray, str]:
    """Return the models at which is measured, of shape (dim, n_points), and what they are."""
    if points is not None:
        if safe_ndim(points) == 0:
            raise ArgumentTypeError(
                f"estimate_constants: points must be a list of models, got {short_repr(points)}."
            )
        models = [checked_model("estimate_constants", x, problem.dim) for x in points]
        if not models:
            raise AsgradError("estimate_constants: give at least one point, or leave points out.")
        return np.stack(models, axis=1), f"at {len(models)} given points"
    if minimiser is None:
        return x0[:, None], "at x_0"
    return (
        np.stack([x0, 0.5 * (x0 + minimiser), minimiser], axis=1),
        "at x_0, x* and between",
    )


def _minimised(gradients: Gradients, x0: np.ndarray) -> tuple[np.ndarray, float, Source]:
    """Minimise f by L-BFGS; return where, how far, and how well."""
    from scipy.optimize import minimize  # takes a third of a second, which few runs need

    def value_and_slope(x: np.ndarray) -> tuple[float, np.ndarray]:
        values, slopes = gradients.full(x[:, None])
        return float(values[0]), slopes[:, 0]

    options = {"maxiter": _MOST_ITERATIONS, "ftol": 0.0, "gtol": 1e-10}
    with threadpool_limits(1):  # its products are small: threads would mostly wait for each other
        end = minimize(value_and_slope, x0, jac=True, method="L-BFGS-B", options=options)
    left = float(np.linalg.norm(end.jac))
    text = f"L-BFGS from x_0, {end.nit} iterations, ‖∇f‖ = {left:.1e} left"
    return end.x, float(end.fun), Source(text, error=float("nan"))


class _Spread(NamedTuple):
    """How gradients differ: by worker and point, arrays of shape (n_workers, n_points)."""

    variance: np.ndarray
    """E‖g_i(x; ξ) − ∇f_i(x)‖², estimated."""
    error: np.ndarray
    """Standard errors of these."""
    heterogeneity: np.ndarray
    """‖∇f_i(x) − ∇f(x)‖²."""
    norm: np.ndarray
    """‖∇f_i(x)‖."""

    def constants(self, where: str, n_samples: int) -> list[tuple[dict[str, Any], Source]]:
        """Return σ², ζ² and G, of every worker and over all, with their sources."""
        noisiest = np.unravel_index(np.argmax(self.variance), self.variance.shape)
        sampled = Source(f"sampled {where}", n_samples, float(self.error[noisiest]))
        exact = Source(f"the largest {where}")
        return [
            ({"variance": self.variance.max(), "variances": self.variance.max(axis=1)}, sampled),
            (
                {
                    "heterogeneity": self.heterogeneity.max(),
                    "heterogeneities": self.heterogeneity.max(axis=1),
                },
                exact,
            ),
            ({"gradient_bound": self.norm.max()}, exact),
        ]


def _spread(gradients: Gradients, models: np.ndarray, n_samples: int) -> _Spread:
    """Measure how gradients differ at some models; what rounding makes of equal ones is 0."""
    shape = gradients.problem.n_workers, models.shape[1]
    found = _Spread(*(np.zeros(shape) for _ in _Spread._fields))
    _, whole = gradients.full(models)
    for worker in range(shape[0]):
        own = gradients.local(models, worker)
        found.heterogeneity[worker] = np.square(own - whole).sum(axis=0)
        found.norm[worker] = np.linalg.norm(own, axis=0)
        samples = np.array(
            [
                np.square(gradients.sampled(models, worker, draw) - own).sum(axis=0)
                for draw in range(n_samples)
            ]
        )
        found.variance[worker] = samples.mean(axis=0)
        found.error[worker] = samples.std(axis=0, ddof=1) / np.sqrt(n_samples)
    least = (gradients.rounding * found.norm.max()) ** 2
    for part in (found.variance, found.error, found.heterogeneity):
        part[part <= least] = 0.0
    return found
