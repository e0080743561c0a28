"""The configuration of a comparison or a training: what a TOML file and options may say."""

from __future__ import annotations

import os
import re
from collections.abc import Collection
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, ValidationError, ValidationInfo, field_validator

from asgrad._runs.paths import (
    FILE_KEYS,
    MEASURED_TIMES,
    builtin_names,
    resolve_edges,
    resolve_path,
    resolve_times,
)
from asgrad._runs.toml import read_toml
from asgrad._utils.registry import build, plugin_problems, check_plugin_files, add_plugin_hint
from asgrad.errors import AsgradError, short_repr, unknown_name_error

if TYPE_CHECKING:  # the command line makes its options from these classes before it does anything
    from asgrad.problems import Problem


WITH = "with"
"""A key that only asgrad writes: the user's files that a run was made with, and their SHA-256."""

_MODELS = {
    "least-squares": "LeastSquares",
    "logistic": "Logistic",
    "softmax": "Softmax",
}
_ON_CIFAR = ("lenet", "resnet20")
_NETWORKS = ("cnn", "mlp", *_ON_CIFAR)
_PANELS = {"shared": "equal data", "label": "different data"}
_PROBLEMS = ("auto", *_MODELS, "tridiagonal", *_NETWORKS)
_UNEQUAL = {"dirichlet", "shared"}
_OF_NETWORKS = ("device", "evaluation_rows", "evaluation_batch")
_OF_LINEAR = ("regularizer", "strength")
_OF_DATA = ("data", "test", *_OF_LINEAR, "split", "equal", "alpha", "batch")
_IDLE = {
    "tridiagonal": (*_OF_DATA, *_OF_NETWORKS),
    **dict.fromkeys(_NETWORKS, (*_OF_LINEAR, "dim", "noise")),
    # CIFAR-10 says which rows are for testing.
    **dict.fromkeys(_ON_CIFAR, ("test", *_OF_LINEAR, "dim", "noise")),
    **dict.fromkeys(("auto", *_MODELS), ("dim", "noise", *_OF_NETWORKS)),
}
"""Which keys do not apply to a problem."""
_LIMITS = {"steps", "until_time"}
"""How long a run may be; one that is said takes the place of all that a file holds."""
_TIMES = "times", "sleep"
"""The keys that take worker times, which may name files; the first says how many workers."""
_WITH_GRAPHS = {"methods", "method", "graph"}
"""The keys whose texts may name a file of edges."""

KEYWORDS = {
    "best": "metric",
    "deadline": "timeout_factor",
    "evenly": "balanced",
    "least_deadline": "min_timeout",
    "max_refused": "max_nonfinite",
    "patience": "wait_timeout",
    "strength": "regularization",
    "widen": "max_grid_extensions",
}
"""Python keyword of each configuration key that differs from it. Stored keys never change."""


