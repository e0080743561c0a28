"""Workers without a server: each has a model of its own, and tells its neighbours."""

from asgrad.training.decentralized.base import Team
from asgrad.training.decentralized.ray_pairs import Meetings
from asgrad.training.decentralized.ray_rounds import Cluster
from asgrad.training.decentralized.thread_pairs import Pairs
from asgrad.training.decentralized.thread_rounds import Rounds

__all__ = ["Cluster", "Meetings", "Pairs", "Rounds", "Team"]
