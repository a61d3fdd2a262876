"""Deploys Flower for the comparison with foglearn.

It uses Flower's deployment runtime: a SuperLink (the server) with TLS and a database, and a SuperNode on each node. A
slot is the number of a node.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Final

from bench.peers.deployment import SERVER, Failed
from bench.peers.network import SERVER_ADDRESS, is_listening
from bench.peers.systems.base import PORT, System
from foglearn.fleet.identities import Identities

APP: Final = """
[project]
name = "bench"
version = "1.0.0"
dependencies = []

[tool.flwr.app]
publisher = "foglearn"

[tool.flwr.app.components]
serverapp = "flower_server:app"
clientapp = "flower_client:app"
"""
CONNECTION: Final = f"""
[superlink]
default = "bench"

[superlink.bench]
address = "{SERVER_ADDRESS}:{PORT}"
root-certificates = "{{ca}}"
"""


class Flower(System):
    title = "Flower"
    package = "flwr"

    def configure(self) -> None:
        # Flower leaves it to the operator to make a CA and the SuperLink's certificate.
        self._tls = Identities(self.folder, "bench").issue("superlink", "broker", [SERVER_ADDRESS])
        connection = CONNECTION.format(ca=self.ca_file())
        for file, text in ((self.folder / "app/pyproject.toml", APP), (self.folder / ".flwr/config.toml", connection)):
            file.parent.mkdir()
            file.write_text(text)
        for module in Path(__file__).parents[1].glob("apps/flower_*.py"):
            shutil.copy(module, self.folder / "app")

    def ca_file(self) -> Path:
        return Path(self._tls.ca)

    def start_server(self) -> None:
        tls = [
            f"--ssl-ca-certfile={self._tls.ca}",
            f"--ssl-certfile={self._tls.certificate}",
            f"--ssl-keyfile={self._tls.key}",
        ]
        options = [*tls, f"--host={SERVER_ADDRESS}", f"--port={PORT}", "--disable-runtime-dependency-installation"]
        self.deployment.start(SERVER, "superlink", "flower-superlink", *options, "--database", self.folder / "state.db")
        self.deployment.wait("the SuperLink to listen", lambda: is_listening(PORT))

    def node_command(self, slot: int) -> list[str | Path]:
        return [
            "flower-supernode",
            f"--root-certificates={self.ca_file()}",
            f"--superlink={SERVER_ADDRESS}:{PORT}",
            f"--port={PORT + 1 + slot}",
        ]

    def have_nodes_joined(self) -> bool:
        return all(
            self.deployment.has_logged(node, text)
            for node in self.nodes
            for text in ("SuperNode ID", "Starting Flower SuperExec")
        )

    def submit(self) -> None:
        answer = json.loads(self.deployment.run("submit", "flwr", "run", "app", "--format=json"))
        if not answer["success"]:
            raise Failed(f"flwr run: {answer['error-message']}")

    def job_state(self) -> str:
        return str(json.loads(self.deployment.run("state", "flwr", "list", "--format=json"))["runs"][0]["status"])
