"""Conversion of --momentum and --weight-decay to parameters of a recipe's optimizer.

Runs store the resulting recipe, such as "pure+heavy-ball:momentum=0.5", and no separate keys.
"""

from __future__ import annotations

from dataclasses import fields, is_dataclass, replace
from typing import TYPE_CHECKING, Any

from asgrad.errors import AsgradError, check_decay, check_positive

if TYPE_CHECKING:
    from asgrad.methods.recipes import Parts


def set_optimizer_options[PartsT: Parts](
    command: str, parts: PartsT, momentum: float | None, weight_decay: float | None
) -> PartsT:
    """Return a recipe with the values of --momentum and --weight-decay set in its optimizer.

    `parts` is a `Recipe`, or its `Parts` without the method. A value of None changes nothing. Plain
    SGD becomes heavy-ball if the momentum is positive. `command` names the caller in errors.
    """
    from asgrad._base.component import replace_keeping
    from asgrad.methods.parts.optimizers import SGD, HeavyBall

    optimizer: Any = parts.optimizer
    changes = {}
    if weight_decay is not None:
        changes["weight_decay"] = check_positive(command, "weight_decay", weight_decay, zero=True)
    if momentum is not None:
        check_decay(command, "momentum", momentum)
        if type(optimizer) is not SGD:
            changes["momentum"] = momentum
        elif momentum > 0:
            inherited = {field.name: getattr(optimizer, field.name) for field in fields(SGD)}
            optimizer = HeavyBall(momentum=momentum, **inherited)
    accepted = {field.name for field in fields(optimizer)} if is_dataclass(optimizer) else set()
    for name, value in changes.items():
        if name not in accepted:
            raise AsgradError(
                f"{command}: --{name.replace('_', '-')} does not apply to the optimizer "
                f"{parts.optimizer.name!r}, got {value:g}; remove it or choose another optimizer."
            )
    return replace(parts, optimizer=replace_keeping(optimizer, **changes) if changes else optimizer)
