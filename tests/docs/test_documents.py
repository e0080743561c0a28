"""The code in the README and the docs runs, and what they name exists."""

from __future__ import annotations

import re
import runpy
import shlex
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import typer
from matplotlib import rc_context

import asgrad as ag
from asgrad._utils.registry import catalogue
from asgrad.cli import main
from asgrad.cli.app import app

ROOT = Path(__file__).parents[2]
_ADVICE = set[str]()
"""Questions of `asgrad advise` that a document before has asked; they leave no files."""
_PAGES = sorted(path.relative_to(ROOT).as_posix() for path in (ROOT / "docs").rglob("*.md"))
DOCUMENTS = ["README.md", *(page for page in _PAGES if not page.startswith("docs/reference/"))]
_CODE = re.compile(r"^```(sh|python)\n(.*?)^```", re.DOTALL | re.MULTILINE)
_ON_RAY = "docs/cluster.md"
WITH_CODE = [name for name in DOCUMENTS if _CODE.search((ROOT / name).read_text("utf-8"))]


def _commands(block: str) -> list[str]:
    """Return the commands of a block for the shell, each on one line."""
    return [line for line in block.replace("\\\n", " ").splitlines() if line.strip()]


def _apart(name: str) -> str:
    """Return a group of its own for a document, so that processes share them; or that of Ray."""
    return "Ray" if name == _ON_RAY else name


@pytest.mark.parametrize(
    "document",
    [pytest.param(name, marks=pytest.mark.xdist_group(_apart(name))) for name in WITH_CODE],
)
@rc_context()  # the fonts of a document are its own
def test_code_of_a_document_runs_from_its_beginning_to_its_end(
    document, tmp_path, monkeypatch, capsys
):
    """As somebody would who starts in an empty folder; all of it prints something.

    Not run is what is no command of asgrad, and a command whose comment says what it needs:
    "# needs a cluster"; Python that begins with "# needs MODULE" runs where that is installed.
    """
    monkeypatch.chdir(tmp_path)
    for kind, block in _CODE.findall((ROOT / document).read_text("utf-8")):
        if kind == "python":
            needs = re.match(r"# needs (\w+)\n", block)
            if needs and find_spec(needs[1]) is None:
                continue
            code = compile(block, document, "exec", dont_inherit=True)  # no annotations as text
            exec(code, {"__name__": "example"})
            assert capsys.readouterr().out
            continue
        for line in _commands(block):
            words = shlex.split(line, comments=True)
            if words[0] != "asgrad" or re.search("# needs ", line) or shlex.join(words) in _ADVICE:
                continue
            if words[1] == "advise":
                _ADVICE.add(shlex.join(words))
            monkeypatch.setattr(sys, "argv", words)
            with pytest.raises(SystemExit) as ended:
                main()
            printed = capsys.readouterr()
            assert not ended.value.code, (line, printed.err)
            assert printed.out


def test_other_commands_of_documents_exist():
    """Those of make are in the Makefile; what is left is known."""
    makefile = (ROOT / "Makefile").read_text("utf-8")
    for document in WITH_CODE:
        for kind, block in _CODE.findall((ROOT / document).read_text("utf-8")):
            for line in _commands(block) if kind == "sh" else []:
                program, target = line.split()[:2]
                if program == "make":
                    assert re.search(rf"^{target}:", makefile, re.MULTILINE), line
                else:
                    assert program in ("asgrad", "chmod", "export", "flwr", "ray", "torchrun"), line


@pytest.mark.parametrize("document", DOCUMENTS)
def test_commands_in_documents_have_the_options_they_show(document):
    """Every `asgrad` command of a document exists and knows its options."""
    text = (ROOT / document).read_text()
    blocks = re.findall(r"```sh\n(.*?)```", text, re.DOTALL) + re.findall(r"`(asgrad [^`]*)`", text)
    commands = [
        line.split("#")[0].replace("--with mine.py ", "").split()  # what stands before commands
        for block in blocks
        for line in block.replace("\\\n", " ").splitlines()
        if line.startswith("asgrad ")
    ]
    commands_of = typer.main.get_command(app)
    for _, name, *words in commands:
        known = {option for p in commands_of.commands[name].params for option in p.opts}
        assert {word for word in words if word.startswith("--")} <= known, (name, words)


