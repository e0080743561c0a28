"""Transforms of messages: clipping, momentum, compression in both directions, and faults."""

from asgrad.encoders.base import Encoder
from asgrad.encoders.clip import Clip
from asgrad.encoders.crash_faults import Faults
from asgrad.encoders.download_compression import Download
from asgrad.encoders.low_precision import BFloat16, Int2, Int2Z, Int8
from asgrad.encoders.message_drops import Drops
from asgrad.encoders.natural import Natural
from asgrad.encoders.power_sgd import PowerSGD
from asgrad.encoders.private_momentum import PrivateMomentum
from asgrad.encoders.qsgd import QSGD
from asgrad.encoders.quantize import Quantize
from asgrad.encoders.rand_k import RandK
from asgrad.encoders.sign import Sign
from asgrad.encoders.top_k import TopK

__all__ = [
    "BFloat16",
    "Clip",
    "Download",
    "Drops",
    "Encoder",
    "Faults",
    "Int2",
    "Int2Z",
    "Int8",
    "Natural",
    "PowerSGD",
    "PrivateMomentum",
    "QSGD",
    "Quantize",
    "RandK",
    "Sign",
    "TopK",
]
