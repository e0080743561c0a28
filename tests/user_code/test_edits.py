"""Everyday edits of a class, for every base class that users extend."""

import ast
import functools
import inspect
import json
import logging
import os
import re
import subprocess
import sys
import traceback
import warnings
from dataclasses import field
from pathlib import Path

import pytest

import asgrad as ag
from asgrad._base.catalog import PLUGIN_CLASSES
from asgrad._base.plugins import execute_file
from asgrad.methods.recipes import is_part
from asgrad.methods.recipes.base import PART_KINDS
from support import user_classes, user_formulas
from support.user_runs import compare, train, train_all

pytestmark = pytest.mark.slow

SOURCE = inspect.getsource(user_classes)
HEADER = SOURCE[: SOURCE.index("@dataclass")]
CLASSES = {n.name: ast.unparse(n) for n in ast.parse(SOURCE).body if isinstance(n, ast.ClassDef)}
ENVIRONMENT = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])}
each_class = pytest.mark.parametrize("name", CLASSES)


def parse(text):
    return ast.parse(text).body[0]


def list_hooks(node):
    return [item for item in node.body if isinstance(item, ast.FunctionDef)]


def parse_class(name, edited=""):
    """Return the class's syntax tree. Its kernels, except `edited`, reuse their machine code."""
    node = parse(CLASSES[name])
    for hook in list_hooks(node):
        if hook.decorator_list and hook.name != edited:
            shared = parse(f"{hook.name} = user_classes.{name}.{hook.name}")
            node.body[node.body.index(hook)] = shared
    return node


def test_table_has_every_kind_of_part():
    bases = {getattr(user_classes, name).__base__ for name in CLASSES}
    missing = {kind.base for kind in PART_KINDS.values()} - bases
    assert missing == {ag.encoders.Download}  # it has no hooks


def bare(function):
    return lambda *arguments, **options: function(*arguments, **options)


def wrapped(function):
    return functools.wraps(function)(bare(function))


def add_line(node, line, declaration="pass"):
    for hook in list_hooks(node):
        hook.body.insert(0, parse(line.format(", ".join(a.arg for a in hook.args.args))))
    node.body.append(parse(declaration))


def add_counter(node):
    if node.name != "OwnMethod":  # unlike a list, a counter needs a way into a frozen class
        add_line(node, "vars(self).update(calls=self.calls + 1)", "calls: int = 0")
    else:
        add_line(node, "self.calls += 1", "calls: int = 0")


def decorate(node, decorator):
    for hook in list_hooks(node):
        hook.decorator_list.append(ast.Name(decorator))


def extract_helpers(node):
    for hook in list_hooks(node):
        names = ", ".join(a.arg for a in hook.args.args[1:])
        call = f"return self.do_{hook.name}({names})"
        node.body.append(parse(f"def {hook.name}({ast.unparse(hook.args)}): {call}"))
        hook.name = f"do_{hook.name}"


def override_everything(node):
    """Override each public method of the base class with a call of `super()`."""
    cls = getattr(user_classes, node.name)
    for name in dir(cls):
        is_method = inspect.isfunction(inspect.getattr_static(cls, name))
        is_reserved = issubclass(cls, ag.Aggregator) and name == "compute"
        if is_method and not (name.startswith("_") or name in vars(cls) or is_reserved):
            node.body.append(parse(f"def {name}(self, *a, **k): return super().{name}(*a, **k)"))


LIST = "calls: list = field(default_factory=list)"
HARMLESS_EDITS = {
    "none": lambda node: None,
    "log line": lambda node: add_line(node, "logging.debug('%s', [{}])"),
    "decorator": lambda node: decorate(node, "wrapped"),
    "decorator without wraps": lambda node: decorate(node, "bare"),
    "helper method": extract_helpers,
    "super": override_everything,
    "list": lambda node: add_line(node, "self.calls.append(1)", LIST),
    "counter": add_counter,
}


@functools.cache
def get_expected(name):
    return [run(getattr(user_classes, name)()) for run in (train, compare)]


@pytest.mark.long
@each_class
@pytest.mark.parametrize("edit", HARMLESS_EDITS)
def test_harmless_edit_and_second_use_keep_the_result(name, edit, monkeypatch):
    expected = get_expected(name)
    node = parse_class(name)
    HARMLESS_EDITS[edit](node)
    tools = {"logging": logging, "field": field, "bare": bare, "wrapped": wrapped}
    namespace = vars(user_classes) | tools | {"user_classes": user_classes}
    exec(ast.unparse(node), namespace)
    component = namespace[name]()
    if name == "OwnGraph":  # a graph is found by its name
        monkeypatch.setattr(user_classes, name, namespace[name])
    with warnings.catch_warnings(record=True, action="always") as caught:
        try:
            actual = [train(component), compare(component), train(component)]
        except ag.AsgradError as error:
            actual = error
    messages = [str(item.message) for item in caught]
    if edit == "list" and issubclass(namespace[name], ag.Estimator):
        assert "its hooks change self.calls" in str(actual)
    elif edit in ("counter", "list") and name not in ("OwnMethod", "OwnBaseline"):
        is_named = any("changed the field calls" in text for text in [*messages, str(actual)])
        assert is_named or actual == [*expected, expected[0]]
    else:
        assert actual == [*expected, expected[0]]
    assert all("calls" in text for text in messages), messages


