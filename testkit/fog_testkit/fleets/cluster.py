"""Runs a highly available fleet on one machine, for the cluster benchmark and tests.

It follows docs/how-to/cluster.md, and uses the configuration and certificates that `fogctl broker init` writes. The
agents and both coordinators are real processes. One coordinator is the leader, and the other stands by to take over.
The "engines" are the third-party servers: the database, the brokers and the object store.
"""

from __future__ import annotations

import contextlib
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, Self

import yaml

import foglearn
from fog_common.ids import CLOUD_SITE, COORDINATOR
from fog_common.system.ports import free_port
from fog_common.wire.api.fleet import Pong
from fog_common.wire.api.requests import Ping
from fog_coordinator.shell.config import StoreConfig
from fog_testkit.fleets import engines
from fog_testkit.fleets.engines import wait_until
from fog_testkit.fleets.tls import TlsFleet
from foglearn.fleet import broker_folder
from foglearn.fleet.broker_folder import Member
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet
from foglearn.keys import write_new_key

COORDINATORS: Final = ("first", "second")


class StandbyFleet(TlsFleet):
    """A fleet with two coordinators and one mosquitto broker.

    The coordinators share their journal (their durable state) through PostgreSQL, and their files through a folder.
    """

    def __init__(self, folder: Path, agents: int, **options: Any) -> None:
        super().__init__(folder, agents, log_level="INFO", **options)
        self.ports = {name: free_port() for name in COORDINATORS}
        self.database, self.journal = engines.postgresql(folder / "postgresql")
        self.store_config = StoreConfig(str(folder / "shared"))
        (folder / "shared").mkdir(exist_ok=True)
        self.engines = [self.database]
        self.broker_hosts: dict[str, list[str]] = {}
        """By coordinator, the addresses at which it reaches the broker, if they are not the broker's own."""
        self.operator_file = self.broker_dir / Member("operator", "operator").file

    def start_coordinator(self) -> None:
        self.restore()

    def restore(self) -> None:
        """Start whatever is not running, and wait until the leader answers."""
        self.start_missing()
        wait_until(self.ping, "an answer")

    def start_missing(self) -> None:
        """Start whatever is not running, and wait until one coordinator leads and the other stands by."""
        for engine in self.engines:
            engine.start()
        self.database.wait()
        for name in COORDINATORS:
            if name not in self.processes:
                config_file = str(self.coordinator_file(name))
                self.spawn(name, [sys.executable, "-m", "fog_coordinator.shell.app", "run", "--config", config_file])
        for engine in self.engines:
            engine.wait()
        wait_until(
            lambda: sorted(self.state(name).split()[0] for name in COORDINATORS) == ["ready", "standing"],
            "a leader and a standby",
        )

    def coordinator_file(self, name: str) -> Path:
        """Write the configuration of a coordinator, and return its path."""
        config = yaml.safe_load((self.broker_dir / broker_folder.COORDINATOR_FILE).read_text())
        config |= self._coordinator_options
        if name in self.broker_hosts:
            config["broker"] = config["broker"] | {"hosts": self.broker_hosts[name]}
        config |= {
            "journal": self.journal,
            "store": self.store_config,
            "state_dir": str(self.folder / name),
            "metrics": {"port": self.ports[name]},
        }
        return LocalFleet._write_config(self, f"{self.broker_dir.name}/{name}", config)

    def state(self, name: str) -> str:
        """Return the text of a coordinator's /readyz endpoint, which begins with "ready" or "standing by" once it is
        up.
        """
        return self.page(name, "readyz")

    def page(self, name: str, path: str) -> str:
        """Return the text of one of a coordinator's HTTP pages, whatever its status."""
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.ports[name]}/{path}", timeout=15) as answer:
                return str(answer.read().decode())
        except urllib.error.HTTPError as error:
            return error.read().decode()

    @property
    def leader(self) -> str:
        return next(
            name for name in COORDINATORS if name in self.processes and not self.state(name).startswith("standing by")
        )

    def connect(self) -> foglearn.Fleet:
        return foglearn.connect(config=self.operator_file, timeout=30.0)

    def ping(self, timeout_s: float = 1.0) -> Pong:
        with self.client(timeout_s) as client:
            return client.ask(Ping())


class ClusterFleet(StandbyFleet):
    """A StandbyFleet with three RabbitMQ nodes in place of mosquitto, and an S3 store in place of the folder.

    `nodes` holds the RabbitMQ nodes, not the fleet's agents.
    """

    def __init__(self, folder: Path, agents: int, members: Sequence[Member] = (), **options: Any) -> None:
        """`members` are further users of the broker, who get credentials but no process."""
        super().__init__(folder, agents, **options)
        self.hosts = engines.loopback_hosts(3)
        nodes = [Member(node, "node", *tier_and_site) for node, tier_and_site in self.tiers_and_sites().items()]
        all_members = [
            Member(COORDINATOR, "coordinator"),
            Member("operator", "operator", role="admin"),
            *nodes,
            *members,
        ]
        summary = broker_folder.write_fleet_folder(
            self.broker_dir, self.hosts[0], self.fleet, all_members, hosts=self.hosts
        )
        self.password_port = summary["ports"]["passwords"]
        self.port_mapper, *self.nodes = engines.rabbitmq_cluster(self.broker_dir, self.hosts, folder)
        self.store, self.store_config = engines.seaweedfs(folder / "seaweedfs", self.identities)
        self.engines = [self.port_mapper, *self.nodes, self.database, self.store]

    def __enter__(self) -> Self:
        """Start the coordinators and the agents. The engines must already be running."""
        if not self.signing_key.exists():
            write_new_key(self.signing_key)
        try:
            self.restore()
            if self._start_agents:
                if self._backend == "torch":
                    self.start_spawner()
                for node in (CLOUD_NODE, *self.agents):
                    self.start_agent(node)
                with self.client() as client:
                    self.wait_for_nodes(client, len(self.agents) + 1)
        except BaseException:
            self.close()
            raise
        return self

    def _broker_section(self, site: str = CLOUD_SITE) -> dict[str, Any]:
        return {"hosts": self.hosts, "port": self.broker_config.port}


@contextlib.contextmanager
def cluster_fleet(agents: int, members: Sequence[Member] = (), **options: Any) -> Iterator[ClusterFleet]:
    """Yield a running ClusterFleet in a temporary folder."""
    with engines.scratch_folder() as folder:
        fleet = ClusterFleet(folder, agents, members, **options)
        with engines.running(*fleet.engines), fleet:
            yield fleet
