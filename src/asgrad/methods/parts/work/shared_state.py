"""Guards against state on an estimator itself, which all workers and stepsizes would share.

Assignments to the estimator and writes to its arrays raise an error. Containers and random
generators cannot be locked, so for them the error follows the change.
"""

from __future__ import annotations

from copy import copy

import numpy as np

from asgrad._base.component import CONSTRUCTION
from asgrad._base.contents import ChangeDetector
from asgrad._base.subclasses import get_user_classes
from asgrad.methods.parts.work.estimator import Estimator


def freeze(estimator: Estimator) -> Estimator:
    """Return a copy whose attributes and arrays cannot be modified, so they cannot hold state."""
    estimator = copy(estimator)
    attributes = vars(estimator)
    for name, value in _get_attributes(estimator).items():
        if isinstance(value, np.ndarray):
            attributes[name] = value.view()
            attributes[name].flags.writeable = False
    attributes["_is_frozen"] = True
    return estimator


def watch_state(estimator: Estimator) -> ChangeDetector:
    """Return a detector of changes to the containers and random generators of `estimator`."""
    attributes = _get_attributes(estimator)
    return ChangeDetector(lambda: attributes)


def _get_attributes(estimator: Estimator) -> dict[str, object]:
    """Return the attributes of `estimator` and of its user-defined classes."""
    owners = [*reversed(get_user_classes(type(estimator))), estimator]
    attributes = {name: value for owner in owners for name, value in vars(owner).items()}
    return {
        name: value
        for name, value in attributes.items()
        if not name.startswith("__") and name != CONSTRUCTION
    }
