"""The files in which the server saves a worker's model: their tensors and configurations."""

from __future__ import annotations

import copy
import json
import logging
from collections.abc import Mapping
from typing import NamedTuple

import torch

from asgrad.problems.served_model import EXTRA_PREFIX
from asgrad.serving import messages
from asgrad.serving._worker.module_names import ModuleNames
from asgrad.serving._worker.tensors import to_array

_LOG = logging.getLogger("asgrad")


class Exports(NamedTuple):
    """The fields of `messages.InitialModel` that describe files."""

    exports: dict[str, dict[str, str]]
    files: dict[str, str]
    constants: messages.Arrays
    unshared_keys: tuple[str, ...]


def describe_exports(model: ModuleNames, shared: Mapping[str, torch.Tensor]) -> Exports:
    """Describe the files for `model`, given the tensors that the server holds, by name.

    Hugging Face files are included only if `from_pretrained` restores the trained model from them.
    """
    names = {id(tensor): name for name, tensor in shared.items()}
    module = model.module
    state = model.get_state_dict()
    keys = {key: names[id(value)] for key, value in state.items() if id(value) in names}
    unshared = tuple(key for key in state if key not in keys)
    result = Exports(
        {"model.safetensors": keys}, {}, {}, unshared
    )  # tied weights have several keys
    if extra := {name: name for name in shared if name.startswith(EXTRA_PREFIX)}:
        result.exports[messages.EXTRA_FILE] = extra
    if hasattr(module, "active_peft_config"):
        _add_adapter(model, state, keys, result)
    # With frozen weights missing, from_pretrained would silently reinitialize them.
    elif not unshared and hasattr(module, "save_pretrained"):
        _add_configs(module, result)
    return result


def _add_configs(module: torch.nn.Module, result: Exports) -> None:
    """Add the configuration files of a Transformers model to `result`."""
    if hasattr(getattr(module, "config", None), "to_json_string"):
        config = copy.deepcopy(module.config)
        config.architectures = [type(module).__name__]
        result.files["config.json"] = config.to_json_string()
        if getattr(module, "generation_config", None) is not None:
            result.files["generation_config.json"] = module.generation_config.to_json_string()


def _add_adapter(
    model: ModuleNames,
    state: Mapping[str, torch.Tensor],
    keys: Mapping[str, str],
    result: Exports,
) -> None:
    """Add the files of a PEFT adapter to `result`; `keys` names the shared entries of `state`."""
    from peft import get_peft_model_state_dict

    module = model.module
    if len(module.active_adapters) > 1:
        _warn_of_missing_adapter("several adapters are active")
        return
    adapter = get_peft_model_state_dict(
        module, dict(state), module.active_adapter, save_embedding_layers=False
    )
    tensors = model.get_buffers() | model.get_parameters()
    names = {id(tensor): name for name, tensor in tensors.items()}
    exported, constants, shared = {}, {}, set(keys.values())
    for key, value in adapter.items():
        # PEFT returns some tensors, such as prompt embeddings, as copies.
        equal = (n for n, t in tensors.items() if n in shared and _is_equal(t, value))
        name = names.get(id(value)) or next(equal, None)
        if name is None:
            _warn_of_missing_adapter(f"its tensor {key!r} is computed from the parameters")
            return
        exported[key] = name
        if name not in shared:  # frozen, but not in the base model
            constants[key] = to_array(value)
    # PEFT loads further keys into the base model: trained embeddings, heads and statistics.
    covered = set(exported.values())
    exported |= {key: name for key, name in keys.items() if name not in covered}
    result.exports[messages.ADAPTER_FILE] = exported
    result.constants.update(constants)
    settings = module.active_peft_config.to_dict()
    result.files["adapter_config.json"] = json.dumps(settings, indent=2, default=sorted)


def _is_equal(tensor: torch.Tensor, value: torch.Tensor) -> bool:
    return tensor.shape == value.shape and torch.equal(tensor.detach().to(value), value)


def _warn_of_missing_adapter(reason: str) -> None:
    _LOG.warning(
        "join: the run folder will have model.safetensors but no PEFT adapter, because %s. Call "
        "model.save_pretrained after training.",
        reason,
    )
