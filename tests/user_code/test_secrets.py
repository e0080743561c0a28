"""A secret field of a user's class reaches no label and no stored file."""

import sys
from argparse import Namespace
from collections import namedtuple
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest

import asgrad as ag
from asgrad._base import specs
from asgrad._base.catalog import PLUGIN_CLASSES
from asgrad._base.migrations.comparisons import CORRECTIONS
from asgrad._base.secret_fields import hide_like
from asgrad.cli.app import run as run_command
from asgrad.cli.secret_fields import reject_secrets
from asgrad.errors import AsgradWarning
from asgrad.experiments.comparison.storage import files
from asgrad.experiments.comparison.storage.writer import ComparisonWriter
from asgrad.methods.recipes import parse_recipe
from support.user_classes import OwnMethod, OwnProblem, OwnTimes

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_figures")]

SECRET = "zebra, 4+f"
QUICK = {"stepsizes": [0.1], "metric": "loss", "steps": 8, "threads": 1, "evaluations": 2}
PLUGIN = """
from dataclasses import dataclass, field
import asgrad as ag

@dataclass(frozen=True)
class Remote(ag.Method):
    start = arrive = None
    owner: str = field(default="", repr=False)
    n_tokens: int = 1
    kind: str = "a"
"""


@dataclass
class Notifying(OwnMethod):
    api_token: object = ""
    owner: object = field(default=None, repr=False)
    options: object = None


@dataclass(frozen=True)
class Uploading(ag.Estimator):
    password: str = ""

    def compute(self, job):
        job.send(job.gradient(job.x))


@dataclass
class Queried(OwnTimes):
    api_key: str = ""


class Client:
    def __init__(self, token):
        self.token = token

    def __repr__(self):
        return f"Client({self.token})"


RECIPE = Notifying(api_token=SECRET), Uploading(password=SECRET)
TIMES = Queried(SECRET)


def train(steps, recipe=RECIPE, **options):
    return ag.train(OwnProblem(), recipe, 0.1, workers=ag.Virtual(TIMES), steps=steps, **options)


def compare(seeds, **options):
    return ag.compare(OwnProblem(), TIMES, [RECIPE], seeds=seeds, **QUICK, **options)


def sweep(workers, **options):
    vary = {"workers": workers}
    return ag.sweep(OwnProblem, TIMES, [RECIPE], vary=vary, seeds=1, **QUICK, **options)


def assert_no_secret(folder):
    for path in folder.rglob("*"):
        assert "zebra" not in path.name
        assert path.is_dir() or b"zebra" not in path.read_bytes(), path
        assert path.suffix != ".parquet" or "zebra" not in str(pq.read_table(path).to_pydict())


