"""A local fleet of real processes for attack tests, whose broker has passwords and an access list.

The configuration is what `fogctl broker init` writes for users. The fleet also knows every node's password, so that a
test can connect as an attacker with valid credentials.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import psutil
import yaml

from fog_common.system.child_process import child_environment
from fog_common.system.ports import free_port
from fog_testkit.raw_client import RawMqttClient
from foglearn.client import Client
from foglearn.fleet import mosquitto
from foglearn.fleet.broker import Broker
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet
from foglearn.settings import Settings, load_settings

MEMBER: Final = "na"
"""A node that takes part in the jobs, and whose credentials the attacker has stolen."""
HONEST_NODES: Final = ("nb", "nc")
OUTSIDER: Final = "nd"
"""A node with valid credentials that has no part in any job. No agent runs for it."""
WATCHER_USER: Final = "watcher"
"""A user that exists only in tests. It may read every topic, to record messages and to detect leaks."""
SPARE_CLOUD_NODE: Final = "cloud-2"
"""A second cloud node, which can take over the job's server."""
_TREE: Final = {"parents": {MEMBER: HONEST_NODES[0]}}
"""An honest node leads a cluster of itself and MEMBER. The third node reports directly to the server."""
JOBS: Final[dict[str, dict[str, Any]]] = {
    "fedavg": {"method": {"name": "fedavg"}},
    "fog-vertical": {"method": {"name": "fog", "mode": "vertical"}, "topology": _TREE},
    "fog-d2d": {
        "method": {"name": "fog", "mode": "d2d", "consensus": {"shrink": 1e-9, "stall_s": 5.0}},
        "topology": _TREE,
    },
}
"""The sections of the honest jobs' files, by name.

The method `fog` averages in a tree of clusters. In the mode `vertical`, nodes send their updates to the cluster's
leader. In `d2d` (device to device), they reach a consensus among themselves. `shrink`, the disagreement that may
remain, is tiny because the checks expect exact means, even from a consensus that has lost a link.
"""


