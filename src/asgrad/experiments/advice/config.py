"""What the command line and a TOML file may say when advice is asked."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from pydantic import Field

from asgrad._runs.config import ProblemConfig


class AdviseConfig(ProblemConfig):
    """Workers, and maybe a problem, for which advice is asked."""

    times: str = Field(
        "linear",
        description="worker times, for instance normal:scale=sqrt+outages:uptime=100, or the "
        "folder of a recorded run, or a table",
    )
    target: float | None = Field(
        None,
        gt=0,
        description="the gradient norm to reach, or loss of a network; by default a "
        "tenth of the start's gradient norm",
    )
    noise_ratio: float = Field(
        10.0,
        ge=0,
        description="σ²/ε, how noisy gradients are where no problem is given, ε = target²",
    )
    different_data: bool = Field(
        False, description="workers hold different data, where no problem is given"
    )
    graph: str | None = Field(
        None,
        description="who talks to whom where there is no server, for instance ring; advice is then "
        "about methods that need none",
    )
    margin: float = Field(
        0.1,
        ge=0,
        description="sync is recommended where it takes longer by no more than this share",
    )
    until_time: float | None = Field(
        None,
        gt=0,
        description="seconds that the workers have; by default as many as half a minute "
        "of computing comes to",
    )
    stepsizes: list[float] | None = Field(
        None, description="what is tried; by default 2^k/L, k = -5..2"
    )

    @classmethod
    def _taken(cls, values: dict[str, Any], folder: Path) -> dict[str, Any]:
        """Take of a comparison's or a training's file the problem and the worker times.

        Its stepsizes, targets and limits are those of another question. Where a training was on
        real workers, the times are those that it measured.
        """
        from asgrad._runs.train_folder import is_training
        from asgrad.times import FromRun

        if not values.keys() & {"method", "methods"}:
            return values
        found = {k: v for k, v in values.items() if k in {*ProblemConfig.model_fields, "times"}}
        if is_training(folder):
            found.setdefault("times", FromRun(str(folder.absolute())).label)
        elif values.get("sleep"):  # all that is known before it has run
            found.setdefault("times", values["sleep"])
        return found
