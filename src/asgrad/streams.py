"""Reproducible random streams for user-defined kernels."""

from asgrad.kernels.random import (
    N_TOGETHER,
    Purpose,
    below,
    encoder_stream,
    generator,
    job_stream,
    mix,
    normal,
    set_normals,
    shuffle,
    stream_key,
    uniform,
)

__all__ = [
    "N_TOGETHER",
    "Purpose",
    "below",
    "encoder_stream",
    "generator",
    "job_stream",
    "mix",
    "normal",
    "set_normals",
    "shuffle",
    "stream_key",
    "uniform",
]
