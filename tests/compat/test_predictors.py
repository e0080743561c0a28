"""The model of a stored training run predicts the recorded values without its training data."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import asgrad as ag
from compat.command_line import command
from compat.samples import for_each
from compat.stored_files import assert_same, read_json

pytestmark = [
    pytest.mark.slow,
    pytest.mark.compat,
    pytest.mark.usefixtures("changes_no_file"),
    pytest.mark.filterwarnings("ignore::asgrad.errors.AsgradWarning"),  # the rows have outliers
]


def select_rows(name, entry):
    """Return the indices of the rows whose recorded predictions are right."""
    if not entry.get("wrong_for_unknown_categories"):
        return np.arange(len(entry["predictions"]))
    # In 0.14.0, an unknown category lost its column's share of the intercept.
    table = pd.read_csv(entry["rows"], sep=";", decimal=",")
    columns = read_json(Path(name, "run.json"))["predictor"]["table"]["categorical"]
    return np.flatnonzero(np.all([table[c].isin(known) for c, known, _ in columns], axis=0))


@for_each("training", having="predictions")
def test_model_predicts(name, entry, tmp_path_factory):
    rows = entry["rows"]
    if entry.get("predicted_units"):  # its release also gave the row of units a prediction
        entry = entry | {key: entry[key][1:] for key in ("predictions", "probabilities")}
        with pytest.raises(ag.AsgradError, match="line 2: this row is no data"):
            ag.TrainedModel.load(name).predict(rows)
        header, _, *lines = Path(rows).read_bytes().splitlines(keepends=True)
        rows = tmp_path_factory.mktemp("rows") / "new.csv"
        rows.write_bytes(b"".join([header, *lines]))
    if entry.get("data", entry["rows"]) != entry["rows"]:
        Path(entry["data"]).unlink()
    model, chosen = ag.TrainedModel.load(name), select_rows(name, entry)
    assert chosen.size
    predictions, rtol = model.predict(rows), 1e-9
    assert_same(predictions[chosen], np.array(entry["predictions"])[chosen], "predictions", rtol)
    output = json.loads(command(f"predict {name} {entry['rows']} --json"))
    assert output["predictions"] == predictions.tolist()
    if "classes" in entry:
        assert_same(model.classes, entry["classes"], "the classes")
        expected = np.array(entry["probabilities"])[chosen]
        assert_same(model.predict_proba(rows)[chosen], expected, "the probabilities", rtol)


@for_each("training", having="other_rows")
def test_model_knows_the_range_of_its_training_data(name, entry):
    with pytest.warns(ag.errors.AsgradWarning, match=entry["warns"]):
        actual = ag.TrainedModel.load(name).predict_proba(entry["other_rows"])
    assert_same(actual, entry["other_probabilities"], "the probabilities", rtol=1e-9)
