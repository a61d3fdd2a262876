"""The interface through which the benchmark deploys foglearn, Flower or FLARE, and runs a job on it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from pathlib import Path
from typing import ClassVar, Final

import numpy as np

from bench.links.shaper import namespace_prefix
from bench.peers.apps.training import accuracy
from bench.peers.apps.workload import SLOT_VARIABLE, THIN_SLOT, Arrays, Workload
from bench.peers.deployment import Deployment, Failed
from bench.peers.network import ON_NODES, SERVER_ADDRESS, handshake, ports_of_nodes

PORT: Final = 8000
"""The port to which the nodes connect. It can be fixed, because every deployment has its own network namespace."""
THIN_NAMESPACE: Final = "thin"


class System(ABC):
    """A federated learning system, driven by the same commands that its operator would use.

    `deployment` runs its processes, and `workload` describes the job. A slot is the number of a node and of its part of
    the training data. The server side is everything except the nodes.
    """

    title: ClassVar[str]
    package: ClassVar[str]
    """The Python package whose version the results show."""
    enrolment_ports: ClassVar[tuple[int, ...]] = ()
    """Further ports that nodes may use to get their credentials."""

    def __init__(self, deployment: Deployment, workload: Workload) -> None:
        self.deployment = deployment
        self.workload = workload
        self.folder = deployment.folder
        self.nodes = [f"node-{slot}" for slot in range(workload.nodes)]
        self._accuracy_by_round = {0: 0.0}

    def deploy(self) -> None:
        """Start all daemons, and wait until every node has joined."""
        self.configure()
        self.start_server()
        self.enrol()
        for slot, node in enumerate(self.nodes):
            self.deployment.start(
                node,
                node,
                *(namespace_prefix(THIN_NAMESPACE) if self.workload.unequal and slot == THIN_SLOT else ON_NODES),
                *self.node_command(slot),
                **{SLOT_VARIABLE: str(slot), "HOME": str(self.folder / node)},
            )
        self.deployment.wait("the nodes to join", self.have_nodes_joined)

    def encryption(self) -> str:
        """Return the TLS version and cipher of the port that the nodes use.

        Raise Failed if it has no TLS, or if a node uses another port.
        """
        if others := ports_of_nodes() - {PORT, *self.enrolment_ports}:
            raise Failed(f"nodes are connected to ports that are not checked for TLS: {sorted(others)}")
        try:
            return handshake((SERVER_ADDRESS, PORT), self.ca_file())
        except OSError as error:
            raise Failed(f"no TLS on port {PORT}: {error}") from None

    def enrol(self) -> None:  # noqa: B027
        """Give the nodes their credentials, if that takes a running server side."""

    @abstractmethod
    def ca_file(self) -> Path:
        """Return the path of the certificate of the CA that the nodes trust."""

    @abstractmethod
    def configure(self) -> None:
        """Write the daemons' configuration and the job."""

    @abstractmethod
    def start_server(self) -> None:
        """Start the server side, with its earlier state if there is any, and wait until it accepts connections."""

    @abstractmethod
    def node_command(self, slot: int) -> list[str | Path]:
        """Return the command that runs a node's daemon."""

    @abstractmethod
    def have_nodes_joined(self) -> bool:
        """Return whether all nodes can take a job."""

    @abstractmethod
    def submit(self) -> None:
        """Submit the job from a new process."""

    @abstractmethod
    def job_state(self) -> str:
        """Return the state of the job, as the system itself names it."""

    def closed_rounds(self) -> int:
        """Return the number of rounds that the server has aggregated so far."""
        return self.workload.closed_rounds()

    def best_accuracy(self) -> float:
        """Return the best test accuracy of the rounds so far. Call it at least once a round."""
        if (closed := self.closed_rounds()) not in self._accuracy_by_round:
            with np.load(self.workload.test_file) as test:
                self._accuracy_by_round[closed] = accuracy(self.workload, self.model(), test["x_test"], test["y_test"])
        return max(self._accuracy_by_round.values())

    def model(self) -> Arrays:
        """Return the weights after the last round."""
        return self.workload.model()