@contextmanager
def plain_labels():
    """Write labels as releases up to 0.16.0 did."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(specs, "is_secret", lambda component, name: False)
        yield


@pytest.mark.parametrize(
    "make",
    [
        lambda text: Notifying(api_token=text),
        lambda text: Notifying(api_token=text.encode()),
        lambda text: Notifying(owner=Path(text)),
        lambda text: Notifying(owner=[text]),
        lambda text: Notifying(options={"auth": text}),
        lambda text: Notifying(options=[Queried(text)]),
        lambda text: Notifying(options=Namespace(rate=0.1, api_token=text)),
        lambda text: Notifying(options=namedtuple("Login", "user password")("me", text)),
        lambda text: Notifying(options=Client(text)),
    ],
)
def test_label_hides_the_text_but_tells_texts_apart(make):
    assert "zebra" not in make(SECRET).label
    assert make(SECRET).label == make(SECRET).label != make("other").label


def test_label_shows_numbers_and_public_text():
    assert Notifying(2, 3, 4, "a").label == "Notifying:limit=2,api_token=3,owner=4,options=a"


def test_message_about_a_misplaced_object_hides_the_text():
    with pytest.raises(ag.AsgradError, match=r"got Notifying\(.*api_token=<text>, options='a'"):
        ag.simulate("pure", Notifying(api_token=SECRET, options="a"), n_workers=2, steps=1)


def test_hidden_text_is_not_parsed_as_a_value():
    with pytest.raises(ag.AsgradError, match="hides the text of api_token"):
        parse_recipe("test", Notifying(api_token=SECRET).label)


@pytest.mark.slow
def test_secret_is_in_no_table_and_no_file(tmp_path):
    result = compare(1, out=tmp_path / "comparison")
    run = train(4, checkpoints=ag.Checkpoints(tmp_path / "checkpoints"))
    run.trace.save(tmp_path / "trace")
    swept = sweep([3], out=tmp_path / "sweep")
    assert "zebra" not in f"{result}{result.to_latex()}{result.setup()}{run}{swept}"
    assert_no_secret(tmp_path)


@pytest.mark.parametrize("is_plain", [False, True])
def test_stored_training_run_matches_only_its_secret(is_plain, tmp_path):
    checkpoints = ag.Checkpoints(tmp_path / "checkpoints")
    with plain_labels() if is_plain else pytest.MonkeyPatch.context():
        first = train(4, checkpoints=checkpoints)
    assert ("zebra" in first.trace.header.recipe) == is_plain
    path = first.trace.save(tmp_path / "trace")
    replayed = ag.replay(ag.Trace.load(path, recipe=RECIPE), OwnProblem(), 0.1)
    np.testing.assert_array_equal(replayed.models[:, 0], first.model)
    other = RECIPE[0], Uploading(password="other")
    with pytest.raises(ag.AsgradError, match="password"):
        ag.replay(ag.Trace.load(path, recipe=other), OwnProblem(), 0.1)
    with pytest.raises(ag.AsgradError, match="password"):
        train(8, other, checkpoints=checkpoints, resume=True)
    resumed = train(8, checkpoints=checkpoints, resume=True)
    np.testing.assert_array_equal(resumed.model, train(8).model)
    assert "zebra" not in str(resumed.trace.header)


@pytest.mark.slow
@pytest.mark.parametrize("is_plain", [False, True])
def test_stored_comparison_and_sweep_resume(is_plain, tmp_path):
    with plain_labels() if is_plain else pytest.MonkeyPatch.context():
        compare(1, out=tmp_path / "comparison")
        sweep([3], out=tmp_path / "sweep")
    loaded = ag.Comparison.load(tmp_path / "comparison", methods=[RECIPE])
    assert ag.replay(next(iter(loaded.traces.values())), OwnProblem(), 0.1).loss[-1].item() > 0
    resumed = compare(2, out=tmp_path / "comparison", resume=True)
    assert resumed.to_frame().loss.equals(compare(2).to_frame().loss)
    assert_no_secret(tmp_path / "comparison")
    resumed = sweep([3, 4], out=tmp_path / "sweep", resume=True)
    assert resumed.to_frame().loss.equals(sweep([3, 4]).to_frame().loss)


def test_hiding_a_secret_spares_a_longer_one():
    short, long = (Notifying(api_token=text).label for text in ("zebra", "zebras"))
    stored = "Notifying:api_token=zebra\nNotifying:api_token=zebras (seed 0)"
    assert hide_like(stored, f"{short}\n{long}") == f"{short}\n{long} (seed 0)"


def test_interrupted_extension_hides_the_secret_and_keeps_all_replays(tmp_path, monkeypatch):
    def extend(stepsizes, **options):
        options |= QUICK | {"stepsizes": stepsizes, "protocol": "grid", "seeds": 1}
        return ag.compare(OwnProblem(), TIMES, [RECIPE], **options)

    expected = extend([0.1, 0.2]).to_frame()
    with plain_labels():
        extend([0.1], out=tmp_path / "run")
    with monkeypatch.context() as patch:
        patch.setattr(ComparisonWriter, "finish", lambda *arguments: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            extend([0.2], out=tmp_path / "run", resume=True)
    assert_no_secret(tmp_path / "run-unfinished")
    monkeypatch.setattr(ComparisonWriter, "save_piece", lambda *_: pytest.fail("computed again"))
    assert extend([0.2], out=tmp_path / "run", resume=True).to_frame().equals(expected)
    assert_no_secret(tmp_path)


def test_outdated_comparison_with_a_plain_secret_is_returned(tmp_path, monkeypatch):
    with plain_labels():
        stored = compare(1, out=tmp_path / "run")
    read = files.read_comparison_metadata

    def read_as_outdated(path):
        metadata = read(path)
        return metadata | {"asked": metadata["asked"] | {CORRECTIONS: ["a rule"]}}

    monkeypatch.setattr(files, "read_comparison_metadata", read_as_outdated)
    with pytest.warns(AsgradWarning, match="this is the stored result"):
        repeated = compare(1, out=tmp_path / "run", resume=True)
    assert repeated.to_frame().loss.equals(stored.to_frame().loss)


@pytest.mark.slow
@pytest.mark.parametrize("arguments", ["owner=zebra", "zebra", "kind=b,owner=1|zebra"])
@pytest.mark.parametrize("is_in_file", [False, True])
def test_command_line_refuses_a_secret(arguments, is_in_file, tmp_path, monkeypatch, error_line):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(PLUGIN_CLASSES, "asgrad.methods", {})
    Path("mine.py").write_text(PLUGIN)
    Path("run.toml").write_text(f'methods = ["Remote:{arguments}+sgd"]')
    given = ["run.toml"] if is_in_file else ["--methods", f"sync,Remote:{arguments}+sgd"]
    monkeypatch.setattr(
        "sys.argv", ["asgrad", "--with", "mine.py", "compare", *given, "--out", "o"]
    )
    monkeypatch.setattr("sys.path", [*sys.path])
    monkeypatch.setattr("asgrad._base.plugins._LOADED", {})
    text = error_line(run_command)
    assert "owner is a secret field" in text
    assert "zebra" not in text
    assert not Path("o").exists()
    reject_secrets(["Remote:n_tokens=3,kind=zebra,owner=7"])
