"""Operations on a worker's tensors that must work on any device and in any dtype."""

from __future__ import annotations

import ctypes
from collections.abc import Iterable, Iterator, Sequence

import numpy as np
import torch

CHUNK = 1 << 22
"""Values per transfer, which bounds the size of temporaries."""
_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def sum_bits(tensors: Iterable[torch.Tensor]) -> list[int]:
    """Return a checksum of each tensor, computed on its device without copying it.

    `Tensor._version` would be cheaper, but misses CUDA graphs and writes through `Tensor.data`.
    """
    sums = []
    for tensor in tensors:
        values = tensor.detach()
        values = torch.view_as_real(values) if values.is_complex() else values
        dtype = _INTEGERS[values.element_size()]
        sums.append(values.view(dtype).sum(dtype=dtype).long())  # a wider sum would copy it
    return torch.stack([total.to(sums[0].device) for total in sums]).cpu().tolist() if sums else []


def to_array(tensor: torch.Tensor) -> np.ndarray:
    """Return a copy of `tensor` as a NumPy array, with half precision as float32."""
    values = tensor.detach().to("cpu", copy=True)  # `numpy` forbids resizing its tensor
    is_narrow = values.is_floating_point() and values.element_size() < 4
    return (values.float() if is_narrow else values).numpy()


def is_equal(tensor: torch.Tensor, values: np.ndarray | torch.Tensor) -> bool:
    """Return True if `tensor` holds `values`, which are on the CPU, rounded to its dtype."""
    return torch.equal(tensor.detach().cpu(), torch.as_tensor(values).to(tensor.dtype))


def copy_all(targets: Iterable[torch.Tensor], sources: Iterable[torch.Tensor]) -> None:
    """Copy tensors between devices and dtypes.

    On MPS, one copy that both leaves the device and converts is wrong for a view with an offset
    (PyTorch issue 194344), so conversions are made on the CPU.
    """
    for target, source in zip(targets, sources, strict=True):
        must_move = target.is_cpu and target.dtype != source.dtype
        target.detach().copy_(source.detach().cpu() if must_move else source.detach())


def synchronize(tensors: Iterable[torch.Tensor]) -> None:
    """Wait for the queued work of the devices that hold `tensors`."""
    for device in {tensor.device for tensor in tensors}:
        if wait := getattr(getattr(torch, device.type, None), "synchronize", None):
            wait(*([] if device.type == "mps" else [device]))


def is_capturing() -> bool:
    """Return True while a CUDA graph is being recorded, which forbids waiting for the device."""
    return torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()


def iter_chunks(tensors: Iterable[torch.Tensor]) -> Iterator[torch.Tensor]:
    """Yield the tensors, with large ones split along their first dimension."""
    for tensor in tensors:
        if tensor.numel() <= CHUNK:
            yield tensor
        else:
            yield from tensor.detach().split(max(1, CHUNK * len(tensor) // tensor.numel()))


def view_as_arrays(tensors: Sequence[torch.Tensor], dtype: np.dtype) -> list[np.ndarray]:
    """Return flat views of `tensors`, or none unless all are contiguous CPU tensors of `dtype`.

    The views do not keep the tensors alive. `Tensor.numpy` would forbid resizing them from then on.
    """
    for tensor in tensors:
        is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.is_cpu
        if not (is_plain and tensor.is_contiguous() and tensor.element_size() == dtype.itemsize):
            return []
    buffers = [(ctypes.c_char * t.nbytes).from_address(t.data_ptr()) for t in tensors if t.nbytes]
    arrays = [np.frombuffer(buffer, dtype) for buffer in buffers]
    return arrays if all(array.flags.carray for array in arrays) else []


def count_threads(tensors: Iterable[torch.Tensor]) -> int:
    """Return the threads for encoding `tensors`: as many as train them on the CPU, or 0 for all."""
    return torch.get_num_threads() if any(tensor.is_cpu for tensor in tensors) else 0


def view_as_chunks(flat: np.ndarray, tensors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """Return views of consecutive parts of `flat`, shaped like the chunks of `tensors`."""
    chunks = list(iter_chunks(tensors))
    parts = torch.from_numpy(flat).split([chunk.numel() for chunk in chunks])
    return [part.view(chunk.shape) for part, chunk in zip(parts, chunks, strict=True)]