def test_links_lead_somewhere():
    """Relative links and pictures of the documents exist.

    What is made with the site is checked when that is built.
    """
    for document in DOCUMENTS:
        folder = (ROOT / document).parent
        for target in re.findall(r"\]\(([^)#:]+)\)", (ROOT / document).read_text()):
            is_made = target.startswith("reference/")
            assert is_made or (folder / target).exists(), (document, target)


def test_tables_are_of_the_methods_parts_and_theorems_there_are():
    """If not, `make tables` writes them anew."""
    made = runpy.run_path(str(ROOT / ".ci/tables.py"))
    for document in made["DOCUMENTS"]:
        text = document.read_text("utf-8")
        assert made["renewed"](text) == text
        for name, cls in catalogue(ag.methods).items():
            assert f"| `{name}` |" in text or not (cls.theorems or document.stem == "names")


def test_architecture_names_every_room():
    """docs/architecture.md has a row for every package and module at the top."""
    text = (ROOT / "docs/architecture.md").read_text()
    for path in (ROOT / "src/asgrad").iterdir():
        if path.is_dir() and (path / "__init__.py").exists():
            assert f"`{path.name}/`" in text, path.name
        elif path.suffix == ".py" and path.stem != "__init__":
            assert f"`{path.name}`" in text, path.name


def _trained_as_shown(name: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Run the example of docs/pytorch.md with this pretrained model, where it can be had."""
    pytest.importorskip("transformers", reason="pretrained models need transformers")
    text = (ROOT / "docs/pytorch.md").read_text("utf-8")
    code = next(block for block in re.findall(r"```py\n(.*?)```", text, re.DOTALL) if name in block)
    monkeypatch.chdir(folder)
    shown: dict[str, Any] = {"__name__": "example"}
    try:
        exec(compile(code, "docs/pytorch.md", "exec", dont_inherit=True), shown)
    except OSError as error:  # what transformers raises without network, or where a hub is closed
        pytest.skip(f"{name} cannot be downloaded: {str(error).splitlines()[0]}")
    run = shown["run"]
    again = ag.replay(run.trace, shown["problem"], run.stepsize, evaluations=0)
    assert (again.models[:, 0] == run.model).all()
    return shown


def _is_what_was_trained(module, run):
    """A module that a library has read again is the run's, to the bit."""
    trained = [part.detach().numpy().ravel() for part in module.parameters() if part.requires_grad]
    assert (np.concatenate(trained) == run.model).all()


@pytest.mark.soak
def test_a_pretrained_classifier_is_trained_as_shown(tmp_path, monkeypatch):
    """It is right on what it has seen, and transformers reads it again."""
    shown = _trained_as_shown("all-MiniLM-L6-v2", tmp_path, monkeypatch)
    assert shown["run"].accuracy[-1] == 1
    read = type(shown["model"]).from_pretrained("critic")
    _is_what_was_trained(read, shown["run"])


@pytest.mark.soak
def test_adapters_are_trained_as_shown(tmp_path, monkeypatch):
    """Those of peft, which reads them again."""
    peft = pytest.importorskip("peft")
    shown = _trained_as_shown("distilgpt2", tmp_path, monkeypatch)
    run = shown["run"]
    assert run.loss[-1] < run.loss[0] / 2
    base = type(shown["model"].get_base_model()).from_pretrained(shown["name"], dtype="float32")
    read = peft.PeftModel.from_pretrained(base, "adapters", is_trainable=True)
    _is_what_was_trained(read, run)


@pytest.mark.soak
def test_embeddings_are_trained_as_shown(tmp_path, monkeypatch):
    """Pairs are told apart better than before, and the library reads the model again."""
    library = pytest.importorskip("sentence_transformers")
    shown = _trained_as_shown("SentenceTransformer", tmp_path, monkeypatch)
    run = shown["run"]
    assert run.loss[-1] < run.loss[0] / 2
    read = library.SentenceTransformer("embeddings", device="cpu")
    _is_what_was_trained(read, run)


@pytest.mark.soak
@pytest.mark.parametrize("package", ["transformers", "wandb", "mlflow"])
def test_examples_that_need_a_large_package_run(package, tmp_path, monkeypatch, capsys):
    """`make soak` installs them."""
    pytest.importorskip(package)
    monkeypatch.chdir(tmp_path)
    blocks = (block for _, block in _CODE.findall((ROOT / "docs/pytorch.md").read_text("utf-8")))
    for block in (block for block in blocks if block.startswith(f"# needs {package}\n")):
        done = subprocess.run([sys.executable, "-c", block], capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        print(done.stdout, end="")
    assert capsys.readouterr().out
