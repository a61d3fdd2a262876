"""A LocalFleet behind a broker as `fogctl broker init` sets it up: passwords, access list, and credentials for nodes that attack."""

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

from bench.attacks.someone import Someone
from fog_common.system.child_process import environment
from fog_common.system.ports import free_port
from foglearn.client import Client
from foglearn.fleet import mosquitto
from foglearn.fleet.broker import Broker
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet
from foglearn.settings import Settings, settings

MEMBER: Final = "na"
"""A node that takes part in the jobs; its credentials are stolen."""
HONEST: Final = ("nb", "nc")
STRANGER: Final = "nd"
"""A node whose credentials are good, and that has no part in a job: no agent of it runs."""
WATCHER: Final = "watcher"
"""A user of the tests alone: it may read every topic, to record frames and to see what leaks."""
SPARE: Final = "cloud-2"
"""A second node that may take over the server."""
_TREE: Final = {"parents": {MEMBER: HONEST[0]}}
"""An honest member heads the cluster of both; the third one is under the server."""
JOBS: Final[dict[str, dict[str, Any]]] = {
    "fedavg": {"method": {"name": "fedavg"}},
    "fog-vertical": {"method": {"name": "fog", "mode": "vertical"}, "topology": _TREE},
    "fog-d2d": {"method": {"name": "fog", "mode": "d2d", "consensus": {"shrink": 1e-9, "stall_s": 5.0}}, "topology": _TREE},
}
"""Sections of the job files of honest jobs, by name. A consensus that lost a link needs many turns until the stand-in's numbers are exact."""


class GuardedFleet(LocalFleet):
    """Agents na, nb, nc and two of the cloud, all with the configuration that `fogctl broker init` wrote for them."""

    def __init__(self, folder: Path, *, backend: str = "standin", spare: bool = False, **options: Any) -> None:
        """spare: start SPARE as well."""
        super().__init__(folder, 0, broker="mosquitto", backend=backend, log_level="INFO", **options)
        self.agents = [MEMBER, *HONEST, *([SPARE] if spare else [])]
        self._own_files = tempfile.TemporaryDirectory(prefix="foglearn-lan-")  # not in `folder`, which may be closed to mosquitto's own user
        os.chmod(self._own_files.name, 0o755)
        self.lan = Path(self._own_files.name) / "lan"
        self.passwords: dict[str, str] = {}
        """Of every user that can attack."""

    def close(self) -> None:
        super().close()
        self._own_files.cleanup()

    # -- how it is started ---------------------------------------------------------------------

    def _start_broker(self, kind: str, port: int = 0) -> Broker:
        """The broker with the very configuration that `fogctl broker init` writes."""
        port = port or free_port()
        if not self.lan.exists():
            self._init(port)
        return Broker.start("mosquitto", port, (self.lan / "mosquitto.conf").read_text(), self.folder / "broker.log", listener=False)

    def _init(self, port: int) -> None:
        nodes = [f"{node}:edge:home" for node in (MEMBER, *HONEST, STRANGER)] + [f"{node}:cloud:cloud" for node in (CLOUD_NODE, SPARE)]
        words = [
            "broker",
            "init",
            "--insecure",
            "--listen",
            f"127.0.0.1:{port}",
            "--out",
            str(self.lan),
            *(word for node in nodes for word in ("--node", node)),
        ]
        command = [sys.executable, "-c", "from fogctl.app import main; raise SystemExit(main())", *words]
        subprocess.run(command, check=True, capture_output=True, env=environment())
        users, secret = self.lan / "passwords", mosquitto.password()
        users.write_text(users.read_text() + f"{WATCHER}:{mosquitto.hashed(secret)}\n")
        rules = self.lan / "acl"
        rules.write_text(rules.read_text() + f"\nuser {WATCHER}\ntopic read fog/v1/#\n")
        self.passwords = {WATCHER: secret} | {node: self._own(node)["broker"]["password"] for node in (MEMBER, *HONEST, STRANGER, CLOUD_NODE, SPARE)}

    def _own(self, name: str) -> dict[str, Any]:
        """What `fogctl broker init` wrote for that machine."""
        file = self.lan / (f"{name}.yaml" if name == "coordinator" else f"agent-{name}.yaml")
        return dict(yaml.safe_load(file.read_text()))

    def _write(self, name: str, config: dict[str, Any]) -> Path:
        return super()._write(name, {**config, **self._own(name)})

    @property
    def _settings(self) -> Settings:
        return settings(str(self.lan / "fogctl-operator.yaml"))

    # -- who is there --------------------------------------------------------------------------

    def login(self, user: str, client_id: str = "", *filters: str, absent: bool = False) -> Someone:
        """A further connection with the user's own password. absent: as of Someone."""
        return Someone(self.broker_config, user, self.passwords[user], client_id, filters, absent)

    def watcher(self) -> Someone:
        """Hears everything on the broker."""
        return self.login(WATCHER, "", f"fog/v1/{self.fleet}/#")

    def lives(self) -> dict[str, tuple[int, ...]]:
        """Process ids of every daemon and its workers, by node: the same before and after an attack that ended none."""
        return {name: (process.pid, *(self.workers_of(name) if name != "coordinator" else ())) for name, process in self.processes.items()}

    def ended(self) -> list[str]:
        """Names of daemons that ended by themselves."""
        return [name for name, process in self.processes.items() if process.poll() is not None]

    def memory(self) -> dict[str, float]:
        """Resident MB of every daemon, worker (`nb worker`) and the broker."""
        assert self.broker is not None
        pids = {name: [process.pid] for name, process in self.processes.items()} | {"broker": [self.broker.pid]}
        pids |= {f"{name} worker": self.workers_of(name) for name in (CLOUD_NODE, *self.agents) if name in self.processes}
        return {name: sum(map(_resident, own)) for name, own in pids.items()}

    def thrown_out(self, since: int = 0) -> list[str]:
        """Lines of the broker's log, behind that number of characters, about connections that it ended because of what they sent, or lost to
        another one with the same id; of nodes and coordinator, not of attackers."""
        ended = re.compile(r"malformed|protocol error|already connected|disconnecting client|exceeded|Bad socket", re.IGNORECASE)
        return [line for line in self.log("broker")[since:].splitlines() if ended.search(line) and "attacker" not in line]

    def job(self, **options: Any) -> dict[str, Any]:
        """A job of the three members, of small rounds: quorum 1, no deadline, so that its weights follow from its number of rounds."""
        spec: Mapping[str, Any] = {
            "name": "honest",
            "model": {"name": "mlp", "hidden": [8]},
            "nodes": {"select": {"names": [MEMBER, *HONEST]}},
        }
        return {**spec, **JOBS["fedavg"], **options}


def _resident(pid: int) -> float:
    try:
        return float(psutil.Process(pid).memory_info().rss) / 1e6
    except psutil.NoSuchProcess:
        return 0.0


def submit(client: Client, spec: Mapping[str, Any]) -> str:
    return str(client.request("job.submit", spec=json.loads(json.dumps(spec)))["job"])
