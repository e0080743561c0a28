"""One table of edits that resuming must notice, and of changes that it must accept."""

import shutil
from contextlib import closing

import pytest

import asgrad as ag
from asgrad.experiments.comparison.storage.writer import ComparisonWriter
from asgrad.training.workers.ray.connection import connect
from compat.stored_files import unchanged

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_figures", "no_warnings")]

# The rule's edits act after step 25 of 30, beyond the fingerprint and the first steps.
SCRIPT = """
import argparse, collections, dataclasses, functools, logging, time
import numpy as np
import pandas as pd
from scipy.interpolate import interp1d
import asgrad as ag

SIGN = 1
JOB_ID = 17
config = {"decay": 0.5, "floor": 0.1, "job_id": 17}
args = argparse.Namespace(milestone=25, color="red")
row = pd.DataFrame({"factor": [1.0, 0.9], "name": ["a", "b"]}).iloc[0]
curve = interp1d([0, 99], [1.0, 0.8])
polynomial = np.poly1d([0.0, 1.0])
soften = np.vectorize(lambda t: 1.0 / (1 + 0.001 * t))
table = np.ones(300_000)
phases = [(t, 1.0) for t in range(3000)]
TAGS = {"slow", "stale", "late"}
weights = {tag: len(tag) for tag in ("slow", "stale")}
defaults = collections.defaultdict(lambda: 1.0)
logger, noise = logging.getLogger("study"), np.random.default_rng()
calls, late_calls, STATS, TIMES = 0, 0, [], {}

@dataclasses.dataclass
class Knob:
    value: float
    title: str = "A knob"

@functools.cache
def get_milestone():
    return args.milestone

def scale_by(factor):
    return lambda x: factor * x

first, second = scale_by(2.0), scale_by(0.25)

def unused():
    return 1

class Base(ag.Aggregator):
    def damp(self, step, rate=1.0):
        return rate

class Late(Base):
    power = 1.0
    knobs = Knob(1.0), Knob(2.0)

    def direction(self, server, total):
        global calls, late_calls
        calls += 1  # a comment
        STATS.append(noise.random())
        TIMES[server.step] = time.perf_counter()
        logger.debug("step")
        if server.step <= get_milestone():
            return total
        late_calls += 1
        return total * self.weigh(server.step, server)

    def weigh(self, step, server):
        weight = config["decay"] ** self.power * config.get("boost", 1) + config.get("floor", 0)
        weight *= row.factor * curve(step) * polynomial(step) * soften(step) * defaults["a"]
        weight *= table[-1] * phases[-1][1] * len(TAGS) / weights["slow"]
        ratio = self.knobs[0].value / self.knobs[1].value
        return SIGN * float(weight) * ratio * first(1) ** second(1) * self.damp(step)

    def plot(self):
        print(args.color)

def gradient(x, worker, draw, rng):
    return x - 1 + (0.1 if draw < 9 else 0.2) * rng.standard_normal(2)

def my_loss(x):
    return float(np.sum((x - 1) ** 2))

problem = ag.Problem(gradient=gradient, loss=my_loss, dim=2, n_workers=3)
methods = ["pure", ("pure", Late())]
"""
EDITS = {  # by the name in the error
    "SIGN": ("SIGN = 1", "SIGN = -1"),
    "config['decay']": ('"decay": 0.5', '"decay": 0.5001'),
    "config['boost']": ('{"decay"', '{"boost": 2, "decay"'),
    "config['floor']": ('"floor": 0.1, ', ""),
    "args.milestone": ("milestone=25", "milestone=28"),
    "row": ("iloc[0]", "iloc[1]"),
    "curve": ("[1.0, 0.8]", "[1.0, 0.7]"),
    "polynomial": ("[0.0, 1.0]", "[0.01, 1.0]"),
    "soften()": ("0.001 * t", "0.002 * t"),
    "table": ("np.ones(300_000)", "np.append(np.ones(299_999), 2)"),
    "phases": ("(t, 1.0) for", "(t, 1.0 + (t == 2999)) for"),
    "TAGS": (', "late"}', "}"),
    "weights['slow']": ("len(tag) for", "len(tag) + 1 for"),
    "defaults()": ("lambda: 1.0", "lambda: 2.0"),
    "get_milestone()": ("return args.milestone", "return args.milestone + 1"),
    "first.factor": ("scale_by(2.0), scale_by(0.25)", "scale_by(0.25), scale_by(2.0)"),
    "Late.knobs[0].value": ("Knob(1.0), Knob(2.0)", "Knob(2.0), Knob(1.0)"),
    "Late.power": ("power = 1.0", "power = 2.0"),
    "Base.damp.defaults": ("rate=1.0", "rate=0.5"),
    "Base.damp()": ("return rate", "return rate / step"),
    "Late.damp()": ("    def plot(", "    def damp(self, step): return 0.5\n    def plot("),
    "Late.direction()": ("server.step <= get", "server.step < get"),
    "Late.weigh()": ("self.knobs[0].value /", "self.knobs[0].value *"),
    "gradient()": ("else 0.2", "else 0.3"),
    "loss()": ("(x - 1) ** 2", "abs(x - 1)"),
}
HARMLESS = {
    "nothing": ("", ""),
    "comment": ("# a comment", "# another\n        # one"),
    "blank lines": ("import asgrad as ag", "import asgrad as ag\n\n\n"),
    "docstring": ("step, server):", 'step, server):\n        """The weight."""'),
    "docstring of a class": ("class Late(Base):", 'class Late(Base):\n    """A rule."""'),
    "wrapped call": ("(server.step, server)", "(\n    server.step,\n    server,\n)"),
    "wrapped operands": (
        "total * self.weigh(server.step, server)",
        "(total\n * self.weigh(server.step, server))",
    ),
    "joined lines": ("get_milestone():\n            return total", "get_milestone(): return total"),
    "pass": ("            return total\n", "            pass\n            return total\n"),
    "annotations": ("def my_loss(x):", "def my_loss(x: np.ndarray) -> float:"),
    "local variable": ("ratio", "quotient"),
    "renamed loss": ("my_loss", "objective"),
    "spelling of a number": ('"decay": 0.5', '"decay": 5e-1'),
    "order of keys": ('"decay": 0.5, "floor": 0.1', '"floor": 0.1, "decay": 0.5'),
    "dictionary from a set": ('in ("slow", "stale")', 'in ("stale", "slow")'),
    "order of a set": ('{"slow", "stale", "late"}', '{"late", "slow", "stale"}'),
    "order of definitions": ("SIGN = 1\nJOB_ID = 17", "JOB_ID = 17\nSIGN = 1"),
    "unread variable": ("JOB_ID = 17", "JOB_ID = 18"),
    "unread argument": ('color="red"', 'color="blue"'),
    "added argument": ('color="red"', 'color="red", verbose=True'),
    "unread field": ('"A knob"', '"A dial"'),
    "unused function": ("return 1\n", "return 2\n"),
    "unused method": ("print(args.color)", "pass"),
    "added method": ("    def plot(", "    def show(self): pass\n    def plot("),
    "unread row": ("[1.0, 0.9]", "[1.0, 0.7]"),
    "level of a logger": ("SIGN = 1", 'logging.getLogger("study").setLevel(30)\nSIGN = 1'),
    "advanced counter": ("TIMES = 0, 0, [], {}", "TIMES = 99, 0, [0.5], {-1: 0.0}"),
}
OPTIONS = {"stepsizes": [0.05], "steps": 30, "evaluations": 3, "seeds": 1, "metric": "loss"}