class GuardedFleet(LocalFleet):
    """A fleet with the agents na, nb and nc and one or two cloud agents, configured by `fogctl broker init`.

    The default backend, `standin`, computes on integers instead of tensors, so that weights can be checked exactly.
    """

    def __init__(self, folder: Path, *, backend: str = "standin", spare: bool = False, **options: Any) -> None:
        """With `spare`, SPARE_CLOUD_NODE is started as well."""
        super().__init__(folder, 0, broker="mosquitto", backend=backend, log_level="INFO", **options)
        self.agents = [MEMBER, *HONEST_NODES, *([SPARE_CLOUD_NODE] if spare else [])]
        # This is outside `folder`, which mosquitto's system user may not be allowed to read.
        self._config_folder = tempfile.TemporaryDirectory(prefix="foglearn-lan-")
        os.chmod(self._config_folder.name, 0o755)
        self.lan = Path(self._config_folder.name) / "lan"
        """The folder into which `fogctl broker init` writes."""
        self.passwords: dict[str, str] = {}
        """The password of every user as whom a test can connect."""

    def close(self) -> None:
        super().close()
        self._config_folder.cleanup()

    # -- how it is started ---------------------------------------------------------------------

    def _start_broker(self, kind: str, port: int = 0) -> Broker:
        """Start mosquitto with exactly the configuration that `fogctl broker init` writes."""
        port = port or free_port()
        if not self.lan.exists():
            self._run_broker_init(port)
        return Broker.start(
            "mosquitto", port, (self.lan / "mosquitto.conf").read_text(), self.folder / "broker.log", listener=False
        )

    def _run_broker_init(self, port: int) -> None:
        # Each is NAME:TIER:SITE.
        nodes = [f"{node}:edge:home" for node in (MEMBER, *HONEST_NODES, OUTSIDER)]
        nodes += [f"{node}:cloud:cloud" for node in (CLOUD_NODE, SPARE_CLOUD_NODE)]
        arguments = [
            "broker",
            "init",
            "--insecure",
            "--listen",
            f"127.0.0.1:{port}",
            "--out",
            str(self.lan),
            *(argument for node in nodes for argument in ("--node", node)),
        ]
        command = [sys.executable, "-c", "from fogctl.app import main; raise SystemExit(main())", *arguments]
        subprocess.run(command, check=True, capture_output=True, env=child_environment())
        password_file = self.lan / "passwords"
        secret = mosquitto.new_password()
        password_file.write_text(password_file.read_text() + f"{WATCHER_USER}:{mosquitto.hash_password(secret)}\n")
        acl_file = self.lan / "acl"
        acl_file.write_text(acl_file.read_text() + f"\nuser {WATCHER_USER}\ntopic read fog/v1/#\n")
        self.passwords = {WATCHER_USER: secret} | {
            node: self._generated_config(node)["broker"]["password"]
            for node in (MEMBER, *HONEST_NODES, OUTSIDER, CLOUD_NODE, SPARE_CLOUD_NODE)
        }

    def _generated_config(self, name: str) -> dict[str, Any]:
        """Return the configuration that `fogctl broker init` wrote for a node or the coordinator."""
        file = self.lan / (f"{name}.yaml" if name == "coordinator" else f"agent-{name}.yaml")
        return dict(yaml.safe_load(file.read_text()))

    def _write_config(self, name: str, config: dict[str, Any]) -> Path:
        return super()._write_config(name, {**config, **self._generated_config(name)})

    @property
    def _settings(self) -> Settings:
        return load_settings(str(self.lan / "fogctl-operator.yaml"))

    # -- inspection ----------------------------------------------------------------------------

    def login(self, user: str, client_id: str = "", *filters: str, persistent_session: bool = False) -> RawMqttClient:
        """Open another connection with the user's password. The other arguments are those of RawMqttClient."""
        return RawMqttClient(self.broker_config, user, self.passwords[user], client_id, filters, persistent_session)

    def watcher(self) -> RawMqttClient:
        """Return a client that receives all messages of the fleet."""
        return self.login(WATCHER_USER, "", f"fog/v1/{self.fleet}/#")

    def pids_by_node(self) -> dict[str, tuple[int, ...]]:
        """Return the process ids of every daemon and its workers. They change if an attack ends a process."""
        return {
            name: (process.pid, *(self.workers_of(name) if name != "coordinator" else ()))
            for name, process in self.processes.items()
        }

    def exited_daemons(self) -> list[str]:
        """Return the names of the daemons that have exited by themselves."""
        return [name for name, process in self.processes.items() if process.poll() is not None]

    def memory(self) -> dict[str, float]:
        """Return the resident MB of the broker, of every daemon, and of each node's workers (as in `nb worker`)."""
        assert self.broker is not None
        pids = {name: [process.pid] for name, process in self.processes.items()} | {"broker": [self.broker.pid]}
        pids |= {
            f"{name} worker": self.workers_of(name) for name in (CLOUD_NODE, *self.agents) if name in self.processes
        }
        return {name: sum(map(_resident_mb, process_pids)) for name, process_pids in pids.items()}

    def forced_disconnects(self, log_offset: int = 0) -> list[str]:
        """Return the lines of the broker's log, from character `log_offset` on, about honest clients that it dropped.

        The broker drops a client for what it has sent, or because another has connected with the same id.
        """
        disconnect_pattern = re.compile(
            r"malformed|protocol error|already connected|disconnecting client|exceeded|Bad socket", re.IGNORECASE
        )
        return [
            line
            for line in self.log("broker")[log_offset:].splitlines()
            if disconnect_pattern.search(line) and "attacker" not in line
        ]

    def job(self, **options: Any) -> dict[str, Any]:
        """Return a job with small rounds for the three nodes.

        Each round waits for all updates without a deadline, so the weights follow from the number of rounds.
        """
        spec: Mapping[str, Any] = {
            "name": "honest",
            "model": {"name": "mlp", "hidden": [8]},
            "nodes": {"select": {"names": [MEMBER, *HONEST_NODES]}},
        }
        return {**spec, **JOBS["fedavg"], **options}


def _resident_mb(pid: int) -> float:
    try:
        return float(psutil.Process(pid).memory_info().rss) / 1e6
    except psutil.NoSuchProcess:
        return 0.0


def submit(client: Client, spec: Mapping[str, Any]) -> str:
    return str(client.request("job.submit", spec=json.loads(json.dumps(spec)))["job"])