class ProblemConfig(BaseModel):
    """A problem and its workers; every field is a key of CONFIG.toml."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)
    data: str = Field(
        "digits",
        description="data: digits, breast-cancer, a LIBSVM file or its address#sha256=...; for "
        "lenet and resnet20 CIFAR-10's folder",
    )
    test: float | str | None = Field(
        None,
        description="rows for accuracy and test loss: a share of the data such as 0.2, or a file",
    )
    problem: str = Field(
        "auto",
        description="what is minimised: auto (logistic for two classes, softmax for several, "
        "least-squares for values), logistic, softmax, least-squares, tridiagonal; with PyTorch "
        "mlp, cnn (on digits), lenet, resnet20; after --with FILE.py one of yours",
    )
    split: str = Field(
        "label", description="how rows are dealt: contiguous, shuffled, label, dirichlet, shared"
    )
    alpha: float = Field(0.5, gt=0, description="α of the split dirichlet")
    equal: bool = Field(False, description="leave rows out so that all workers have as many")
    batch: int = Field(32, ge=0, description="rows of a stochastic gradient; 0: all")
    x0: str | None = Field(
        None,
        description="where runs start: zeros, ones, normal, or a file: .npy, a run's "
        "model.safetensors, for a network also a state_dict",
    )
    regularizer: Literal["l2", "nonconvex"] = Field(
        "l2", description="what is added to the loss: l2 or nonconvex"
    )
    strength: float = Field(1e-3, ge=0, description="λ, the regulariser's strength")
    dim: int = Field(1000, ge=2, description="dimension of the tridiagonal problem")
    noise: float = Field(0.01, ge=0, description="gradient noise of the tridiagonal problem")
    device: str = Field("cpu", description="of a network: cpu, cuda, or auto: a GPU where one is")
    evaluation_rows: int = Field(
        10_000, ge=0, description="of a network: rows of an evaluation at most; 0: all"
    )
    evaluation_batch: int = Field(
        0, ge=0, description="of a network: rows at once in an evaluation; 0: as many as fit"
    )
    gradient_norm: bool = Field(
        False, description="of a network: evaluate ‖∇f‖ too, as other problems always do"
    )
    workers: int = Field(
        10, ge=1, description="number of workers; by default 10, or as many as were measured"
    )

    @classmethod
    def read(cls, path: Path | None, options: dict[str, Any]) -> Self:
        """Read a TOML file, if any, and let `options` override it.

        The problem alone can be read from the file of a comparison or of a training.

        Raises
        ------
        AsgradError
            If the file cannot be read, a key is unknown, or a value is refused.
        """
        values = {} if path is None else cls._values_of(path)
        for key in options:
            if key not in cls.model_fields:
                raise unknown_name_error("option", key, cls.model_fields)
        if path is not None:
            for key in {*FILE_KEYS} & values.keys() - options.keys():
                values[key] = resolve_path(path, key, values[key])
            for key in {*_TIMES} & values.keys():
                values[key] = resolve_times(values[key], path.parent)
            for key in _WITH_GRAPHS & values.keys() - options.keys():
                values[key] = resolve_edges(values[key], path.parent)
        if options.keys() & _LIMITS:  # those of a file may only be what is so by default
            values = {key: value for key, value in values.items() if key not in _LIMITS}
        values.update(options)
        for key in {*_TIMES} & options.keys():
            values[key] = resolve_times(options[key], Path())
        for key in _WITH_GRAPHS & options.keys():
            values[key] = resolve_edges(options[key], Path())
        if isinstance(values.get("split"), list) and cls.model_fields["split"].annotation is str:
            values["split"] = cls._one_split(values, path)
        for key in _TIMES:
            if "workers" not in values and isinstance(values.get(key), str):
                room = import_module("asgrad.times")
                if count := room.known_workers(room.times_of(key, values[key])):
                    values["workers"] = count
        cls._complete(values)
        config = cls._checked(values)
        config._refuse_idle(options)
        return config

    @classmethod
    def _values_of(cls, path: Path) -> dict[str, Any]:
        """Return what a file says of these fields; refuse keys that no configuration has."""
        values = read_toml(path)
        own = values.pop(WITH, {})
        if not isinstance(own, dict):
            raise AsgradError(
                f"{path}: files of your own are named on the command line only, since they are "
                f"run: asgrad --with FILE.py ..., got {WITH} = {short_repr(own)}."
            )
        check_plugin_files(own)
        values = cls._taken(values, path.parent)
        known = {**cls.model_fields}
        for kind in cls.__subclasses__():
            known.update(kind.model_fields)
        for key in values:
            if key not in known:
                others = [k for k in ProblemConfig.__subclasses__() if key in k.model_fields]
                takes = f", which only asgrad {others[0].command()} takes:" if others else ""
                raise unknown_name_error(f"key of {path}{takes}", key, known)
        return {key: value for key, value in values.items() if key in cls.model_fields}

    @classmethod
    def _one_split(cls, values: dict[str, Any], path: Path | None) -> Any:
        """Return the one split of a file that names a list, as that of a comparison does."""
        splits = values["split"]
        if not _is_split(str(values.get("problem"))):
            return cls.model_fields["split"].default
        if len(splits) != 1:
            raise AsgradError(
                f"split: must be one, {path} has {short_repr(splits)}; choose, on the command line as "
                "in --split label."
            )
        return splits[0]

    @classmethod
    def _checked(cls, values: dict[str, Any]) -> Self:
        """Return the configuration with these values; what pydantic refuses is said in one line."""
        try:
            return cls(**values)
        except ValidationError as error:
            first = error.errors()[0]
            key = str(first["loc"][0])
            rule = re.sub("^(Input|List) should", "must", first["msg"].partition(" after ")[0])
            meaning = cls.model_fields[key].description
            raise AsgradError(
                f"{key}: {rule}, got {short_repr(first['input'])}. It means: {meaning}."
            ) from error

    @classmethod
    def command(cls) -> str:
        """Return the name of the command whose configuration this is."""
        return cls.__name__.removesuffix("Config").lower()

    @field_validator(*FILE_KEYS)
    @classmethod
    def _whole_path(cls, said: Any, info: ValidationInfo) -> Any:
        """Return the path of a file or folder as it is found from anywhere."""
        if not isinstance(said, str) or said in builtin_names(str(info.field_name)):
            return said
        path = os.path.expanduser(said)
        return os.path.abspath(path) if os.path.exists(path) else said

    @field_validator("out", check_fields=False)
    @classmethod
    def _from_home(cls, out: str | None) -> str | None:
        """Return a folder's path with the user's home in the place of ~."""
        return None if out is None else os.path.expanduser(out)

    @classmethod
    def _taken(cls, values: dict[str, Any], folder: Path) -> dict[str, Any]:
        """Return what is taken of a file's values, which stands in a folder."""
        return values

    @classmethod
    def _complete(cls, values: dict[str, Any]) -> None:
        """Add what follows from what was said."""

    def build_problem(self) -> Problem:
        """Return the problem that this configuration describes."""
        from asgrad import problems
        from asgrad.problems.models import suited_model
        from asgrad.problems.split import SPLITS

        if _is_own(self.problem):
            return self._own_problem()
        if self.problem not in _PROBLEMS:
            raise add_plugin_hint(unknown_name_error("problem", self.problem, [*_PROBLEMS, *plugin_problems()]))
        if self.problem == "tridiagonal":
            return problems.Tridiagonal(
                self.dim, n_workers=self.workers, noise=self.noise, x0=self.x0
            )
        if self.split not in SPLITS:
            raise unknown_name_error("split", self.split, SPLITS)
        alpha = self.alpha if self.split == "dirichlet" else None
        dealt: dict[str, Any] = {
            "split": self.split,
            "alpha": alpha,
            "equal": self.equal and self.split not in _UNEQUAL,
            "batch": self.batch or None,
            "x0": self.x0,
        }
        if self.problem in _NETWORKS:
            return self._network(
                {
                    **dealt,
                    "evaluation_rows": self.evaluation_rows or None,
                    "evaluation_batch": self.evaluation_batch or None,
                    "gradient_norm": self.gradient_norm,
                    "device": self.device,
                }
            )
        data, why = problems.load(self.data), ""
        if self.problem == "auto":
            kind, why = suited_model(data)
        else:
            kind = getattr(problems, _MODELS[self.problem])
        built = kind(
            data,
            n_workers=self.workers,
            test=self.test,
            regularizer=self.regularizer,
            regularization=self.strength,
            **dealt,
        )
        if why:
            built.notes = (f"the problem is {kind.name}: {why}", *built.notes)
        return built

    def _refuse_idle(self, options: Collection[str]) -> None:
        """Refuse keys that do not apply, if they were said or are not what they are by default.

        A file may repeat a default: that of a run holds every key.
        """
        splits = {self.split} if isinstance(self.split, str) else set(self.split)
        where = f"problem {short_repr(self.problem)}"
        of_own = (*_OF_DATA, *_OF_NETWORKS, "dim", "noise", "x0") if _is_own(self.problem) else ()
        idle = dict.fromkeys(_IDLE.get(self.problem, of_own), where)
        if "dirichlet" not in splits:
            idle.setdefault("alpha", f"split {' and '.join(sorted(splits))!r}")
        if splits <= _UNEQUAL:
            idle.setdefault("equal", f"split {' and '.join(sorted(splits))!r}")
        for key, where in idle.items():
            value = getattr(self, key)
            if key in options or value != type(self).model_fields[key].default:
                raise AsgradError(
                    f"{key}: does not apply to {where}, got {short_repr(value)}; leave it out."
                )

    def _own_problem(self) -> Problem:
        """Return a problem of the user's; a field `n_workers` is the number of workers."""
        from asgrad import problems

        name, _, said = self.problem.partition(":")
        fields = getattr(plugin_problems()[name], "__dataclass_fields__", {})
        if "n_workers" in fields and "n_workers" not in re.split("[,=]", said):
            said = ",".join(filter(None, (said, f"n_workers={self.workers}")))
        built: Problem = build("problem", problems, f"{name}:{said}")
        if self.workers not in (built.n_workers, type(self).model_fields["workers"].default):
            raise AsgradError(
                f"workers: problem {name!r} has {built.n_workers}, got {self.workers}; give its "
                "class a field n_workers, or leave it out."
            )
        return built

    def _network(self, options: dict[str, Any]) -> Problem:
        """Return a neural network; nothing else imports torch."""
        if self.problem not in _ON_CIFAR and self.data != "digits":
            raise AsgradError(
                f"data: must be 'digits' for problem {short_repr(self.problem)}, got {short_repr(self.data)}."
            )
        try:
            from asgrad.problems import networks
        except ImportError as error:
            raise AsgradError(
                f"problem {short_repr(self.problem)} needs PyTorch: pip install 'asgrad[torch]'."
            ) from error
        if self.problem in _ON_CIFAR:
            named = {"lenet": networks.cifar10_lenet, "resnet20": networks.cifar10_resnet20}
            return named[self.problem](self.data, self.workers, **options)
        make = networks.digits_mlp if self.problem == "mlp" else networks.digits_cnn
        return make(self.workers, test=self.test, **options)


