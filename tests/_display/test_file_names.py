"""Tests that figures, captions and tables name files without their folders."""

from __future__ import annotations

import pytest

import asgrad as ag
from asgrad._display.file_names import hide_folders, shorten_value

OPTIONS = {"stepsizes": [0.1], "seeds": 1, "until_time": 20, "evaluations": 5}


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("/home/Jane Doe/a+b,c/t.csv", "t.csv"),
        (r"C:\Users\jane\big", "big"),
        ("jane/t.csv+links:latency=1/2", "t.csv+links:latency=1/2"),
        ("from-table:jane doe/t.csv,worker=a/b", "from-table:t.csv,worker=a/b"),
        (r'from-run:run="C:\\Jane, Doe\\big"', 'from-run:run="big"'),
        ("fixed:1/2+availability:~/jane/up.csv", "fixed:1/2+availability:up.csv"),
        ("sync,d2:graph=edges:edges=/jane/g.txt@1f", "sync,d2:graph=edges:edges=g.txt@1f"),
    ],
)
def test_paths_lose_their_folders(value, expected):
    assert shorten_value("times", value) == expected


@pytest.mark.parametrize("text", ["d2:edges:edges=0/1/1/2", "fixed:0.5/2", "CPU/GPU", "γ=1/L"])
def test_other_slashes_stay(text):
    assert shorten_value("times", text) == hide_folders(text) == text


def list_texts(run, *figures):
    drawn = (item for figure in figures for item in figure.findobj() if hasattr(item, "get_text"))
    tables = [run.to_latex(), run.to_markdown(), run.setup().to_latex(), str(run.setup())]
    return [*tables, " ".join(item.get_text() for item in drawn)]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["jane", "jane doe"])
def test_comparison_shows_no_folder(tmp_path, name):
    (home := tmp_path / name).mkdir()
    (home / "t.csv").write_text("worker,seconds\n0,1\n1,2\n")
    (home / "g.txt").write_text("0 1\n")
    (home / "d.svm").write_text("1 1:1\n-1 1:-1\n1 1:2\n-1 1:-3\n")
    problem = ag.problems.Logistic(home / "d.svm", n_workers=2, test=home / "d.svm")
    gossip = ag.gossip.DPSGD(ag.graphs.Edges(home / "g.txt"))
    times = ag.times.FromTable(home / "t.csv")
    run = ag.compare(problem, times, ["sync", gossip], baseline=gossip, **OPTIONS)
    for text in list_texts(run, ag.report.summary_figure(run)):
        assert "t.csv" in text
        assert "jane" not in text
        assert tmp_path.parts[1] not in text
    assert name in str(run.setup().to_dict())
    assert name in run.to_csv()


@pytest.mark.slow
def test_sweep_keeps_files_of_one_name_apart(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    paths = ["jane1/log", "jane2/log"]
    for seconds, path in enumerate(paths, 2):
        (tmp_path / path).parent.mkdir()
        (tmp_path / path).write_text(f"worker,seconds\n0,1\n1,{seconds}\n")
    problem = ag.problems.Tridiagonal(3, n_workers=2)
    times = {path: ag.times.FromTable(path) for path in paths} | {"CPU/GPU": "linear"}
    run = ag.sweep(problem, methods=["sync"], vary={"times": times}, **OPTIONS)
    for text in list_texts(run, run.plot()):
        assert all(name in text for name in ("log (1)", "log (2)", "CPU"))
        assert "jane" not in text
    assert "jane2/log" in str(run)
