"""A fleet (a coordinator and its nodes) of local processes, secured as in production, for tests and benchmarks.

It uses the files that the command `fogctl broker init` writes: a Mosquitto broker with TLS and an access list, and a
certificate for each member: the coordinator, the nodes and the operator. Jobs' messages are encrypted end to end.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import yaml
from msgspec.structs import replace

from fog_common.bus.base import BrokerConfig
from fog_common.identity.interfaces import HolderKind
from fog_common.ids import COORDINATOR
from fog_common.system.ports import HOST, free_port
from foglearn.fleet import broker_folder
from foglearn.fleet.broker import Broker
from foglearn.fleet.broker_folder import Member
from foglearn.fleet.identities import Identities
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.settings import Settings, load_settings


class TlsFleet(LocalFleet):
    """A secured LocalFleet, with the same options except for `sites` (groups of nodes with their own broker).

    The generated files are in `broker_dir`. The operator is the member that uses the command line.
    """

    def __init__(self, folder: Path, agents: int, **options: Any) -> None:
        super().__init__(folder, agents, **options | {"broker": "mosquitto"})
        self.broker_dir = folder / "lan"
        self.identities: Identities = Identities(self.broker_dir, self.fleet)
        self.password_port = 0

    @property
    def broker_config(self) -> BrokerConfig:
        """The settings with which the operator connects to the broker."""
        return self._settings.broker

    def access(self, name: str, kind: HolderKind = "node") -> BrokerConfig:
        """Issue a certificate for `name`, and return broker settings that use it."""
        files = self.identities.issue(name, kind)
        return replace(self.broker_config, tls_cert=files.certificate, tls_key=files.key)

    def password_access(self, user: str, password: str) -> BrokerConfig:
        """Return broker settings for the second port, on which clients log in with a password, not a certificate."""
        return replace(
            self.broker_config, port=self.password_port, tls_cert="", tls_key="", username=user, password=password
        )

    @property
    def _settings(self) -> Settings:
        return load_settings(str(self.broker_dir / Member("operator", "operator").file))

    def _start_broker(self, kind: str, port: int = 0) -> Broker:
        """Start Mosquitto. The first start, without a `port`, also picks the ports and generates the files."""
        if not port:
            port = free_port()
            self.password_port = free_port()
            # A tier is the kind of node, such as edge or cloud.
            nodes = [Member(node, "node", tier, site) for node, (tier, site) in self.tiers_and_sites().items()]
            members = [Member(COORDINATOR, "coordinator"), Member("operator", "operator", role="admin"), *nodes]
            broker_folder.write_fleet_folder(
                self.broker_dir, f"{HOST}:{port}", self.fleet, members, password_port=self.password_port
            )
        # `_broker_lines` is the extra Mosquitto configuration that the caller gave to LocalFleet.
        lines = (self.broker_dir / "mosquitto.conf").read_text() + self._broker_lines
        # `listener=False`, because the generated configuration already has a listener on the port.
        return Broker.start("mosquitto", port, lines, self.folder / "broker.log", listener=False, tls=True)

    def _write_config(self, name: str, config: dict[str, Any]) -> Path:
        """Write the configuration of a node or the coordinator, whose certificate also serves as its broker login."""
        identity = config["identity"]
        if identity is not None:
            config["broker"] = {
                "tls_ca": identity.ca,
                "tls_cert": identity.certificate,
                "tls_key": identity.key,
            } | config["broker"]
        if name == COORDINATOR:
            config = yaml.safe_load((self.broker_dir / broker_folder.COORDINATOR_FILE).read_text()) | config
        return super()._write_config(name, config)
