"""Decentralized SGD methods, in which workers exchange models with their neighbors in a graph."""

from asgrad.methods.gossip.ad_psgd import ADPSGD
from asgrad.methods.gossip.base import Gossip
from asgrad.methods.gossip.choco import Choco
from asgrad.methods.gossip.d2 import D2
from asgrad.methods.gossip.d_psgd import DPSGD
from asgrad.methods.gossip.defacto import DeFacto
from asgrad.methods.gossip.detag import DeTAG, DeTAGStar
from asgrad.methods.gossip.dsgt import DSGT
from asgrad.methods.gossip.local_gossip import LocalGossip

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
