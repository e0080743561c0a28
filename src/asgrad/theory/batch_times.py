"""How long a batch takes where the speeds of workers vary: the universal model."""

from __future__ import annotations

from typing import Any

import numpy as np

from asgrad.errors import AsgradError, ArgumentTypeError, check_integer, check_positive, short_repr

_SLACK = 1e-9  # of a gradient: what rounding may take from a sum


def gathering_times(
    breaks: Any, speeds: Any, batch: int, n_steps: int, *, start: float = 0.0
) -> np.ndarray:
    """Return when each step of `Rennala` ends where speeds vary: the universal model.

    Worker i has speed v_i(t), in gradients a second, and finishes a gradient whenever ∫v_i grows by
    1. A step begins with all workers at the new model, and ends at
    min{t : Σ_i ⌊∫_{t_k}^t v_i⌋ >= S}. No method can gather S gradients of one model sooner.

    Parameters
    ----------
    breaks : array of float
        Shape (n_pieces,), rising, beginning with 0: when speeds change, in seconds.
    speeds : array of float >= 0
        Shape (n_workers, n_pieces): speeds from each of these moments on; the last lasts for ever.
    batch : int >= 1
        S.
    n_steps : int >= 1
    start : float >= 0
        When the first step begins.

    Returns
    -------
    numpy.ndarray
        float64 of shape (n_steps,), in seconds; infinity for what never ends.

    References
    ----------
    Tyurin: the universal computation model (2024).

    Examples
    --------
    >>> gathering_times([0.0], [[1.0], [0.5]], batch=3, n_steps=2)
    array([2., 4.])
    """
    pieces, rates = _checked_speeds(breaks, speeds)
    batch = check_integer("limits", "batch", batch, minimum=1)
    ends = np.full(check_integer("limits", "n_steps", n_steps, minimum=1), np.inf)
    now = check_positive("limits", "start", start, zero=True)
    done = np.cumsum(rates[:, :-1] * np.diff(pieces), axis=1)
    done = np.concatenate([np.zeros((len(rates), 1)), done], axis=1)  # ∫v_i up to each piece
    for step in range(ends.size):
        piece = int(np.searchsorted(pieces, now, side="right")) - 1
        before = done[:, piece] + rates[:, piece] * (now - pieces[piece])
        ends[step] = now = _when_gathered(pieces, rates, done - before[:, None], batch)
        if np.isinf(now):
            break
    return ends


def _when_gathered(pieces: np.ndarray, rates: np.ndarray, since: np.ndarray, batch: int) -> float:
    """Return when a batch is full; `since` is what each worker has done by the start of a piece."""
    finished = np.floor(since + _SLACK).clip(0)
    piece = int(np.searchsorted(finished.sum(axis=0), batch)) - 1  # the one in which that happens
    n_left = batch - int(finished[:, piece].sum())
    following = finished[:, piece, None] + np.arange(1, n_left + 1)
    with np.errstate(divide="ignore"):
        moments = pieces[piece] + (following - since[:, piece, None]) / rates[:, piece, None]
    return float(np.partition(moments.ravel(), n_left - 1)[n_left - 1])


def _checked_speeds(breaks: Any, speeds: Any) -> tuple[np.ndarray, np.ndarray]:
    """Return when speeds change, and the speeds from there on."""
    try:
        pieces, rates = np.asarray(breaks, np.float64), np.asarray(speeds, np.float64)
    except (TypeError, ValueError):
        raise ArgumentTypeError(
            f"limits: breaks and speeds must be arrays of numbers, got {short_repr(breaks)} and "
            f"{short_repr(speeds)}."
        ) from None
    if not (pieces.ndim == 1 and pieces.size and pieces[0] == 0 and (np.diff(pieces) > 0).all()):
        raise AsgradError(f"limits: breaks must begin with 0 and rise, got {short_repr(breaks)}.")
    good = rates.ndim == 2 and len(rates) and rates.shape[1] == pieces.size
    if not (good and np.isfinite(rates).all() and (rates >= 0).all()):
        raise AsgradError(
            f"limits: speeds must be finite and >= 0, of shape (n_workers, {pieces.size}), got "
            f"{short_repr(speeds)}."
        )
    return pieces, rates
