"""The code in the README and the docs runs, and their links and options exist."""

from __future__ import annotations

import re
import runpy
import shlex
import sys
from pathlib import Path

import numpy as np
import pytest
from matplotlib import rc_context

import asgrad as ag
from asgrad._base.catalog import catalogue
from asgrad.cli import main
from asgrad.cli.app import build_commands
from support.shown_output import Block, check_figures, check_output, read_blocks

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
_ADVISE_COMMANDS = set[str]()
"""`asgrad advise` commands that an earlier page has run. They write no files, so once is enough."""
_PAGES = sorted(path.relative_to(ROOT).as_posix() for path in (ROOT / "docs").rglob("*.md"))
_PROGRAM_FILES = sorted(ROOT.glob("tests/docs/programs/*.md"))
"""Programs with their outputs, in the format of a page, that the manual does not show."""
DOCUMENTS = [
    "README.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    *(page for page in _PAGES if not page.startswith("docs/api/")),
    *(f"tests/docs/programs/{path.name}" for path in _PROGRAM_FILES),
]
_CODE = re.compile(r"^```(sh|python)\n(.*?)^```", re.DOTALL | re.MULTILINE)
_PROGRAMS = ("asgrad", "chmod", "export", "flwr", "pip", "ray", "torchrun")
_ON_RAY = "docs/guide/training.md"
_LONG = [
    f"docs/guide/{name}.md"
    for name in ("choosing", "comparing", "federated", "language-models", "sweeps", "worker-times")
]
_WITHOUT_WARNINGS = ("README.md", "docs/guide/tutorial.md")
WITH_CODE = [name for name in DOCUMENTS if _CODE.search((ROOT / name).read_text("utf-8"))]


def _commands(block: str) -> list[str]:
    """Return the commands of a shell block, with continuation lines joined."""
    return [line for line in block.replace("\\\n", " ").splitlines() if line.strip()]


def _page_case(name: str):
    """Give each page its own xdist group, except the one that starts Ray."""
    group = pytest.mark.xdist_group("Ray" if name == _ON_RAY else name)
    return pytest.param(name, marks=[group, pytest.mark.long] if name in _LONG else group)


@pytest.mark.parametrize("document", [_page_case(name) for name in WITH_CODE])
@pytest.mark.slow
@rc_context()  # a page may change matplotlib's settings
def test_page_code_runs(document, tmp_path, monkeypatch, capsys, request):
    """Run a page's blocks in order in an empty folder, and check the outputs that it shows.

    A Python block that imports asgrad starts a new program, which must print something; any other
    continues the last one.
    """
    if document in _WITHOUT_WARNINGS:
        request.getfixturevalue("no_warnings")
    monkeypatch.chdir(tmp_path)
    namespace = {"__name__": "example"}
    outputs = []  # of each program
    for block in read_blocks(ROOT / document):
        if block.language == "sh":
            printed = _run_commands(block, monkeypatch, capsys)
            if printed:
                check_output(block, printed)
        elif block.language == "python":
            if not outputs or re.search(r"^import asgrad\b", block.code, re.MULTILINE):
                namespace = {"__name__": "example"}
                outputs.append("")
            # do not inherit postponed annotations
            exec(compile(block.code, document, "exec", dont_inherit=True), namespace)
            printed = capsys.readouterr().out
            outputs[-1] += printed
            check_output(block, printed)
    assert all(outputs)
    check_figures(ROOT / document, tmp_path)


def _run_commands(block: Block, monkeypatch, capsys) -> str:
    """Run a block's asgrad commands, except those marked "# needs ...", and return their output."""
    output = ""
    for line in _commands(block.code):
        words = shlex.split(line, comments=True)
        is_repeated = shlex.join(words) in _ADVISE_COMMANDS and block.shown is None
        if words[0] != "asgrad" or "# needs " in line or is_repeated:
            continue
        if words[1] == "advise":
            _ADVISE_COMMANDS.add(shlex.join(words))
        monkeypatch.setattr(sys, "argv", words)
        with pytest.raises(SystemExit) as ended:
            main()
        printed = capsys.readouterr()
        assert not ended.value.code, (line, printed.err)
        assert printed.out
        output += printed.out
    return output


def test_other_commands_exist():
    makefile = (ROOT / "Makefile").read_text("utf-8")
    for document in WITH_CODE:
        for kind, block in _CODE.findall((ROOT / document).read_text("utf-8")):
            for line in _commands(block) if kind == "sh" else []:
                program, target = line.split()[:2]
                if program == "make":
                    assert re.search(rf"^{target}:", makefile, re.MULTILINE), line
                else:
                    assert program in _PROGRAMS, line


@pytest.mark.parametrize("document", DOCUMENTS)
def test_documented_options_exist(document):
    text = (ROOT / document).read_text()
    blocks = re.findall(r"```sh\n(.*?)```", text, re.DOTALL) + re.findall(r"`(asgrad [^`]*)`", text)
    commands = [
        re.sub(r"--with \S+", "", line.split("#")[0]).split()[1:]  # drop the global option
        for block in blocks
        for line in block.replace("\\\n", " ").splitlines()
        if line.startswith("asgrad ")
    ]
    group = build_commands()
    for words in commands:
        # Without a command name, or with the placeholder, only the global options are valid.
        is_global = words[0] == "COMMAND" or words[0].startswith("--")
        command = group if is_global else group.commands[words[0]]
        known = {"--help", *(option for p in command.params for option in p.opts)}
        assert {word for word in words if word.startswith("--")} <= known, words


