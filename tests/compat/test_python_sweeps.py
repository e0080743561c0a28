"""A point that is added to a stored Python sweep gets the numbers of the sweep's release."""

import json
import shutil

import pytest

from compat.python_sweeps import SWEEPS
from compat.versions import release_dir

pytestmark = [pytest.mark.compat, pytest.mark.filterwarnings("ignore:Perceptron")]


@pytest.mark.usefixtures("no_figures")
@pytest.mark.parametrize(
    ("release", "name"), [("dbe0890c", "sweep-mixed"), ("d800c7e5", "sweep-subclass")]
)
def test_added_point(release, name, tmp_path):
    stored = release_dir(release) / "stored" / name
    out = shutil.copytree(stored, tmp_path / name)
    losses = SWEEPS[name](True, out=out, resume=True).to_frame().loss.tolist()
    expected = json.loads(stored.with_suffix(".json").read_text("utf-8"))
    assert losses == pytest.approx(expected, rel=1e-12, abs=0)  # for other processors
