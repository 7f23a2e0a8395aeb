"""Federated optimization algorithms, one in each module. `Algorithm` explains how to add another."""

from paceline.federated.algorithms.base import REGISTRY, Algorithm, Average, LocalRound, parse, register
from paceline.federated.algorithms.fedadam import FedAdam
from paceline.federated.algorithms.fedavg import FedAvg
from paceline.federated.algorithms.fedavgm import FedAvgM
from paceline.federated.algorithms.fedbuff import FedBuff
from paceline.federated.algorithms.fednova import FedNova
from paceline.federated.algorithms.fedprox import FedProx
from paceline.federated.algorithms.fedyogi import FedYogi
from paceline.federated.algorithms.scaffold import Scaffold

__all__ = [
    "REGISTRY",
    "Algorithm",
    "Average",
    "FedAdam",
    "FedAvg",
    "FedAvgM",
    "FedBuff",
    "FedNova",
    "FedProx",
    "FedYogi",
    "LocalRound",
    "Scaffold",
    "parse",
    "register",
]
