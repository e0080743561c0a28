"""The resources that `launch` gives to each copy of a script."""

from asgrad.serving.launcher import _assign_resources


def test_copies_take_the_visible_gpus_in_turn(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,5")
    assert [_assign_resources(rank, 3, 2)["CUDA_VISIBLE_DEVICES"] for rank in range(3)] == [*"252"]
