"""Keeping the smoothness L of a resumed comparison, whose last digits depend on the processor.

Default stepsizes and tuned local stepsizes are multiples of 1/L, and they identify the stored runs.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from dataclasses import replace

from asgrad.experiments.comparison.planning.plan import ComparisonPlan
from asgrad.experiments.comparison.storage.writer import ComparisonWriter

_RTOL = 1e-9
_FACTORS = 1.0, 0.1  # a first stepsize or local stepsize is one of these, times 2^k/L
_COMPUTED_NUMBER = re.compile(r"\d+\.\d{12,}(?:e[+-]\d+)?")  # users type fewer digits


def keep_smoothness(plan: ComparisonPlan, writer: ComparisonWriter) -> ComparisonPlan:
    """Return `plan` with the L of the stored run wherever they agree, and give them to `writer`."""
    stored = {item["name"]: item["smoothness"] for item in writer.metadata.get("panels", ())}
    stored |= writer.metadata.get("smoothness", {})
    constants, scenarios = dict(plan.constants), []
    for scenario in plan.scenarios:
        name, smoothness = scenario.name, scenario.smoothness
        if 0 < smoothness < math.inf:
            before = stored.get(name) or _recover(writer, name, smoothness)
            if math.isclose(before, smoothness, rel_tol=_RTOL):
                smoothness = before
                constants[name] = replace(constants[name], smoothness=smoothness)
            writer.smoothness[name] = smoothness
        scenarios.append(replace(scenario, smoothness=smoothness))
    return replace(plan, constants=constants, scenarios=scenarios)


def _recover(writer: ComparisonWriter, scenario: str, smoothness: float) -> float:
    """Return the L near `smoothness` that gives the most of the stored stepsizes exactly.

    Unfinished runs of releases before 0.16.0 do not store L itself.
    """
    keys = [key for key in writer.cached if key.scenario == scenario]
    text = str([(key.method, writer.cached[key].stepsizes.tolist()) for key in keys])
    votes = Counter({smoothness: 0})
    for stepsize in sorted({*map(float, _COMPUTED_NUMBER.findall(text))}):
        for factor in _FACTORS if stepsize else ():
            factor *= 2.0 ** round(math.log2(stepsize * smoothness / factor))
            if math.isclose(guess := factor / stepsize, smoothness, rel_tol=_RTOL):
                near = math.nextafter(guess, 0), guess, math.nextafter(guess, math.inf)
                votes.update(value for value in near if factor / value == stepsize)
    return max(votes, key=votes.__getitem__)
