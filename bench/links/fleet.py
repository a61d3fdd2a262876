"""The fleet on which the scenarios with bad links run.

It is deployed as on real machines, with TLS, enrolled nodes and end-to-end encrypted jobs. Each edge node has its own
network namespace, and reaches the broker through a shaper, which emulates a link and records its packets. The calling
process must itself run in the namespaces that `bench.peers.network.isolated` creates.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import yaml

from bench.links import plain_copy
from bench.links.link import Link
from bench.links.shaper import Shaper, namespace_prefix
from bench.peers.deployment import SERVER, Deployment, Failed
from bench.peers.network import SERVER_ADDRESS, is_listening
from bench.peers.systems.foglearn import AS_USER, OPERATOR
from fog_common.errors import Unreachable
from fog_common.wire.api.requests import ListNodes
from fog_common.wire.api.states import ONLINE
from foglearn.client import Client
from foglearn.connection import Fleet
from foglearn.fleet.broker import find_mosquitto
from foglearn.fleet.identities import Identities
from foglearn.settings import load_settings

ROOT: Final = Path(__file__).resolve().parents[2]
NODE: Final = "pi-1"
"""The node whose link is measured."""
PORT: Final = 8883
POLL_S: Final = 0.5
START_TIMEOUT_S: Final = 300.0


class ShapedFleet:
    """A running broker, coordinator and cloud node, to which `add_node` adds nodes behind emulated links.

    All files and logs are in `folder`.
    """

    def __init__(self, folder: Path) -> None:
        mosquitto = find_mosquitto()
        if mosquitto is None:
            raise Failed("mosquitto is not installed (Debian: apt install mosquitto)")
        variables = {
            "LANG": "C.UTF-8",
            "OMP_NUM_THREADS": "1",
            "PYTHONUNBUFFERED": "1",
            "PYTHONPATH": str(ROOT),
            "HOME": str(folder),
        }
        variables["PATH"] = f"{sys.prefix}/bin:{os.environ['PATH']}"
        self.folder = folder
        self.deployment = Deployment(folder, folder, variables)
        self.shapers: dict[str, Shaper] = {}
        self.deployment.run(
            "init", *AS_USER, "fogctl", "broker", "init", f"--listen={SERVER_ADDRESS}:{PORT}", "--out", folder
        )
        self.deployment.start(SERVER, "broker", *AS_USER, mosquitto, "-c", "mosquitto.conf")
        self.deployment.wait("the broker to listen", lambda: is_listening(PORT))
        self.deployment.start(
            SERVER,
            "coordinator",
            "fog-coordinator",
            "run",
            "--config",
            "coordinator.yaml",
            "--state-dir",
            folder / "coordinator",
        )
        self._start_agent("cloud-1", {})
        self.client = Client(load_settings(str(folder / OPERATOR)), timeout_s=30.0).__enter__()
        self.api = Fleet(self.client, contextlib.ExitStack())
        self.wait("the cloud node", lambda: self.is_online("cloud-1"))

    def add_node(
        self, node: str, link: Link, config: Mapping[str, Any] | None = None, tier: str = "edge", site: str = ""
    ) -> Shaper:
        """Enrol and start a node, wait until it has probed the speed of its link, and return that link's shaper.

        `config` holds further keys of the agent's configuration. By default the node is alone at its site. It
        may not hold replicas of other nodes' checkpoints, so its link carries only its own part of a round.
        """
        shaper = self._add_shaper(node, link)
        answer = self.fogctl("enroll", node, f"--tier={tier}", f"--site={site or node}", "--json")
        enrolment_line = json.loads(answer)["data"]["lines"][0]["line"]
        self.deployment.run(
            f"join-{node}",
            *namespace_prefix(node),
            "fog-agent",
            "join",
            enrolment_line,
            "--config",
            f"agent-{node}.yaml",
        )
        self.fogctl("node", "set", node, "--no-right=hold_copies")
        self._start_agent(node, config or {}, *namespace_prefix(node))
        self.wait(f"{node} to join", lambda: self.is_online(node))
        self.wait(f"the link of {node} to be quiet", shaper.is_quiet)
        return shaper

    def start_plain_copy(self, link: Link, sizes: list[int]) -> Shaper:
        """Start the baseline, a resumable copy of `sizes` bytes, on its own link, and return that link's shaper."""
        shaper = self._add_shaper("copy", link)
        (self.folder / "copy").mkdir()
        tls = Identities(self.folder / "copy", "copy").issue("copy", "broker", [SERVER_ADDRESS])
        program = (sys.executable, "-m", plain_copy.__name__)
        self.deployment.start(SERVER, "copy-server", *program, "serve", SERVER_ADDRESS, tls.certificate, tls.key)
        self.deployment.wait("the plain copy's server", lambda: is_listening(plain_copy.PORT))
        shaper.await_transfer()
        # A Deployment treats the exit of a process as a failure, so this shell stays alive after the copy.
        keep_alive_shell = ("sh", "-ec", '"$@"; exec sleep infinity', "sh")
        self.deployment.start(
            "copy",
            "copy",
            *namespace_prefix("copy"),
            *keep_alive_shell,
            *program,
            "copy",
            SERVER_ADDRESS,
            tls.ca,
            *map(str, sizes),
        )
        return shaper

    def plain_copy_ended_at(self) -> float | None:
        """Return the monotonic time at which the plain copy finished, or None while it runs."""
        with contextlib.suppress(ValueError):
            return float((self.folder / "copy.log").read_text())
        return None

    def fogctl(self, *arguments: str) -> str:
        return self.deployment.run("fogctl", "fogctl", *arguments, "--timeout=60", "--config", OPERATOR)

    def is_online(self, node: str) -> bool:
        return any(info.node == node and info.state == ONLINE for info in self.client.ask(ListNodes()).nodes)

    def wait(self, description: str, condition: Callable[[], bool], timeout_s: float = START_TIMEOUT_S) -> None:
        """Wait for a condition, which counts as false while the coordinator is unreachable.

        Raise TimeoutError after `timeout_s`, and Failed if a daemon exits.
        """

        def poll_condition() -> bool:
            with contextlib.suppress(Unreachable):
                if condition():
                    return True
            time.sleep(POLL_S)
            return False

        self.deployment.wait(description, poll_condition, timeout_s)

    def pause(self, seconds: float) -> None:
        """Sleep, but raise Failed if a daemon exits meanwhile."""
        deadline = time.monotonic() + seconds
        self.wait("time to pass", lambda: time.monotonic() >= deadline, seconds + START_TIMEOUT_S)

    def _add_shaper(self, name: str, link: Link) -> Shaper:
        self.shapers[name] = Shaper(name, f"10.0.{len(self.shapers) + 1}.2", link)
        return self.shapers[name]

    def _start_agent(self, node: str, config: Mapping[str, Any], *prefix: str) -> None:
        file = self.folder / f"agent-{node}.yaml"
        keys = yaml.safe_load(file.read_text()) | {
            "state_dir": str(self.folder / node),
            "shares_machine": True,
            "energy": {"reader": "model"},
        }
        for key, value in config.items():
            if isinstance(value, dict):
                keys[key] = keys.get(key, {}) | value
            else:
                keys[key] = value
        file.write_text(yaml.safe_dump(keys))
        self.deployment.start(node, node, *prefix, "fog-agent", "run", "--config", file)
