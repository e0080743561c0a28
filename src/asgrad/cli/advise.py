"""asgrad advise."""

from __future__ import annotations

from typing import Any

from asgrad._runs.config import ProblemConfig
from asgrad._utils.console import make_console
from asgrad._utils.progress import progress_bar
from asgrad.cli.options import Config, with_options
from asgrad.cli.output import label, print_notes
from asgrad.errors import pluralize
from asgrad.experiments.advice.config import AdviseConfig


@with_options(AdviseConfig)
def advise(options: dict[str, Any], config: Config = None) -> None:
    """Say which method suits your workers, with its parameters and stepsize, and why.

    Any option of the problem but --workers asks about that problem; without one a quadratic stands
    in, and what is assumed is printed. CONFIG may also be the folder of a run, whose problem and
    workers are then taken, or that of a profile.
    """
    from asgrad._runs.folder import CONFIG
    from asgrad.experiments import advise as ask
    from asgrad.report import print_advice
    from asgrad.times import FromRun

    if config is not None and config.is_dir():
        folder, config = config, config / CONFIG
        if not config.exists():  # a trace, such as `asgrad profile` writes
            options, config = {"times": FromRun(str(folder)).label, **options}, None
    settings = AdviseConfig.read(config, options)
    problem = None
    if settings.model_fields_set & ProblemConfig.model_fields.keys() - {"workers"}:
        problem = settings.build_problem()
        print_notes(problem)
        print(label(problem))
    print(f"times {settings.times}, {pluralize(settings.workers, 'worker')}")
    with progress_bar("advising") as tell:
        found = ask(
            settings.times,
            problem,
            settings.target,
            n_workers=settings.workers,
            noise_ratio=settings.noise_ratio,
            same_data=not settings.different_data,
            graph=settings.graph,
            margin=settings.margin,
            until_time=settings.until_time,
            stepsizes=settings.stepsizes,
            progress=tell,
        )
    print_advice(make_console(), found)