class CompareConfig(ProblemConfig):
    """A comparison, as `asgrad compare` takes it; every field is a key of CONFIG.toml."""

    split: str | list[str] = Field(  # type: ignore[assignment]
        ["shared", "label"],
        description="how rows are dealt, or several ways side by side: shared, contiguous, "
        "shuffled, label, dirichlet",
    )
    times: str = Field(
        "linear", description="worker times, for instance normal:scale=sqrt+outages:uptime=100"
    )
    methods: list[str] = Field(
        [
            "sync",
            "m-sync",
            "pure",
            "pure+mishchenko",
            "random",
            "shuffled",
            "ringmaster",
            "rennala",
            "ringleader",
            "ace",
        ],
        min_length=1,
        description="recipes, each METHOD[:PARAMETERS][+PART[:PARAMETERS]]…; a value 1|2 makes two",
    )
    stepsizes: list[float] | str | None = Field(
        None,
        description="what is tried; by default eight 4^k/L around what theory asks for by L and "
        "the delays, then half and twice the best; theory: around what it asks for by all "
        "constants of the problem, which are then measured",
    )
    extra_stepsizes: list[float] | None = Field(
        None, description="stepsizes beside the grid, as those that were added to a finished run"
    )
    widen: int | None = Field(
        None,
        ge=0,
        description="by how many stepsizes the grid may grow on either side where the best is at "
        "its edge; by default 6, and 0 for stepsizes that are given; with 0 nothing is tried "
        "but the grid",
    )
    steps: int | None = Field(None, ge=1, description="compare at this many server steps")
    until_time: float | None = Field(
        None,
        gt=0,
        description="compare at this time, in seconds; by default 600, or where times are measured "
        "60 times the mean of the slowest worker",
    )
    seeds: int | list[int] = Field(3, description="how many seeds, or which as in 5,7")
    best: str | None = Field(
        None,
        description="what stepsizes are chosen by: gradient_norm, loss, test_loss, accuracy, "
        "time_to_target; by default the loss for networks, else gradient_norm",
    )
    window: float = Field(
        0.2, gt=0, le=1, description="the last share of the evaluations whose median counts"
    )
    target: float | list[float] | None = Field(
        None,
        description="values to reach of what stepsizes are chosen by, with a column of times each; "
        "by default what tuned sync reaches",
    )
    evaluations: int | None = Field(
        None, ge=1, description="evaluations of each run; by default 60, of networks 20 to 60"
    )
    out: str | None = Field(None, description="folder of the run; by default a fresh one")

    def build_problems(self) -> Problem | dict[str, Problem]:
        """Return the problem, or one for every split by the name under which it is shown."""
        splits = [self.split] if isinstance(self.split, str) else self.split
        if len(set(splits)) < len(splits) or not splits:
            raise AsgradError(f"split: name every split once, got {', '.join(splits) or 'none'}.")
        if not _is_split(self.problem) or len(splits) == 1:
            return self.model_copy(update={"split": splits[0]}).build_problem()
        return {
            _PANELS.get(split, f"split {split}"): self.model_copy(
                update={"split": split}
            ).build_problem()
            for split in splits
        }

    @classmethod
    def _complete(cls, values: dict[str, Any]) -> None:
        """Without a limit, compare at 600 seconds, or at 60 jobs of the slowest measured worker."""
        if values.get("best") == "gradient_norm":
            values["gradient_norm"] = True
        if values.get("steps") is None and values.get("until_time") is None:
            values["until_time"] = _virtual_end(str(values.get("times", "")))


