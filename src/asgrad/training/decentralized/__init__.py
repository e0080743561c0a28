"""Decentralized training: each worker keeps a local model and exchanges it with its neighbors."""

from asgrad.training.decentralized.node_pool import NodePool
from asgrad.training.decentralized.ray_pairs import RayPairs
from asgrad.training.decentralized.ray_rounds import RayRounds
from asgrad.training.decentralized.thread_pairs import ThreadPairs
from asgrad.training.decentralized.thread_rounds import ThreadRounds

__all__ = ["NodePool", "RayPairs", "RayRounds", "ThreadPairs", "ThreadRounds"]
