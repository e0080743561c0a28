"""Loading the final model of a served run into a module, however that is wrapped."""

from __future__ import annotations

from pathlib import Path

import torch

from asgrad.errors import ArgumentTypeError, AsgradError, check_path, short_repr
from asgrad.serving.server.run_folder import read_model
from asgrad.serving.worker.module_names import ModuleNames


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

    Notes
    -----
    The following rules matter only if you read the run's files in another way.

    The tensor names in the files omit all prefixes of `torch.compile`, `DataParallel` and DDP. The
    names in `ServedRun.state_dict` and `evaluate` omit only those of an outermost `torch.compile`
    and DDP. If model.safetensors omits frozen parameters, it has both sets of names, and
    `load_state_dict` needs `strict=False`. Parameters outside the model are in
    extra_parameters.safetensors, in the optimizer's order.

    The config.json of a Hugging Face model has the dtype of its parameters at `join`, or the widest
    if they differ. A PEFT adapter includes everything else that was trained, such as embeddings. In
    these cases, the first worker warns, and you should call `model.save_pretrained` after the
    block:

    - The architecture is saved with other keys than those of `state_dict`, which model.safetensors
      uses. Examples are GPT-NeoX, ViT and Mixtral. Only Transformers 5 reads both kinds of keys.
    - Frozen weights are missing from the folder.
    - The model is a wrapper such as a `SentenceTransformer`, so the folder has no config.json.
    - PEFT computes the adapter from the parameters (P-tuning, projected prefixes), or several
      adapters are active, so the folder has no adapter.
    """
    if not isinstance(model, torch.nn.Module):
        raise ArgumentTypeError(
            f"load_weights: model must be a torch.nn.Module, got {short_repr(model)}."
        )
    check_path("load_weights", "run", run)
    arrays = read_model(Path(run).expanduser())
    names = ModuleNames(model)
    for keys in names.iter_namings():
        if arrays.keys() <= keys.keys():
            state = {keys[name]: torch.from_numpy(array) for name, array in arrays.items()}
            names.module.load_state_dict(state, strict=False)
            return
    unknown = min(arrays.keys() - names.get_state_dict().keys())
    raise AsgradError(
        f"load_weights: the model has no tensor {short_repr(unknown)} of {run}; build it as the "
        "training script does."
    )