class TrainConfig(ProblemConfig):
    """A live run, as `asgrad train` takes it; every field is a key of CONFIG.toml."""

    method: str = Field("pure", description="a recipe: METHOD[:PARAMETERS][+PART[:PARAMETERS]]…")
    stepsize: float | None = Field(None, gt=0, description="γ; by default 1/(4L)")
    steps: int | None = Field(None, ge=0, description="stop after this many server steps")
    until_time: float | None = Field(None, gt=0, description="stop after this many seconds")
    target: float | None = Field(None, gt=0, description="stop at this gradient norm")
    seed: int = Field(0, ge=0, description="fixes rows, noise and the method's choices")
    dtype: Literal["auto", "float64", "float32"] = Field(
        "auto", description="numbers: float64, float32, or auto: a network's own, else float64"
    )
    on: Literal["threads", "ray", "memory", "virtual"] = Field(
        "threads",
        description="what the workers run on: threads, ray, threads that share the model in memory "
        "without a server, or virtual time",
    )
    scheme: str | None = Field(
        None,
        description="how threads share the model: leashed (by default), locked, assm, atomic, "
        "hogwild, downpour, passm, lap, lpp, fsgdla, with parameters as in leashed:max_retries=0",
    )
    measure_every: int = Field(
        32, ge=1, description="of so many jobs of such a thread, one has its view measured"
    )
    evenly: bool = Field(False, description="such threads do equally many of the steps, or jobs")
    times: str | None = Field(
        None, description="worker times in virtual time, e.g. normal:scale=sqrt; by default linear"
    )
    address: str | None = Field(None, description="of a Ray cluster; by default Ray starts here")
    cpus: float | list[float] = Field(1.0, description="CPUs of a Ray actor, or a list of them")
    gpus: float | list[float] = Field(0.0, description="GPUs of a Ray actor, or a list of them")
    resources: dict[str, float] | list[dict[str, float]] = Field(
        {}, description="custom resources of a Ray actor, or a list of them"
    )
    strategy: str = Field("DEFAULT", description="how Ray places actors: DEFAULT or SPREAD")
    patience: float = Field(60.0, gt=0, description="seconds to wait for workers of Ray")
    start_deadline: float = Field(
        300.0, gt=0, description="seconds for a Ray actor to load data and compute a gradient"
    )
    sleep: str | None = Field(None, description="times that a thread sleeps in a job, e.g. poisson")
    slowdown: list[float] | None = Field(None, description="a factor >= 1 for every worker")
    deadline: float = Field(
        50.0,
        gt=0,
        description="after how many medians of its worker's job times a job is late",
    )
    least_deadline: float = Field(10.0, gt=0, description="seconds below which no job is late")
    first_deadline: float = Field(3600.0, gt=0, description="seconds for each of the first jobs")
    restarts: int = Field(3, ge=0, description="how often in a row a worker may fail")
    max_refused: int = Field(10, ge=0, description="gradients with NaN or infinity before the end")
    evaluate_every: float = Field(
        0.5, ge=0, description="seconds between evaluations; 0: never, not even at the end"
    )
    checkpoint_seconds: float = Field(10.0, gt=0, description="seconds between checkpoints")
    checkpoint_steps: int | None = Field(None, ge=1, description="steps between checkpoints")
    out: str = Field(
        "runs/train", description="folder of the run; by default runs/train, or runs/train-2"
    )

    @classmethod
    def _complete(cls, values: dict[str, Any]) -> None:
        """Without a limit, train for ten seconds, or as long as one compares in virtual time.

        A target is one on ‖∇f‖.
        """
        in_virtual_time = values.get("on") == "virtual"
        if in_virtual_time and values.get("times") is None:
            values["times"] = "linear"
        if values.get("target") is not None:
            values["gradient_norm"] = True
        if all(values.get(name) is None for name in ("steps", "until_time", "target")):
            end = _virtual_end(str(values["times"])) if in_virtual_time else 10.0
            values["until_time"] = end


def _is_own(problem: str) -> bool:
    """Say whether a problem is of a file that was taken in."""
    name = problem.partition(":")[0]
    if name in plugin_problems() and name in _PROBLEMS:
        raise AsgradError(f"problem {name!r} is one of asgrad's; give yours another name.")
    return name in plugin_problems()


def _is_split(problem: str) -> bool:
    """Say whether rows of data are dealt out for a problem."""
    return problem != "tridiagonal" and not _is_own(problem)


def _virtual_end(times: str) -> float:
    """Return where runs end by default: at 600 s, or 60 jobs of the slowest measured worker."""
    if times.strip().partition(":")[0] not in MEASURED_TIMES:
        return 600.0
    measured: Any = import_module("asgrad.times").times_of("times", times)
    return 60 * float(getattr(measured, "times", measured).slowest())
