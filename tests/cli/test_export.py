"""Tests of `asgrad export`."""

from __future__ import annotations

import csv
import json

import pytest

from cli.helpers import SMALL, asgrad, get_error
from support.sweeps import small_comparison

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("form", "start"),
    [("pdf", b"%PDF"), ("svg", b"<?xml"), ("tex", rb"\begin{table}"), ("csv", b'"scenario"')],
)
def test_formats(comparison, tmp_path, form, start):
    for _ in range(2):  # the same file needs no --overwrite
        result = asgrad("export", comparison, "--format", form, "--out", tmp_path, "--json")
        assert result.returncode == 0, result.stderr
    (path,) = tmp_path.iterdir()
    assert json.loads(result.stdout)["file"] == str(path)
    assert path.suffix == f".{form}"
    assert path.read_bytes().startswith(start)


def test_methods_and_labels(comparison, tmp_path):
    options = ["--methods", "ace,sync", "--label", "ace==τ=8", "--out", tmp_path / "a.csv"]
    assert asgrad("export", comparison, *options).returncode == 0
    rows = csv.DictReader((tmp_path / "a.csv").read_text("utf-8").splitlines())
    assert {row["method_label"] for row in rows} == {"'=τ=8", "Synchronous SGD"}


def test_width_and_math(comparison, tmp_path):
    options = ["--label", r"ace=Ours $\tau$", "--math", "--out", tmp_path]
    assert asgrad("export", comparison, *options, "--width", "4.5").returncode == 0
    assert b"/MediaBox [ 0 0 324 " in (tmp_path / "figure.pdf").read_bytes()  # 72 points per inch
    assert asgrad("export", comparison, *options, "--format", "tex").returncode == 0
    assert r"Ours $\tau$" in (tmp_path / "table.tex").read_text()


def test_spread(tmp_path):
    comparison = small_comparison().save(tmp_path / "run")
    result = asgrad("export", comparison, "--spread", "std", "--out", tmp_path / "a.md")
    assert result.returncode == 0
    assert "mean ± standard deviation" in (tmp_path / "a.md").read_text("utf-8")


def test_other_file_is_replaced_only_on_request(comparison, tmp_path):
    (path := tmp_path / "a.tex").write_text("mine")
    assert "--overwrite" in get_error("export", comparison, "--out", path)
    assert path.read_text() == "mine"
    assert asgrad("export", comparison, "--out", path, "--overwrite").returncode == 0
    assert "tabular" in path.read_text()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--format", "docx"], "unknown format 'docx'"),
        (["--format", "pdf", "--out", "a.csv"], "ends in .pdf"),
        (["--label", "Ours"], "METHOD=LABEL"),
        (["--format", "tex", "--x", "step"], "only to figures"),
        (["--format", "md", "--width", "3"], "--width applies only to figures"),
        (["--spread", "std"], "only to tex and md"),
        (["--format", "md", "--spread", "sem"], "unknown spread 'sem'"),
        (["--width", "397"], "from 2 to 20 inches"),
        (["--math", "--label", "ace=$x"], "pair of $"),
    ],
)
def test_invalid_options(comparison, tmp_path, options, message):
    assert message in get_error("export", comparison, *options, cwd=tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("metric", ["sustained_time_to_target", "loss"])
def test_sweep_folder(tmp_path, metric):
    run = tmp_path / "run"
    options = ["--vary", "workers=2,3", "--methods", "sync,pure", "--metric", metric, *SMALL[2:]]
    assert asgrad("sweep", *options, "--out", run).returncode == 0
    shown = json.loads(asgrad("show", run, "--json").stdout)
    assert {row["workers"] for row in shown["results"]} == {2, 3}
    assert {row["target"] for row in shown["results"]} == {shown["target"]}
    for form in ("csv", "tex", "pdf"):
        assert asgrad("export", run, "--format", form).returncode == 0
    assert (run / "table.csv").read_bytes() == (run / "results.csv").read_bytes()
    table = (run / "table.tex").read_text()
    assert "target" not in table if metric == "loss" else f"{shown['target']:.3g}" in table
    assert "varied setting 'step'" in get_error("export", run, "--x", "step")


def test_trace_is_rejected(tmp_path):
    assert asgrad("simulate", "pure", "--steps", "5", "--out", tmp_path / "t").returncode == 0
    assert "compare, sweep or paper" in get_error("export", tmp_path / "t")


def test_paper_run_without_comparison(tmp_path):
    (tmp_path / "verdicts.csv").write_text("claim,verdict\n5% faster,reproduced\n")
    assert asgrad("export", tmp_path, "--format", "tex").returncode == 0
    assert r"5\% faster & reproduced" in (tmp_path / "table.tex").read_text()
    assert "paper.png" in get_error("export", tmp_path)