def execute(old="", new=""):
    assert old in SCRIPT
    exec(SCRIPT.replace(old, new), variables := {"__name__": "script"})
    return variables


def run(variables, on, out, **options):
    arguments = variables["problem"], "linear", variables["methods"]
    options |= OPTIONS | {"on": on, "out": out, "resume": "auto", "progress": False, "force": True}
    if on == "processes":
        return ag.sweep(*arguments, vary={"window": [0.2]}, threads=1, **options).to_frame()
    return ag.compare(*arguments, **options).to_frame()


@pytest.fixture(
    scope="module",
    params=["threads", *(pytest.param(on, marks=pytest.mark.long) for on in ("processes", "ray"))],
)
def backend(request):
    if request.param == "ray":
        with closing(connect(pytest.importorskip("ray"), "local", 2)):
            yield "ray"
    else:
        yield request.param


@pytest.fixture(scope="module")
def original(backend, tmp_path_factory):
    """A stored run, its table, and the variables of the script afterward."""
    folder, variables = tmp_path_factory.mktemp(backend) / "run", execute()
    return folder, run(variables, backend, folder), variables


@pytest.fixture
def folder(original, tmp_path, monkeypatch):
    monkeypatch.setattr(ComparisonWriter, "save_piece", lambda *_: pytest.fail("computed again"))
    return shutil.copytree(original[0], tmp_path / "run")


@pytest.mark.parametrize("name", EDITS)
def test_edit_is_named_and_changes_no_file(name, backend, folder, error_line):
    with unchanged(folder.parent):
        text = error_line(lambda: run(execute(*EDITS[name]), backend, folder))
    assert name in text.partition(" changed, which")[0].rpartition(": ")[2].split(", ")
    methods = ["pure", "pure+Late"] if name in ("gradient()", "loss()") else ["pure+Late"]
    assert f"recompute={methods}" in text
    assert "ignore_changes=" in text


@pytest.mark.parametrize("name", HARMLESS)
def test_harmless_change_resumes(name, backend, folder, original):
    assert run(execute(*HARMLESS[name]), backend, folder).equals(original[1])


def test_call_that_is_repeated_in_its_process_resumes(backend, folder, original):
    assert original[2]["calls"] > 0
    assert run(original[2], backend, folder).equals(original[1])


def test_ignored_key_spares_only_that_key(backend, folder, original, error_line):
    edited = execute('"job_id": 17', '"job_id": 18')
    assert "config['job_id'] changed" in error_line(lambda: run(edited, backend, folder))
    assert run(edited, backend, folder, ignore_changes="job_id").equals(original[1])
    edited["config"] |= {"job_id": 19, "decay": 0.4}
    text = error_line(lambda: run(edited, backend, folder, ignore_changes=['config["job_id"]']))
    assert ": config['decay'] changed" in text


def test_recomputed_method_equals_a_new_run(backend, original, tmp_path):
    folder = shutil.copytree(original[0], tmp_path / "run")
    table = run(execute(*EDITS["SIGN"]), backend, folder, recompute="pure+Late")
    assert table.equals(run(execute(*EDITS["SIGN"]), backend, tmp_path / "new"))
    assert not table.equals(original[1])
