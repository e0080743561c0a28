"""The recorder finds everything that is public, nothing else, and the same in every run."""

import sys

import pyarrow.parquet as pq
import pytest

import asgrad as ag
from compat import record
from compat.sample_runs import save_trace_with_all_columns

pytestmark = [pytest.mark.compat, pytest.mark.filterwarnings("ignore::DeprecationWarning")]


@pytest.fixture
def docs(tmp_path):
    (tmp_path / "docs").mkdir()
    return tmp_path / "docs"


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("from asgrad.a import B, c", {"a.B", "a.c"}),
        ("from asgrad.a import B  # or from asgrad.d", {"a.B", "d"}),
        ("    from asgrad.a import B as C", {"a.B"}),
        ("from asgrad.a import (\n    B,  # first, and\n    c,\n)", {"a.B", "a.c"}),
    ],
)
def test_imports_in_the_docs_are_found(docs, text, names):
    (docs / "guide.md").write_text(text)
    assert record.find_documented_names(docs) == {f"asgrad.{name}" for name in names}


@pytest.mark.parametrize("page", ["upgrading.md", "upgrading-earlier.md"])
def test_upgrade_page_makes_nothing_public(docs, page):
    (docs / page).write_text("Use `asgrad.engine.simulation`.")
    assert record.find_documented_names(docs) == set()


def test_replacements_are_public_without_their_modules(docs, monkeypatch):
    monkeypatch.setattr(record, "PACKAGES", ())
    objects = record.find_public_objects(docs)
    assert "asgrad.recipes.parser.component_packages" in objects
    assert "asgrad.training.tensorboard.tensorboard_callback" in objects
    assert "asgrad.recipes.parser.kinds_by_name" not in objects


def test_both_trainer_callbacks_are_recorded(docs):
    names = record.read_names(docs)
    assert names["asgrad.serving.huggingface.JoinCallback.on_train_begin"]["kind"] == "method"
    assert names["asgrad.serving.lightning.JoinCallback.on_fit_start"]["kind"] == "method"


def test_missing_extra_fails_the_recording(docs, monkeypatch):
    monkeypatch.setattr(record, "PACKAGES", ("serving.huggingface",))
    monkeypatch.delitem(sys.modules, "asgrad.serving.huggingface", raising=False)
    monkeypatch.delattr(record.resolve("asgrad.serving"), "huggingface", raising=False)
    monkeypatch.setitem(sys.modules, "transformers", None)
    with pytest.raises(ImportError, match="transformers"):
        record.find_public_objects(docs)


def test_every_optional_column_is_recorded(tmp_path):
    save_trace_with_all_columns(tmp_path / "trace")
    columns = pq.read_schema(tmp_path / "trace/jobs.parquet").names
    assert "retries" in columns
    assert set(columns) == set(ag.trace.Jobs._fields)
