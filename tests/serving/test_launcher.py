"""The resources that `launch` gives to each copy of a script."""

import pytest

from asgrad.serving.server.launcher import _assign_resources, _describe_resources

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("visible", "expected"),
    [
        ("2,5", ["2", "5", "2"]),
        ("2,5", ["2,5"]),
        ("0,1,2,3", ["0,1", "2,3"]),
        ("3,4,5,6,7", ["3", "4,5", "6,7"]),
    ],
)
def test_copies_divide_the_visible_gpus(visible, expected, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    n_copies = len(expected)
    shares = [_assign_resources(rank, n_copies, visible.count(",") + 1) for rank in range(n_copies)]
    assert [share["CUDA_VISIBLE_DEVICES"] for share in shares] == expected


@pytest.mark.parametrize(
    ("visible", "n_gpus", "expected"),
    [
        ({"CUDA_VISIBLE_DEVICES": "2,5"}, 2, "on GPU 5"),
        ({"CUDA_VISIBLE_DEVICES": "7"}, 1, "on GPU 7"),
        ({}, 4, "on GPU 2,3"),
        ({}, 1, "on GPU 0"),
        ({}, 0, "without a GPU"),
    ],
)
def test_the_gpu_of_the_second_copy_is_named(visible, n_gpus, expected, monkeypatch):
    monkeypatch.setattr("os.environ", visible)
    environment = visible | _assign_resources(1, 2, n_gpus)
    assert _describe_resources(environment, n_gpus).startswith(expected)
