"""Deploys NVIDIA FLARE for the comparison with foglearn.

It is provisioned as for production, with mutual TLS. The server, each client and the admin get a startup kit, which is
FLARE's folder of certificates, settings and scripts. A slot is the number of a node.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final

from bench.peers.deployment import SERVER
from bench.peers.network import SERVER_ADDRESS, is_listening
from bench.peers.systems.base import PORT, System

ADMIN: Final = "admin@example.org"
BUILDERS: Final = (
    "workspace.WorkspaceBuilder",
    "static_file.StaticFileBuilder",
    "cert.CertBuilder",
    "signature.SignatureBuilder",
)


class Flare(System):
    title = "NVIDIA FLARE"
    package = "nvflare"

    def configure(self) -> None:
        participants: list[dict[str, Any]] = [
            {"name": SERVER, "type": "server", "default_host": SERVER_ADDRESS, "fed_learn_port": PORT},
            {"name": ADMIN, "type": "admin", "role": "project_admin"},
            *({"name": node, "type": "client"} for node in self.nodes),
        ]
        project = {
            "api_version": 3,
            "name": "bench",
            "description": "bench",
            "participants": [participant | {"org": "bench"} for participant in participants],
            "builders": [{"path": f"nvflare.lighter.impl.{builder}"} for builder in BUILDERS],
        }
        (self.folder / "project.yml").write_text(json.dumps(project))
        self.deployment.run("provision", "nvflare", "provision", "-p", "project.yml", "-w", "kits")
        # By default, all deployments on a machine would share their job and snapshot stores in /tmp/nvflare.
        local = self._kit(SERVER) / "local"
        (local / "resources.json").write_text(
            (local / "resources.json.default").read_text().replace("/tmp/nvflare", str(self.folder))
        )
        self.deployment.run("export", "python", "-m", "bench.peers.apps.flare_job")

    def ca_file(self) -> Path:
        return self._kit(SERVER) / "startup/rootCA.pem"

    def start_server(self) -> None:
        self.deployment.start(SERVER, SERVER, *self._daemon(SERVER))
        self.deployment.wait(
            "the server to listen", lambda: is_listening(PORT) and self.deployment.has_logged(SERVER, "Server started")
        )

    def node_command(self, slot: int) -> list[str | Path]:
        return self._daemon(self.nodes[slot])

    def have_nodes_joined(self) -> bool:
        return all(self.deployment.has_logged(node, "Successfully registered") for node in self.nodes)

    def submit(self) -> None:
        self._admin("submit", self.folder / "bench")

    def job_state(self) -> str:
        return self._admin("state").splitlines()[-1]

    def _kit(self, name: str) -> Path:
        return self.folder / "kits/bench/prod_00" / name

    def _daemon(self, name: str) -> list[str | Path]:
        return ["bash", self._kit(name) / "startup/sub_start.sh", "--once"]

    def _admin(self, command_name: str, *arguments: Path) -> str:
        return self.deployment.run(
            command_name, "python", "-m", "bench.peers.apps.flare_admin", self._kit(ADMIN), command_name, *arguments
        )
