"""A served run does not resume after its --with file has changed."""

from unittest.mock import patch

import pytest
import torch

import asgrad as ag
from asgrad._base import catalog, plugins

pytestmark = pytest.mark.slow

SOURCE = """
import asgrad as ag

class Scaled(ag.methods.Pure):
    def arrive(self, server, worker, read_step):
        super().arrive(server, worker, read_step, scale={})
"""


def test_resuming_requires_the_original_file(serve, tmp_path):
    def run(scale, **options):
        (tmp_path / "mine.py").write_text(SOURCE.format(scale))
        with patch.dict(catalog.PLUGIN_CLASSES, clear=True), patch.dict(plugins._LOADED):
            plugins.load_plugin(tmp_path / "mine.py")
            if scale != 0.5:
                return ag.serve(tmp_path / "run", **options)
            finish, model = serve("Scaled+local-steps:n=1", **options), torch.nn.Linear(1, 1)
            optimizer = torch.optim.SGD(model.parameters(), 0.1)
            with ag.join(model, optimizer) as worker:
                while not worker.done:
                    model(torch.ones(1, 1)).sum().backward()
                    optimizer.step()
            return finish()

    def read_files():
        return {path: path.read_bytes() for path in tmp_path.glob("run/**/*") if path.is_file()}

    run(0.5, steps=2)
    before = read_files()
    with pytest.raises(ag.AsgradError, match=r"mine\.py has changed since the run"):
        run(0.25, resume=True, steps=4)
    assert read_files() == before
    assert run(0.5, resume=True, steps=4).trace.n_steps == 4
