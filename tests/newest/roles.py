"""Commands and fleets whose programs each run in the environment of a role."""

from __future__ import annotations

import json
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from foglearn.fleet.broker import find_mosquitto
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet
from newest.run import FOLDER
from support.broker import require_program
from support.commands import CommandRunner

PATIENCE_S = 600.0
"""The libraries are installed without bytecode, so the first import of each is slow."""
NO_TELEMETRY = {"MLFLOW_DISABLE_TELEMETRY": "true", "DO_NOT_TRACK": "true", "HF_HUB_OFFLINE": "1"}


def python_of(role: str) -> str:
    return str(FOLDER / role / "bin" / "python")


def program(role: str, name: str) -> str:
    """The start of a command line. All roles inherit foglearn, and so its scripts, from the role `base`."""
    return shlex.join([python_of(role), str(FOLDER / "base" / "bin" / name)])


class RoleFleet(LocalFleet):
    """roles: the role of the coordinator and of each node, by name."""

    def __init__(self, folder: Path, roles: dict[str, str], **options: Any) -> None:
        super().__init__(folder, 0, broker="mosquitto", agent_options={"spawner": ""}, **options)
        self.agents = [name for name in roles if name not in ("coordinator", CLOUD_NODE)]
        self._roles = roles

    def start_spawner(self) -> None:
        """Each agent starts its workers itself, so that they have its libraries."""

    def spawn(self, name: str, command: list[str], **options: Any) -> None:
        assert command[0] == sys.executable
        super().spawn(name, [python_of(self._roles[name]), *command[1:]], **options)


class Operator(CommandRunner):
    """Types commands in a home folder, each with the programs of a role."""

    def __init__(self, home: Path) -> None:
        super().__init__(home, NO_TELEMETRY)

    def fogctl(self, line: str, role: str = "base") -> dict[str, Any]:
        """Run a command that must succeed, and return its data."""
        return json.loads(self.output(f"{program(role, 'fogctl')} {line} --json"))["data"]

    def python(self, code: str, role: str) -> str:
        (self.home / "script.py").write_text(code)
        return self.output(shlex.join([python_of(role), "script.py"]))

    def output(self, line: str) -> str:
        ended = self.run(line, PATIENCE_S)
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return ended.stdout

    def train(self, name: str, nodes: list[str], role: str = "base", **sections: Any) -> dict[str, Any]:
        """Run a job to its end, and return its status. By default these nodes learn the digits, and evaluate the model
        themselves.
        """
        job = {
            "name": name,
            "method": {"name": "fedavg", "local_steps": 20},
            "model": {"name": "mlp"},
            "train": {"rounds": 5, "lr": 0.1},
            "nodes": {"select": {"names": nodes}},
            "evaluation": {"where": "federated"},
        }
        (self.home / f"{name}.yaml").write_text(
            json.dumps({key: value for key, value in (job | sections).items() if value is not None})
        )
        return self.fogctl(f"submit {name}.yaml --wait", role)

    def serve(self, model: str, node: str) -> str:
        """Serve a model on a node, and return the node's URL."""
        (server,) = self.fogctl(f"serve {model} --on node={node}")["serving"]["nodes"]
        return server["url"]

    @contextmanager
    def fleet(self, coordinator: str, cloud: str, nodes: dict[str, str], **options: Any) -> Iterator[RoleFleet]:
        """Run a fleet, to which fogctl then talks. coordinator, cloud: roles; nodes: the role of each further node, by
        name.
        """
        require_program("mosquitto", find_mosquitto())
        with RoleFleet(
            self.home / "fleet", {"coordinator": coordinator, CLOUD_NODE: cloud, **nodes}, **options
        ) as fleet:
            with fleet.client(60.0) as client:
                fleet.wait_for_nodes(client, len(nodes) + 1, PATIENCE_S)
            self.environment["FOGLEARN_BROKER"] = f"127.0.0.1:{fleet.broker_config.port}"
            self.environment["FOGLEARN_SIGNING_KEY"] = str(fleet.signing_key)
            yield fleet
