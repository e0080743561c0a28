"""Tests of how a sweep describes a table of worker times that it has resized."""

from pathlib import Path

import asgrad as ag


def test_caption_names_the_table(tmp_path, monkeypatch):
    def problem(workers):
        return ag.problems.Tridiagonal(4, n_workers=workers)

    monkeypatch.chdir(tmp_path)
    Path("times.csv").write_text("worker,seconds\n0,1\n1,2\n")
    options = {"until_time": 9, "stepsizes": [0.1], "seeds": 2, "metric": "loss"}
    times = ag.times.FromTable("times.csv")
    sweep = ag.sweep(problem, times, "pure", vary={"workers": [2, 3]}, **options)
    for text in (str(sweep), str(sweep.points[1].comparison)):
        assert text.count("from-table:path=") == 1
        assert "_Repeated" not in text
