"""Flower's deployment runtime: a SuperLink with its database, and a SuperNode on each node."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Final

from bench.peers.deployment import SERVER, Failed
from bench.peers.network import SERVER_ADDRESS, listens
from bench.peers.systems.base import PORT, System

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
insecure = true
"""


class Flower(System):
    title, package = "Flower", "flwr"

    def configure(self) -> None:
        for file, text in ((self.folder / "app/pyproject.toml", APP), (self.folder / ".flwr/config.toml", CONNECTION)):
            file.parent.mkdir()
            file.write_text(text)
        for module in Path(__file__).parents[1].glob("apps/flower_*.py"):
            shutil.copy(module, self.folder / "app")

    def start_server(self) -> None:
        options = ["--insecure", f"--host={SERVER_ADDRESS}", f"--port={PORT}", "--disable-runtime-dependency-installation"]
        self.deployment.start(SERVER, "superlink", "flower-superlink", *options, "--database", self.folder / "state.db")
        self.deployment.wait("the SuperLink to listen", lambda: listens(PORT))

    def node_command(self, slot: int) -> list[str | Path]:
        return ["flower-supernode", "--insecure", f"--superlink={SERVER_ADDRESS}:{PORT}", f"--port={PORT + 1 + slot}"]

    def joined(self) -> bool:
        return all(self.deployment.logged(node, text) for node in self.nodes for text in ("SuperNode ID", "Starting Flower SuperExec"))

    def submit(self) -> None:
        answer = json.loads(self.deployment.run("submit", "flwr", "run", "app", "--format=json"))
        if not answer["success"]:
            raise Failed(f"flwr run: {answer['error-message']}")

    def job_state(self) -> str:
        return str(json.loads(self.deployment.run("state", "flwr", "list", "--format=json"))["runs"][0]["status"])