def _anchors(page: Path) -> set[str]:
    """Return the anchors of a page's headings, as GitHub and MyST form them."""
    headings = re.findall(r"^#+ (.*)", page.read_text("utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.quick
def test_relative_links_exist():
    """A generated page counts as missing, because a fresh clone lacks it."""
    broken = []
    for document in [*DOCUMENTS, "examples/README.md", "bench/README.md"]:
        page = ROOT / document
        for path, anchor in re.findall(r"\]\(([^)#:]*)#?([^):]*)\)", page.read_text("utf-8")):
            target = page.parent / path if path else page
            exists = target.exists() and not target.resolve().is_relative_to(ROOT / "docs/api")
            if not exists or (anchor and anchor not in _anchors(target)):
                broken.append(f"{document}: {path}#{anchor}")
    assert not broken, "\n".join(broken)


def test_build_redirects_each_name_to_its_page():
    redirect = runpy.run_path(str(ROOT / "docs/links.py"))["redirect"]
    sync, adam = (
        "../../src/asgrad/methods/sync.py",
        "../../src/asgrad/methods/parts/optimizers/adam.py",
    )
    source = [f"[`sync`]({sync}) [`m-sync`]({sync}) [`+adam`]({adam}) [all](../catalog.py)"]
    redirect(None, "guide/choosing", source)
    assert "[all](/api/catalog.md)" in source[0]
    assert ".py)" not in source[0]
    assert "[`sync`](/api/methods/sync.md)" in source[0]
    assert "[`m-sync`](/api/methods/m-sync.md)" in source[0]  # defined in the same file
    assert "[`+adam`](/api/optimizers/adam.md)" in source[0]


def test_build_renders_linked_modules():
    script = runpy.run_path(str(ROOT / "docs/links.py"))
    module = "src/asgrad/trace/header"
    example = "[example](../../examples/own_loop.py)"
    source = [f"[rule](../../{module}.py) {example}"]
    script["redirect"](None, "reference/limits", source)
    assert source == [f"[rule](/api/{module}.md) {example}"]
    assert f"{{literalinclude}} /../{module}.py" in script["make_source_pages"]()[f"{module}.md"]


def test_build_links_to_its_own_changelog():
    source = ["[steps](../../CHANGELOG.md#0170)"]
    runpy.run_path(str(ROOT / "docs/links.py"))["redirect"](None, "reference/tuning", source)
    assert source == ["[steps](/changelog.md#0170)"]


def test_component_pages_list_tuned_parameters(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "docs")
    make_page = runpy.run_path(str(ROOT / "docs/reference.py"))["_component_page"]
    page = make_page(ag.work, "local-steps", ag.work.LocalSteps)
    assert "`stepsize` is tuned unless you set it, starting from 0.1, 0.4, 1.6." in page
    assert "Not tuned: `n=10`" in page
    assert "`max_delay` is tuned" in make_page(ag.methods, "ringmaster", ag.methods.Ringmaster)
    assert "Tuning" not in make_page(ag.methods, "sync", ag.methods.Sync)


@pytest.fixture
def catalog_page(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "docs")
    script = runpy.run_path(str(ROOT / "docs/reference.py"))
    return script["catalog"].make_page(script["TITLES"])


def test_theorem_table_lists_the_methods_with_theorems(catalog_page):
    table = catalog_page.partition("## Theorems")[2]
    assert "[`+koloskova`](stepsizes/koloskova.md)" in table
    for name, cls in catalogue(ag.methods).items():
        assert (f"[`{name}`](methods/{name}.md)" in table) == bool(cls.theorems), name


def test_catalog_names_papers_and_marks_secondary_sources(catalog_page):
    for package in (ag.methods, ag.gossip, ag.recipes):
        for name, cls in catalogue(package).items():
            entry = re.search(rf"\[`{name}`\]\(\S+\)(.*)", catalog_page)[1]
            assert re.search(r"\d{4}", entry) or name in ("sync", "ddp", "alone"), name
            assert "†" in entry or "secondary" not in cls.__doc__, name


def test_each_page_is_in_one_part():
    """List a new page in docs/index.md."""
    script = runpy.run_path(str(ROOT / ".ci/words.py"))
    listed = [name for names in script["list_parts"](ROOT).values() for name in names]
    assert sorted(listed) == sorted(script["count_pages"](ROOT))


def test_architecture_lists_every_package():
    text = (ROOT / "docs/architecture.md").read_text()
    for path in (ROOT / "src/asgrad").iterdir():
        if path.is_dir() and (path / "__init__.py").exists():
            assert f"`{path.name}/`" in text, path.name
        elif path.suffix == ".py" and re.search("^(def|class) [^_]", path.read_text(), re.M):
            assert f"`{path.stem}`" in text, path.name  # the other modules only list names


@pytest.mark.slow
def test_median_aggregator_matches_numpy():
    blocks = read_blocks(ROOT / "tests/docs/programs/aggregators.md")
    code = next(block.code for block in blocks if "class Median" in block.code)
    exec(compile(code, "median", "exec", dont_inherit=True), classes := {"__name__": "example"})
    rng = np.random.default_rng(0)
    a, b, owners = rng.normal(size=(30, 4)), rng.normal(size=30), np.repeat(range(3), [5, 10, 15])
    problem = ag.problems.LeastSquares((a, b), split=owners, batch=None, regularization=0.0)
    options = {"clients": ag.Clients(steps=2, stepsize=0.1), "workers": ag.Virtual("sqrt")}
    run = ag.train(problem, ("fedavg", classes["Median"]()), 1.0, steps=10, **options)
    x = problem.x0
    for _ in range(10):
        models = np.array([x, x, x])
        for worker, y in enumerate(models):
            rows = owners == worker
            for _ in range(2):
                y -= 0.1 * a[rows].T @ (a[rows] @ y - b[rows]) / rows.sum()
        x = np.median(models, axis=0)
    np.testing.assert_allclose(run.model, x, rtol=0, atol=1e-12)
