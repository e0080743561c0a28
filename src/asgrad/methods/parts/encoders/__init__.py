"""Transforms of messages: clipping, momentum, compression in both directions, and faults."""

from asgrad.methods.parts.encoders.base import Encoder
from asgrad.methods.parts.encoders.clip import Clip
from asgrad.methods.parts.encoders.crash_faults import Faults
from asgrad.methods.parts.encoders.download_compression import Download
from asgrad.methods.parts.encoders.low_precision import BFloat16, Int2, Int2Z, Int8
from asgrad.methods.parts.encoders.message_drops import Drops
from asgrad.methods.parts.encoders.natural import Natural
from asgrad.methods.parts.encoders.power_sgd import PowerSGD
from asgrad.methods.parts.encoders.private_momentum import PrivateMomentum
from asgrad.methods.parts.encoders.qsgd import QSGD
from asgrad.methods.parts.encoders.quantize import Quantize
from asgrad.methods.parts.encoders.rand_k import RandK
from asgrad.methods.parts.encoders.sign import Sign
from asgrad.methods.parts.encoders.top_k import TopK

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
