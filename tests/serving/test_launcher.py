"""The resources that `launch` gives to each copy of a script."""

import pytest

from asgrad.serving._server.launcher import _assign_resources, _describe_resources


def test_copies_take_the_visible_gpus_in_turn(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,5")
    assert [_assign_resources(rank, 3, 2)["CUDA_VISIBLE_DEVICES"] for rank in range(3)] == [*"252"]


@pytest.mark.parametrize(
    ("visible", "n_gpus", "expected"),
    [
        ({"CUDA_VISIBLE_DEVICES": "2,5"}, 2, "on GPU 5"),
        ({"CUDA_VISIBLE_DEVICES": "7"}, 1, "on GPU 7"),
        ({}, 4, "on GPU 1"),
        ({}, 1, "on GPU 0"),
        ({}, 0, "without a GPU"),
    ],
)
def test_the_gpu_of_the_second_copy_is_named(visible, n_gpus, expected, monkeypatch):
    monkeypatch.setattr("os.environ", visible)
    environment = visible | _assign_resources(1, 2, n_gpus)
    assert _describe_resources(environment, n_gpus).startswith(expected)
