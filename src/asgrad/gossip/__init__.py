"""Decentralized SGD methods, in which workers exchange models with their neighbors in a graph."""

from asgrad.gossip.ad_psgd import ADPSGD
from asgrad.gossip.base import Gossip
from asgrad.gossip.choco import Choco
from asgrad.gossip.d2 import D2
from asgrad.gossip.d_psgd import DPSGD
from asgrad.gossip.defacto import DeFacto
from asgrad.gossip.detag import DeTAG, DeTAGStar
from asgrad.gossip.dsgt import DSGT
from asgrad.gossip.local_gossip import LocalGossip

__all__ = [
    "ADPSGD",
    "Choco",
    "D2",
    "DPSGD",
    "DSGT",
    "DeFacto",
    "DeTAG",
    "DeTAGStar",
    "Gossip",
    "LocalGossip",
]