def test_edited_helper_gives_the_numbers_of_a_fresh_cache(tmp_path, monkeypatch):
    """The copy starts with an empty cache, and `user_classes` is never edited."""
    monkeypatch.syspath_prepend(tmp_path)
    formulas = inspect.getsource(user_formulas).replace("0.5", "0.25")
    (tmp_path / "edited_formulas.py").write_text(formulas)
    source = SOURCE.replace("support.user_formulas", "edited_formulas")
    (tmp_path / "edited_classes.py").write_text(source.replace("OwnGraph", "OwnOtherGraph"))
    module = __import__("edited_classes")

    def get_numbers(results):
        return [result[:2] for result in results.values()]

    quarter = get_numbers(train_all(module))
    half = get_numbers(train_all(user_classes))
    assert all(a != b for a, b in zip(quarter, half, strict=True))
    sys.modules["edited_formulas"].VALUE = 0.5
    assert get_numbers(train_all(module)) == half
    program = "import json, edited_classes as m, support.user_runs as runs\n"
    program += "print(json.dumps(runs.train_all(m)))"
    output = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, env=ENVIRONMENT)
    assert get_numbers(json.loads(output)) == quarter


def misspell(name, hook=""):
    """Return a file with the class `name` as `Mine`, and a pattern for its typo in `hook`."""
    node = parse_class(name, hook)
    node.name = "Mine"
    for item in list_hooks(node):
        if item.name == hook:
            item.body.insert(0, parse("rate = 2 * stepsiez"))
    text = f"{HEADER}from support import user_classes\n{ast.unparse(node)}\n"
    line = text.partition("stepsiez")[0].count("\n") + 1
    return text, rf"(?s)(?=.*stepsiez)(?=.*(mine\.py|Mine)[^\n]*line {line}\b)"


@each_class
@pytest.mark.filterwarnings("ignore::asgrad.errors.AsgradWarning")
def test_typo_in_python(name, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)  # restores the path, which `execute_file` extends

    def build(text):
        (tmp_path / "mine.py").write_text(text)
        cls = execute_file(tmp_path / "mine.py").Mine
        if name == "OwnGraph":
            monkeypatch.setitem(PLUGIN_CLASSES, "asgrad.graphs", {"Mine": cls})
        return cls()

    saved_train = functools.partial(train, checkpoints=ag.Checkpoints(tmp_path / "run"))
    for hook in list_hooks(parse(CLASSES[name])):
        text, pattern = misspell(name, hook.name)
        for run in [compare] if hook.name == "tuning_range" else [compare, saved_train]:
            with pytest.raises((NameError, ag.AsgradError, AssertionError)) as caught:
                run(build(text))
            shown = str(caught.value)  # all that the command line prints of an AsgradError
            if caught.type is NameError:
                shown = "".join(traceback.format_exception(caught.value))
            assert re.match(pattern, shown), hook.name
    assert saved_train(build(misspell(name)[0]))[:2] == get_expected(name)[0][:2]


# Each command is a real process, but is forked from one that has done the slow imports.
LAUNCHER = """
import json, os, sys
import asgrad._report_page, asgrad.cli.app, asgrad.training.from_config
from asgrad.cli.entry import main
from support import user_classes, user_runs
user_runs.train_all(user_classes)
asgrad._report_page.write_page_if_available = lambda *_: None
sys.modules["tensorboard"] = None
for line in sys.stdin:
    if os.fork() == 0:
        folder, *sys.argv[1:] = json.loads(line)
        os.chdir(folder)
        os.dup2(os.open("output", os.O_WRONLY | os.O_CREAT | os.O_TRUNC), 1)
        os.dup2(1, 2)
        main()
    print(os.waitstatus_to_exitcode(os.wait()[1]), flush=True)
"""


@pytest.fixture(scope="module")
def run_command():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", LAUNCHER], env=ENVIRONMENT, **pipes) as launcher:

        def run(folder, text, command):
            (folder / "mine.py").write_text(text)
            arguments = [str(folder), "--with", "mine.py", *command.split()]
            print(json.dumps(arguments), file=launcher.stdin, flush=True)
            return int(launcher.stdout.readline()), (folder / "output").read_text()

        yield run


def get_options(component):
    if isinstance(component, ag.Problem):
        return "--problem Mine"
    options = {
        ag.times.AnyTimes: "--times Mine",
        ag.times.Condition: "--times fixed+Mine",
        ag.graphs.Graph: "--method d-psgd:Mine",
        object: "--method pure+Mine" if is_part(component) else "--method Mine",
    }
    option = next(text for base, text in options.items() if isinstance(component, base))
    return f"--problem tridiagonal {option}"


@pytest.mark.long
@each_class
@pytest.mark.skipif(sys.platform != "linux", reason="forks a process that has loaded NumPy")
def test_typo_on_the_command_line(name, tmp_path, run_command):
    options = get_options(getattr(user_classes, name)())
    on = "threads" if name in ("OwnGossip", "OwnGraph") else "virtual"
    command = f"train {options} --on {on} --workers 4 --lr 0.01 --steps 8 --out run"
    for hook in list_hooks(parse(CLASSES[name])):
        text, pattern = misspell(name, hook.name)
        tuning = "compare --problem tridiagonal --methods Mine"
        code, output = run_command(tmp_path, text, tuning if "tuning" in hook.name else command)
        assert code != 0
        assert re.match(pattern, output), output
    code, output = run_command(tmp_path, misspell(name)[0], command)
    assert code == 0, output
