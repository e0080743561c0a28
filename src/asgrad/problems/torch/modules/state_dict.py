"""Loading and saving of a module's state_dict."""

from __future__ import annotations

import os
import re
import zipfile
from collections.abc import Mapping
from pathlib import Path
from pickle import UnpicklingError
from typing import Any

import torch

from asgrad._base.files import default_permissions, replace_path, require_safetensors
from asgrad._base.system import check_memory
from asgrad.errors import AsgradError, check_path, describe_error, short_repr

_SAFETENSORS = ".safetensors"
_TORCH_SUFFIXES = ".pt", ".pth", ".bin", ".ckpt", ".tar"  # as in .pth.tar
COMPILED = "_orig_mod"
"""Attribute in which a `torch.compile` wrapper stores the original module."""
_WRAPPER = "module."  # DistributedDataParallel
_ADAPTER = re.compile(  # name parts that peft omits in files
    r"\.modules_to_save|\.default(?=\.|$)|(?<=lora_magnitude_vector\.default)\.weight"
)
_PROMPT = {"prompt_embeddings": "prompt_encoder.embedding.weight"}  # names that peft changes


def is_state(x0: object) -> bool:
    """Return True if `x0` is a state_dict or the path of a state_dict file."""
    if isinstance(x0, str | Path):
        return Path(x0).suffix not in ("", ".npy")  # .pt, .ckpt, .pth.tar, ...
    return isinstance(x0, Mapping)


def load_state(module: torch.nn.Module, source: Any) -> None:
    """Load parameters and buffers from a state_dict or its file into a module.

    Parameters
    ----------
    module : torch.nn.Module
        Module to modify.
    source : dict, str or Path
        A state_dict, or a file that holds one. If some parameters are frozen, it may contain only
        the trainable ones, also under the names that peft uses in files. A run folder's model,
        which is one flat vector of the trainable parameters, is accepted too.

    Raises
    ------
    AsgradError
        If the file cannot be read, or its tensors do not match the module.
    """
    state = source if isinstance(source, Mapping) else _read(Path(os.path.expanduser(source)))
    state = {str(name).replace(f"{COMPILED}.", ""): part for name, part in state.items()}
    if all(name.startswith(_WRAPPER) for name in state):
        state = {name.removeprefix(_WRAPPER): part for name, part in state.items()}
    expected = module.state_dict()
    trainable = {name for name, part in module.named_parameters() if part.requires_grad}
    by_file_name = {_ADAPTER.sub("", name): name for name in trainable}
    used = (name for name in state if ".original_module." not in name)  # skip original heads
    plain = {_PROMPT.get(name, _ADAPTER.sub("", name)): state[name] for name in used}
    if set(plain) == set(by_file_name):
        state = {by_file_name[name]: part for name, part in plain.items()}
    if set(state) == trainable != {name for name, _ in module.named_parameters()}:
        state = {**expected, **state}  # adapters without their base model
    state = _add_tied_names(expected, state)
    if list(state) == ["model"] and "model" not in expected and torch.is_tensor(state["model"]):
        trained = [part for part in module.parameters() if part.requires_grad]
        if state["model"].numel() == sum(part.numel() for part in trained):
            torch.nn.utils.vector_to_parameters(state["model"].to(trained[0]), trained)
            return
    mismatches = [f"{name} is missing" for name in expected if name not in state]
    mismatches += [f"{name} is not in the module" for name in state if name not in expected]
    mismatches += [
        f"{name} has shape {tuple(state[name].shape)} instead of {tuple(part.shape)}"
        for name, part in expected.items()
        if isinstance(part, torch.Tensor)
        and isinstance(state.get(name), torch.Tensor)
        and state[name].shape != part.shape
    ]
    if mismatches:
        more = f", and {len(mismatches) - 3} more" if len(mismatches) > 3 else ""
        raise AsgradError(
            "TorchProblem: x0: the state_dict must match the module: "
            f"{', '.join(mismatches[:3])}{more}; for a checkpoint, pass only the model's entry."
        )
    try:
        module.load_state_dict(state)
    except Exception as error:
        raise AsgradError(
            f"TorchProblem: x0: the state_dict cannot be loaded: {describe_error(error)}"
        ) from error


