"""Models of PyTorch in and out: a state_dict, or its file; needs the extra `torch`."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path
from pickle import UnpicklingError
from typing import Any

import torch

from asgrad._utils.files import require_safetensors
from asgrad.errors import AsgradError, check_path, describe_error, short_repr

_SAFE, _TORCHS = ".safetensors", (".pt", ".pth", ".bin", ".ckpt", ".tar")  # as in .pth.tar
COMPILED = "_orig_mod"
"""Where a module that `torch.compile` made has the one of which it was made."""
_WRAPPER = "module."  # DistributedDataParallel
_ADAPTER = re.compile(  # what peft's files leave out
    r"\.modules_to_save|\.default(?=\.|$)|(?<=lora_magnitude_vector\.default)\.weight"
)
_PROMPT = {"prompt_embeddings": "prompt_encoder.embedding.weight"}  # and what they call otherwise


def is_state(given: Any) -> bool:
    """Say whether somebody gives a state_dict, or the name of a file of one."""
    if isinstance(given, str | Path):
        return Path(given).suffix not in ("", ".npy")  # .pt, .ckpt, .pth.tar, ...
    return isinstance(given, Mapping)


def load_state(module: torch.nn.Module, given: Any) -> None:
    """Give a module the parameters and buffers of a state_dict, or of the file that holds one.

    The model of a run's folder is one vector, of the parameters that are trained. Where others are
    frozen, a state_dict may have the trained ones alone, under the names that peft gives them in
    files, too.

    Raises
    ------
    AsgradError
        If the file cannot be read, or its tensors are not those of the module.
    """
    state = given if isinstance(given, Mapping) else _read(Path(os.path.expanduser(given)))
    state = {str(name).replace(f"{COMPILED}.", ""): part for name, part in state.items()}
    if all(name.startswith(_WRAPPER) for name in state):
        state = {name.removeprefix(_WRAPPER): part for name, part in state.items()}
    own = module.state_dict()
    learnt = {name for name, part in module.named_parameters() if part.requires_grad}
    in_files = {_ADAPTER.sub("", name): name for name in learnt}
    used = (name for name in state if ".original_module." not in name)  # what a head was before
    plain = {_PROMPT.get(name, _ADAPTER.sub("", name)): state[name] for name in used}
    if set(plain) == set(in_files):
        state = {in_files[name]: part for name, part in plain.items()}
    if set(state) == learnt != {name for name, _ in module.named_parameters()}:
        state = {**own, **state}  # adapters, without what they adapt
    state = _with_tied(own, state)
    if list(state) == ["model"] and "model" not in own:
        trained = [part for part in module.parameters() if part.requires_grad]
        if state["model"].numel() == sum(part.numel() for part in trained):
            torch.nn.utils.vector_to_parameters(state["model"].to(trained[0]), trained)
            return
    wrong = [f"{name} is missing" for name in own if name not in state]
    wrong += [f"{name} is none of the module's" for name in state if name not in own]
    wrong += [
        f"{name} has shape {tuple(state[name].shape)}, the module's {tuple(part.shape)}"
        for name, part in own.items()
        if isinstance(part, torch.Tensor)
        and isinstance(state.get(name), torch.Tensor)
        and state[name].shape != part.shape
    ]
    if wrong:
        more = f", and {len(wrong) - 3} more" if len(wrong) > 3 else ""
        raise AsgradError(
            "TorchProblem: x0: a state_dict must fit the module: "
            f"{', '.join(wrong[:3])}{more}; of a checkpoint give the part that is the model's."
        )
    try:
        module.load_state_dict(state)
    except Exception as error:
        raise AsgradError(
            f"TorchProblem: x0: the state_dict cannot be loaded: {describe_error(error)}"
        ) from error


def _with_tied(own: Mapping[str, Any], state: Mapping[str, Any]) -> dict[str, Any]:
    """Return a state with all names of tensors that have several, as tied weights do.

    Hugging Face's files have each tensor once.
    """

    def place(part: Any) -> Any:
        lies = isinstance(part, torch.Tensor) and part.layout == torch.strided
        return (part.data_ptr(), part.shape) if lies else id(part)

    stored = {place(part): state[name] for name, part in own.items() if name in state}
    tied = {name: stored[place(part)] for name, part in own.items() if place(part) in stored}
    return {**tied, **state}


def write_state(module: torch.nn.Module, path: str | Path) -> None:
    """Write a module's state_dict: .safetensors, or .pt as torch.save does."""
    check_path("TorchProblem", "path", path)
    target = Path(os.path.expanduser(path))
    if target.suffix not in (_SAFE, *_TORCHS):
        raise AsgradError(
            f"TorchProblem: a model's file must end in {_SAFE} or .pt, got {short_repr(str(path))}."
        )
    # Copies, since safetensors takes no tensors that share their memory, as tied weights do.
    state = {name: part.detach().cpu().clone() for name, part in module.state_dict().items()}
    unfinished = target.with_name(f".{target.name}-{os.getpid()}")
    try:
        if target.suffix == _SAFE:
            require_safetensors()
            from safetensors.torch import save_file

            whole = {name: part.contiguous() for name, part in state.items()}
            save_file(whole, unfinished, metadata={"format": "pt"})  # from_pretrained asks for it
        else:
            torch.save(state, unfinished)
        os.replace(unfinished, target)
    except AsgradError:
        raise
    except Exception as error:  # safetensors and torch raise kinds of their own
        raise AsgradError(f"TorchProblem: cannot write {target}: {describe_error(error)}") from error
    finally:
        unfinished.unlink(missing_ok=True)


def _read(path: Path) -> Mapping[str, Any]:
    """Return what stands in a file; no code that stands there is run."""
    if not path.is_file():
        raise AsgradError(f"TorchProblem: x0: no file {short_repr(str(path))}.")
    try:
        if path.suffix == _SAFE:
            require_safetensors()
            from safetensors.torch import load_file

            found: Any = load_file(path)
        else:
            found = torch.load(path, map_location="cpu", weights_only=True)
    except AsgradError:
        raise
    except UnpicklingError as error:  # torch's own text proposes to run what stands there
        raise AsgradError(
            f"TorchProblem: x0: {path} is no file of tensors alone; of a module save its "
            "state_dict()."
        ) from error
    except Exception as error:
        raise AsgradError(
            f"TorchProblem: x0: {path} is no file of tensors: {describe_error(error)}"
        ) from error
    if not isinstance(found, Mapping):
        raise AsgradError(f"TorchProblem: x0: {path} must hold a state_dict, got {short_repr(found)}.")
    return found
