"""`predict` divides new images as training did, whatever their dtype, and needs no labels."""

import numpy as np
import pytest
from scipy.special import softmax
from sklearn.datasets import load_digits

import asgrad as ag
from cli.helpers import asgrad

IMAGES, LABELS = load_digits().images[:90], load_digits().target[:90]
NAMES = np.array([f"digit {k}" for k in range(10)])


def test_new_images(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.savez("old.npz", X=np.uint8(IMAGES[:80]), y=NAMES[LABELS[:80]])
    options = "--data old.npz --workers 2 --on virtual --steps 50 --out run"
    assert asgrad("train", *options.split()).returncode == 0
    model, new = ag.TrainedModel.load("run"), IMAGES[80:]
    expected = softmax(new.reshape(10, 64) / 16 @ model._weights.reshape(64, 10), axis=1)
    for arrays in ({"x_test": np.int64(new)}, {"X": np.uint8(new)}, {"arr_0": new}):
        np.savez("new.npz", **arrays)
        assert model.predict_proba("new.npz") == pytest.approx(expected)
    assert asgrad("predict", "run", "new.npz").stderr == "Predicted 10 rows.\n"
    np.savez("new.npz", x_test=new[3:], y_test=NAMES[LABELS[83:]])
    accuracy = np.mean(expected.argmax(axis=1)[3:] == LABELS[83:])
    assert f"accuracy {accuracy:.1%}" in asgrad("predict", "run", "new.npz").stderr
    np.savez("new.npz", x_test=new / 16)
    with pytest.raises(ag.AsgradError, match="scale of the training data, 0 to 16, got 0 to 1"):
        model.predict("new.npz")