def _add_tied_names(expected: Mapping[str, Any], state: Mapping[str, Any]) -> dict[str, Any]:
    """Return `state` with the missing names of tied tensors filled in.

    Hugging Face's `save_pretrained` stores each tensor only once.
    """

    def storage_key(part: Any) -> Any:
        is_dense = isinstance(part, torch.Tensor) and part.layout == torch.strided
        return (part.data_ptr(), part.shape) if is_dense else id(part)

    stored = {storage_key(part): state[name] for name, part in expected.items() if name in state}
    tied = {
        name: stored[storage_key(part)]
        for name, part in expected.items()
        if storage_key(part) in stored
    }
    return {**tied, **state}


def write_state(module: torch.nn.Module, path: str | Path) -> None:
    """Atomically write a module's state_dict to a .safetensors file or with `torch.save`."""
    check_path("TorchProblem", "path", path)
    target = Path(os.path.expanduser(path))
    if target.suffix not in (_SAFETENSORS, *_TORCH_SUFFIXES):
        raise AsgradError(
            f"TorchProblem: path must end in {_SAFETENSORS} or .pt, got {short_repr(str(path))}."
        )
    # Clone, because safetensors rejects tensors that share memory, as tied weights do.
    state = {name: part.detach().cpu().clone() for name, part in module.state_dict().items()}
    temporary = target.with_name(f".{target.name}-{os.getpid()}")
    try:
        if target.suffix == _SAFETENSORS:
            require_safetensors()
            from safetensors.torch import save_file

            contiguous = {name: part.contiguous() for name, part in state.items()}
            with default_permissions(temporary):
                # Hugging Face's from_pretrained requires this metadata.
                save_file(contiguous, temporary, metadata={"format": "pt"})
        else:
            torch.save(state, temporary)
        replace_path(temporary, target)
    except AsgradError:
        raise
    except Exception as error:  # safetensors and torch have their own error types
        raise AsgradError(
            f"TorchProblem: cannot write {target}: {describe_error(error)}"
        ) from error
    finally:
        temporary.unlink(missing_ok=True)


def _read(path: Path) -> Mapping[str, Any]:
    """Read a state_dict from a file without executing any code in it."""
    if not path.is_file():
        raise AsgradError(f"TorchProblem: x0: no file {short_repr(str(path))}.")
    try:
        check_memory("TorchProblem: x0", f"loading {path}", _count_loaded_bytes(path))
        if path.suffix == _SAFETENSORS:
            require_safetensors()
            from safetensors.torch import load_file

            state: Any = load_file(path)
        else:
            state = torch.load(path, map_location="cpu", weights_only=True)
    except AsgradError:
        raise
    except UnpicklingError as error:  # torch's message suggests unsafe loading
        raise AsgradError(
            f"TorchProblem: x0: {path} is not a file of tensors only; save "
            "module.state_dict() instead of the module."
        ) from error
    except Exception as error:
        raise AsgradError(
            f"TorchProblem: x0: {path} is not a file of tensors: {describe_error(error)}"
        ) from error
    if not isinstance(state, Mapping):
        raise AsgradError(
            f"TorchProblem: x0: {path} must hold a state_dict, got {short_repr(state)}."
        )
    return state


def _count_loaded_bytes(path: Path) -> int:
    """Return the size of a weight file. A `torch.save` archive may be compressed."""
    if path.suffix == _SAFETENSORS or not zipfile.is_zipfile(path):
        return path.stat().st_size
    with zipfile.ZipFile(path) as archive:
        return sum(member.file_size for member in archive.infolist())
