"""Time to collect a batch under time-varying worker speeds (the universal computation model)."""

from __future__ import annotations

import numpy as np
from numpy.typing import ArrayLike

from asgrad.errors import ArgumentTypeError, AsgradError, check_integer, check_positive, short_repr

_SLACK = 1e-9  # rounding tolerance, in gradients


def gathering_times(
    breaks: ArrayLike, speeds: ArrayLike, batch: int, n_steps: int, *, start: float = 0.0
) -> np.ndarray:
    """Return the end time of each `Rennala` step when worker speeds vary over time.

    Worker i has speed v_i(t), in gradients per second, and finishes a gradient whenever ∫v_i grows
    by 1. A step starts at t_k with all workers at the new model and ends at min{t : Σ_i ⌊∫_{t_k}^t
    v_i⌋ >= S}. No method can collect S gradients at one model sooner.

    Parameters
    ----------
    breaks : array of float
        Times at which speeds change, in seconds: increasing, starting at 0, of shape (n_pieces,).
    speeds : array of float >= 0
        Speed of each worker from each of these times on, of shape (n_workers, n_pieces). The last
        speed applies indefinitely.
    batch : int >= 1
        S, the number of gradients per step.
    n_steps : int >= 1
        Number of steps.
    start : float >= 0
        Start time of the first step, in seconds.

    Returns
    -------
    numpy.ndarray
        float64 of shape (n_steps,), in seconds; infinity for a step that never ends.

    References
    ----------
    Tyurin: the universal computation model (2024).

    Examples
    --------
    >>> gathering_times([0.0], [[1.0], [0.5]], batch=3, n_steps=2)
    array([2., 4.])
    """
    breakpoints, rates = _parse_speeds(breaks, speeds)
    batch = check_integer("gathering_times", "batch", batch, minimum=1)
    ends = np.full(check_integer("gathering_times", "n_steps", n_steps, minimum=1), np.inf)
    now = check_positive("gathering_times", "start", start, zero=True)
    done = np.cumsum(rates[:, :-1] * np.diff(breakpoints), axis=1)
    done = np.concatenate([np.zeros((len(rates), 1)), done], axis=1)  # ∫v_i up to each piece
    for step in range(ends.size):
        interval = int(np.searchsorted(breakpoints, now, side="right")) - 1
        before = done[:, interval] + rates[:, interval] * (now - breakpoints[interval])
        ends[step] = now = _batch_end_time(breakpoints, rates, done - before[:, None], batch)
        if np.isinf(now):
            break
    return ends


def _batch_end_time(
    breakpoints: np.ndarray, rates: np.ndarray, progress: np.ndarray, batch: int
) -> float:
    """Return the time at which the workers have together computed `batch` gradients.

    Speeds are constant between consecutive `breakpoints`. progress[i, k] is the number of
    gradients, possibly fractional, that worker i has computed from the start of the step to
    breakpoint k.
    """
    finished = np.floor(progress + _SLACK).clip(0)
    # The last interval of constant speeds at whose start the batch is not yet full.
    interval = int(np.searchsorted(finished.sum(axis=0), batch)) - 1
    n_left = batch - int(finished[:, interval].sum())
    following = finished[:, interval, None] + np.arange(1, n_left + 1)
    with np.errstate(divide="ignore"):
        finish_times = (
            breakpoints[interval]
            + (following - progress[:, interval, None]) / rates[:, interval, None]
        )
    return float(np.partition(finish_times.ravel(), n_left - 1)[n_left - 1])


def _parse_speeds(breaks: ArrayLike, speeds: ArrayLike) -> tuple[np.ndarray, np.ndarray]:
    """Validate the break times and speeds, and return them as arrays."""
    try:
        breakpoints, rates = np.asarray(breaks, np.float64), np.asarray(speeds, np.float64)
    except TypeError, ValueError:
        raise ArgumentTypeError(
            "gathering_times: breaks and speeds must be numeric arrays, got "
            f"{short_repr(breaks)} and {short_repr(speeds)}."
        ) from None
    if not (
        breakpoints.ndim == 1
        and breakpoints.size
        and breakpoints[0] == 0
        and (np.diff(breakpoints) > 0).all()
    ):
        raise AsgradError(
            f"gathering_times: breaks must start at 0 and increase, got {short_repr(breaks)}."
        )
    good = rates.ndim == 2 and len(rates) and rates.shape[1] == breakpoints.size
    if not (good and np.isfinite(rates).all() and (rates >= 0).all()):
        raise AsgradError(
            "gathering_times: speeds must be finite and >= 0, of shape "
            f"(n_workers, {breakpoints.size}), got {short_repr(speeds)}."
        )
    return breakpoints, rates
