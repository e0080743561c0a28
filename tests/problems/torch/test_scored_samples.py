"""A score on a subsample of the training set counts all samples equally."""

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from asgrad.problems.torch import TorchProblem  # noqa: E402

pytestmark = pytest.mark.slow


def test_score_gets_a_uniform_sample():
    owners = np.repeat([0, 1], [900, 100])
    data = torch.ones(1000, 2), torch.from_numpy(owners)
    module, loss = torch.nn.Linear(2, 2), torch.nn.CrossEntropyLoss()
    problem = TorchProblem(module, loss, data, split=owners, evaluation_rows=200)
    predictor = problem._make_predictor()
    labels, _ = predictor.predict(problem.x0)
    assert (labels.size, predictor.is_test) == (200, False)
    assert labels.mean() == pytest.approx(0.1, abs=0.05)  # pooling the shards gives 0.5
