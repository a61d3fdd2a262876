"""The fleet of a soak run: two nodes behind shaped links, whose daemons can be killed and started again.

The nodes publish their events on the plant's broker, which lies beyond their links. Each reads its sensor from a broker
on the node itself, so that an outage of the link is no excuse for a missing event.
"""

from __future__ import annotations

import contextlib
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Final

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
CAMERA_HTTP_PORT: Final = 8000
"""The camera's model is served first, so it gets a node's first port."""
_TCP_LISTEN: Final = "0A"


class SoakFleet(ShapedFleet):
    """A running fleet with the plant's broker, to which `add_sensing_node` adds the nodes of LINKS."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._start_site_broker("plant", SERVER_ADDRESS)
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

    def add_sensing_node(self, node: str, site_folder: Path) -> None:
        """Add a node whose data sets and camera are in `site_folder`."""
        config = {
            "datasets": {PHOTO_MODEL: str(site_folder / "photos"), SENSOR_MODEL: str(site_folder / "readings.csv")},
            "sources": {
                "camera": {"folder": str(site_folder / "camera")},
                "sensor": {"mqtt": {"broker": "machine", "topic": SENSOR_TOPIC, "time": "time"}},
            },
            "brokers": {
                "plant": {"host": SERVER_ADDRESS, "port": PLANT_PORT, "publish_under": EVENTS_TOPIC},
                "machine": {"host": "127.0.0.1", "port": PLANT_PORT},
            },
            "policy": {"capture": {"models": [PHOTO_MODEL], "rows_per_minute": 1000, "max_mb": CAPTURE_MB}},
        }
        self.add_node(node, LINKS[node], config)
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

    def workers(self, node: str) -> tuple[dict[str, psutil.Process], list[psutil.Process]]:
        """Return a node's serving processes by their sources, and the other children of its agent."""
        serving, others = {}, []
        with contextlib.suppress(psutil.NoSuchProcess):
            for child in psutil.Process(self.daemon(node).pid).children():
                if sources := _sources_of(child):
                    serving[sources] = child
                else:
                    others.append(child)
        return serving, others

    def _start_site_broker(self, name: str, address: str, *prefix: str) -> None:
        config = self.folder / f"{name}.conf"
        config.write_text(f"listener {PLANT_PORT} {address}\nallow_anonymous true\nmax_queued_messages 100000\n")
        self.deployment.start(name, name, *prefix, *AS_USER, str(find_mosquitto()), "-c", config)


def _sources_of(process: psutil.Process) -> str:
    """Tell what a process serves by the ports on which it listens. psutil would look in the wrong network namespace."""
    sources = set()
    with contextlib.suppress(OSError):
        open_files = {path.readlink().name for path in Path(f"/proc/{process.pid}/fd").iterdir()}
        for line in Path(f"/proc/{process.pid}/net/tcp").read_text().splitlines()[1:]:
            _, address, _, state, *_, inode = line.split()[:10]
            if state == _TCP_LISTEN and f"socket:[{inode}]" in open_files:
                port = int(address.rpartition(":")[2], 16)
                sources.add("camera" if port == CAMERA_HTTP_PORT else "sensor")
    return " and ".join(sorted(sources))
