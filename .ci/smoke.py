"""Run the main commands as a user would, in a folder whose name has a space and an umlaut.

This is the short test for macOS and Windows. It needs only the extras `train` and `report`.
"""

import io
import subprocess
import sys
import tempfile
from contextlib import chdir, redirect_stdout

import asgrad as ag
from asgrad import cli

DATA = "--data breast-cancer --workers 3"
SMALL = "--split label --methods sync,ringmaster:max_delay=8 --until-time 20 --seeds 2"
VARIED = "--vary workers=2,3 --vary regularization=0.001 --vary times=exponential"
COMMANDS = [
    ("methods", "ringmaster"),
    ("simulate pure --times linear --workers 3 --steps 60 --out trace", "trace"),
    ("replay trace --data breast-cancer --stepsizes 0.05", "0.05"),
    (f"compare {DATA} {SMALL} --out comparison", "ringmaster"),
    (f"compare {DATA} {SMALL} --out comparison --overwrite", "ringmaster"),
    ("compare --resume comparison --methods pure", "pure"),
    ("show comparison", "pure"),
    ("report comparison --out page.html", "page.html"),
    ("export comparison --out table.tex", "table.tex"),
    ("certify comparison --quick", "ringmaster"),
    (f"sweep --data breast-cancer {SMALL} {VARIED} --lr 0.1 --out runs/sweep", "ringmaster"),
    (f"sweep {DATA} {SMALL} --vary batch-size=4,8 --lr 0.1 --on processes", "ringmaster"),
    (f"profile {DATA} --seconds 0.5 --out profile", "profile"),
    (f"train {DATA} --steps 100 --checkpoint-steps 40 --out training", "training"),
    ("train --resume training --steps 150", "150"),
    ("verify training", "bit for bit"),
    ("paper mishchenko:until_time=20,seeds=1,rows=200,dim=5,batch=8,n_workers=4", "Figure"),
]
"""The arguments of each command, and a text that its output must contain."""


def run(*arguments: str, expected: str) -> str:
    """Run a command and return its output. It runs in this process, because imports are slow."""
    sys.argv = ["asgrad", *arguments]
    print(" ".join(sys.argv), flush=True)
    stream = io.TextIOWrapper(io.BytesIO(), "locale")  # as if stdout were redirected
    code = None
    try:
        with redirect_stdout(stream):
            cli.main()
    except SystemExit as end:
        code = end.code
    stream.flush()
    output = stream.buffer.getvalue().decode(stream.encoding)
    if code or expected not in output:
        sys.exit(f"{output}\nExpected {expected!r} and exit code 0, got {code}.")
    return output


def paste_printed_command() -> None:
    """Run a command that asgrad has printed in the system's shell."""
    options = [*DATA.split(), "--steps", "20", "--out", "it's a & b"]
    output = run("train", *options, expected="Verify it: ")
    command = output.partition("Verify it: ")[2].splitlines()[0]
    subprocess.run(f'"{sys.executable}" -m {command}', shell=True, check=True)


def print_results() -> None:
    """Print results from Python, in the encoding that Windows gives a redirected stdout."""
    problem = ag.problems.Logistic("breast-cancer", n_workers=3, batch=8)
    trace = ag.simulate("pure", "linear", n_workers=3, steps=50)
    with redirect_stdout(io.TextIOWrapper(io.BytesIO(), "cp1252")):
        print(ag.compare(problem, "linear", ["sync", "pure"], until_time=10, seeds=1))
        print(ag.train(problem, "pure", 0.05, steps=50))
        print(ag.theory.certify(trace, problem, 0.001))


def main() -> None:
    """Run all commands, and exit with the output of the first one that fails."""
    folder = tempfile.TemporaryDirectory(prefix="my rüns ", ignore_cleanup_errors=True)
    with folder, chdir(folder.name):
        for line, expected in COMMANDS:
            run(*line.split(), expected=expected)
        paste_printed_command()
        print_results()
    print("All commands succeeded.")


if __name__ == "__main__":
    main()
