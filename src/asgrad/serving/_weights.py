"""Loading the final model of a served run into a module, however that is wrapped."""

from __future__ import annotations

from pathlib import Path

import torch

from asgrad.errors import ArgumentTypeError, AsgradError, check_path, short_repr
from asgrad.serving._server.run_folder import read_model
from asgrad.serving._worker.module_names import ModuleNames


def load_weights(model: torch.nn.Module, run: str | Path) -> None:
    """Load the final weights of a served run into `model`.

    The model and its submodules may be plain, compiled, or wrapped in `DataParallel` or DDP. Frozen
    parameters that the run did not save keep their values.

    Parameters
    ----------
    model : torch.nn.Module
        A model with the run's architecture.
    run : str or path
        The run folder.

    Raises
    ------
    AsgradError
        If the folder has no final model, or `model` lacks a saved tensor.
    """
    if not isinstance(model, torch.nn.Module):
        raise ArgumentTypeError(
            f"load_weights: model must be a torch.nn.Module, got {short_repr(model)}."
        )
    check_path("load_weights", "run", run)
    arrays = read_model(Path(run).expanduser())
    names = ModuleNames(model)
    for naming in (names, *names.iter_legacy_names()):
        keys = {naming.get_name(key): key for key in names.module.state_dict()}
        if arrays.keys() <= keys.keys():
            state = {keys[name]: torch.from_numpy(array) for name, array in arrays.items()}
            names.module.load_state_dict(state, strict=False)
            return
    unknown = min(arrays.keys() - names.get_state_dict().keys())
    raise AsgradError(
        f"load_weights: the model has no tensor {short_repr(unknown)} of {run}; build it as the "
        "training script does."
    )
