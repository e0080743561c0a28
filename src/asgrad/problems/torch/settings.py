"""The settings of PyTorch under which asgrad computes; needs the extra `torch`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext

import torch

_CPU = torch.device("cpu")


def reproducible_settings(device: torch.device) -> AbstractContextManager[None]:
    """Compute with one torch thread, with autograd and without autocast; give the settings back.

    Bits depend on all of them, and a caller may have set any in one thread and not in another.
    """
    as_wanted = torch.get_num_threads() == 1 and torch.is_grad_enabled()
    if as_wanted and not (torch.is_inference_mode_enabled() or _casts(device)):
        return nullcontext()
    return _changed_settings(device)


def _casts(device: torch.device) -> bool:
    """Say whether operations compute in another dtype."""
    # To name the device takes microseconds.
    is_any = device != _CPU or torch._C._is_any_autocast_enabled()
    return is_any and torch.is_autocast_enabled(device.type)


@contextmanager
def _changed_settings(device: torch.device) -> Iterator[None]:
    """Change all settings that are not as `reproducible_settings` says."""
    with ExitStack() as given_back:
        n_threads = torch.get_num_threads()
        if n_threads != 1:
            torch.set_num_threads(1)
            given_back.callback(torch.set_num_threads, n_threads)
        if torch.is_inference_mode_enabled():
            given_back.enter_context(torch.inference_mode(False))
        if not torch.is_grad_enabled():
            given_back.enter_context(torch.enable_grad())
        if _casts(device):
            given_back.enter_context(torch.autocast(device.type, enabled=False))
        yield
