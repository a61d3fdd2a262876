"""The fleet of a soak run: two nodes behind shaped links, whose daemons can be killed and started again.

The nodes publish their events on the plant's broker, which lies beyond their links. Each reads its sensor from a broker
on the node itself, so that an outage of the link is no excuse for a missing event. Both reach the hall's pumps and its
camera over a LAN.
"""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import psutil
import yaml

from bench.links.fleet import ShapedFleet
from bench.links.link import LTE, Link
from bench.links.shaper import namespace_prefix
from bench.peers.deployment import SERVER
from bench.peers.network import SERVER_ADDRESS
from bench.peers.systems.foglearn import AS_USER
from bench.soak.retention import CAPTURE_MB, KEEP_JOBS, KEEP_VERSIONS
from foglearn.fleet.broker import find_mosquitto

STEADY_NODE: Final = "pi-1"
"""Its agent and its serving workers are never killed, so that a leak in them has the whole run to show."""
KILLED_NODE: Final = "pi-2"
CLOUD_NODE: Final = "cloud-1"
LINKS: Final = {STEADY_NODE: LTE, KILLED_NODE: Link(rtt_ms=300, up_kbit=512, down_kbit=2000, loss=0.01)}
DAEMONS: Final = {"broker": SERVER, "coordinator": SERVER} | {node: node for node in (CLOUD_NODE, *LINKS)}
"""The machine of each daemon."""
PLANT_PORT: Final = 1883
EVENTS_TOPIC: Final = "alarms"
SENSOR_TOPIC: Final = "pump"
PHOTO_MODEL: Final = "parts"
SENSOR_MODEL: Final = "pump"
LAN_ADDRESS: Final = "10.1.0.1"
PUMPS_TOPIC: Final = "pumps/{machine}"
PUMPS_MODEL: Final = "pumps"
GATE_MODEL: Final = "gate"
"""The hall's two models have the names of their sources."""
CAMERA_HTTP_PORT: Final = 8000
"""The camera's model is served first, so it gets a node's first port."""
_TCP_LISTEN: Final = "0A"


class SoakFleet(ShapedFleet):
    """A running fleet with the plant's broker, to which `add_sensing_node` adds the nodes of LINKS."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._start_site_broker("plant", SERVER_ADDRESS)
        _ip(f"address add {LAN_ADDRESS}/32 dev lo")
        self._start_site_broker("hall", LAN_ADDRESS)
        with (folder / "acl").open("a") as access_list:
            access_list.write("\nuser operator\ntopic read $SYS/#\n")
        config = folder / "coordinator.yaml"
        retention = {"keep_jobs": KEEP_JOBS, "keep": KEEP_VERSIONS}
        config.write_text(yaml.safe_dump(yaml.safe_load(config.read_text()) | retention))
        for name in ("broker", "coordinator"):
            self.daemon(name).terminate()
            self.daemon(name).wait()
            self.restart(name)
        self.wait("the cloud node", lambda: self.is_online(CLOUD_NODE))

    def add_sensing_node(
        self, node: str, site_folder: Path, hall_sources: Mapping[str, Any], hall_photos: Path
    ) -> None:
        """Add a node whose own data sets and camera are in `site_folder`."""
        config = {
            "datasets": {
                PHOTO_MODEL: str(site_folder / "photos"),
                SENSOR_MODEL: str(site_folder / "readings.csv"),
                GATE_MODEL: str(hall_photos),
            },
            "sources": {
                **hall_sources,
                "camera": {"folder": str(site_folder / "camera")},
                "sensor": {"mqtt": {"broker": "machine", "topic": SENSOR_TOPIC, "time": "time"}},
            },
            "brokers": {
                "plant": {"host": SERVER_ADDRESS, "port": PLANT_PORT, "publish_under": EVENTS_TOPIC},
                "machine": {"host": "127.0.0.1", "port": PLANT_PORT},
                "hall": {"host": LAN_ADDRESS, "port": PLANT_PORT},
            },
            "policy": {
                "capture": {
                    "models": [PHOTO_MODEL],
                    "rows_per_minute": 1000,
                    "max_mb": CAPTURE_MB,
                    "labellers": ["operator"],
                },
                "record": {"sources": [PUMPS_MODEL]},
                "alarms": {},
            },
        }
        self.add_node(node, LINKS[node], config, site="hall")
        address = f"10.1.0.{len(self.shapers) + 1}"
        _ip(f"link add lan-{node} type veth peer name lan netns {node}")
        _ip(f"address add {LAN_ADDRESS} peer {address} dev lan-{node}")
        _ip(f"-n {node} address add {address} peer {LAN_ADDRESS} dev lan")
        _ip(f"-n {node} link set lan up")
        self.set_lan(node, is_up=True)
        self._start_site_broker(f"machine-{node}", "127.0.0.1", *namespace_prefix(node))

    def daemon(self, name: str) -> subprocess.Popen[bytes]:
        return self.deployment.daemon(DAEMONS[name], name)

    def kill(self, name: str) -> None:
        self.daemon(name).kill()
        self.daemon(name).wait()

    def restart(self, name: str) -> None:
        """Start a daemon that has ended, with the same command."""
        command = self.daemon(name).args
        assert isinstance(command, tuple)
        self.deployment.start(DAEMONS[name], name, *command)

    def set_link(self, node: str, *, is_up: bool) -> None:
        self.shapers[node].link = LINKS[node] if is_up else replace(LINKS[node], loss=1.0)

    def set_lan(self, node: str, *, is_up: bool) -> None:
        _ip(f"link set lan-{node} {'up' if is_up else 'down'}")

    def workers(self, node: str) -> tuple[list[psutil.Process], list[psutil.Process]]:
        """Return a node's serving processes, and the other children of its agent."""
        serving: list[psutil.Process] = []
        others: list[psutil.Process] = []
        with contextlib.suppress(psutil.NoSuchProcess):
            for child in psutil.Process(self.daemon(node).pid).children():
                (serving if _listens(child) else others).append(child)
        return serving, others

    def _start_site_broker(self, name: str, address: str, *prefix: str) -> None:
        config = self.folder / f"{name}.conf"
        config.write_text(f"listener {PLANT_PORT} {address}\nallow_anonymous true\nmax_queued_messages 100000\n")
        self.deployment.start(name, name, *prefix, *AS_USER, str(find_mosquitto()), "-c", config)


def _ip(command: str) -> None:
    subprocess.run(["ip", *command.split()], check=True)


def _listens(process: psutil.Process) -> bool:
    """psutil would look in the wrong network namespace."""
    with contextlib.suppress(OSError):
        open_files = {path.readlink().name for path in Path(f"/proc/{process.pid}/fd").iterdir()}
        for line in Path(f"/proc/{process.pid}/net/tcp").read_text().splitlines()[1:]:
            _, _, _, state, *_, inode = line.split()[:10]
            if state == _TCP_LISTEN and f"socket:[{inode}]" in open_files:
                return True
    return False
