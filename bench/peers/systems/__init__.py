"""The federated learning systems that the benchmark compares, in the order of the table's columns."""

from typing import Final

from bench.peers.systems.base import System
from bench.peers.systems.flare import Flare
from bench.peers.systems.flower import Flower
from bench.peers.systems.foglearn import Foglearn

OURS: Final = "foglearn"
SYSTEMS: Final[dict[str, type[System]]] = {OURS: Foglearn, "flower": Flower, "flare": Flare}
