"""The configuration of `asgrad sweep`."""

from asgrad.experiments.sweeps.config import SweepConfig


def test_varied_clients_keep_the_fixed_options():
    vary = {"clients": ["concurrency=2", "steps=5"]}
    config = SweepConfig.read(None, {"clients": "steps=3,stepsize=0.1", "gradients": 9}, vary)
    assert config.has_limit
    assert [point.clients for point, _ in config.point_configs().values()] == [
        "concurrency=2,steps=3,stepsize=0.1",
        "steps=5,stepsize=0.1",
    ]
