"""A fleet of 0.1.0, the oldest peer, is upgraded piece by piece while it trains and serves, and then sealed
(docs/how-to/upgrade.md).
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from e2e.conftest import PATIENCE_S, Fleet
from fog_common.compat.version import VERSION
from fog_common.errors import ConfigError
from fog_common.wire.api.requests import EnrolNodes, ListNodes, Ping, PushModel, ReadNode, ReadPush
from fogctl import app
from foglearn.client import Client
from foglearn.files import upload
from foglearn.fleet.broker import find_mosquitto
from foglearn.job_polling import poll
from foglearn.settings import Settings
from support.broker import require_program
from support.dense import dense_onnx_model
from support.releases import COMMANDS, RUN_ALL, release
from support.serving import serve_live

OLD = release("0.1.0")


class MixedFleet(Fleet):
    """Members with `identity=None` run 0.1.0; the others run this one, with a certificate."""

    def __enter__(self) -> MixedFleet:
        self.old = OLD.unpack(self.folder / "old")
        return super().__enter__()

    def start_coordinator(self, **options: Any) -> None:
        super().start_coordinator(**options or {"identity": None, "ca_key": ""})

    def spawn(self, name: str, command: list[str], **options: Any) -> None:
        config = json.loads(Path(command[-1]).read_text())
        if config["identity"] is None:
            config["broker"] = self.address()
            Path(command[-1]).write_text(
                json.dumps({key: value for key, value in config.items() if value not in (None, "")})
            )
        super().spawn(name, [*self.old, *command] if config["identity"] is None else command, **options)

    def address(self, **more: Any) -> dict[str, Any]:
        return {"host": self.broker_config.host, "port": self.broker_config.port, **more}

    def lines(self, *commands: str) -> list[str]:
        return [
            f"{line.format(out=self.folder / 'out')} --broker 127.0.0.1:{self.broker_config.port} --timeout 60"
            for line in commands
        ]

    def old_fogctl(self, *commands: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*self.old, sys.executable, "-P", "-c", RUN_ALL, *self.lines(*commands)],
            capture_output=True,
            text=True,
            check=False,
        )


def on(*nodes: str) -> dict[str, Any]:
    return {"select": {"names": nodes}}


@pytest.mark.slow
def test_the_oldest_and_the_current_version_work_together_until_a_job_is_sealed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    require_program("mosquitto", find_mosquitto())
    with MixedFleet(tmp_path, 3, broker="mosquitto", backend="standin", sealed=True, start_agents=False) as fleet:
        insecure, both = fleet.address(insecure=True), on("agent-1", "agent-2")
        settings = Settings(
            broker=replace(fleet.broker_config, insecure=True), identity=fleet.identities.issue("operator", "operator")
        )
        fleet.start_agent("cloud-1", identity=None)
        fleet.start_agent("agent-1", identity=None)
        fleet.start_agent("agent-2", broker=insecure)
        fleet.start_agent("strict")
        with Client(settings, PATIENCE_S) as client:
            # The old coordinator and root, with an agent and fogctl of this version.
            fleet.wait_for_nodes(client, 4)
            versions = {node.node: node.version for node in client.ask(ListNodes()).nodes}
            assert (client.ask(Ping()).version, versions["agent-1"], versions["agent-2"]) == (
                OLD.version,
                OLD.version,
                VERSION,
            )
            client.ask(PushModel("m", file := upload(client, dense_onnx_model(1))))
            first = fleet.finished(client, fleet.submit(client, name="first", nodes=both, train={"rounds": 3}))
            assert [record["updates"] for record in first["history"]] == [2, 2, 2]
            refusing = fleet.until(
                client, fleet.submit(client, nodes=on("strict")), lambda status: status["state"] == "failed", "failed"
            )
            assert "strict" in refusing["why"] and f"it has foglearn {VERSION}; a coordinator before" in refusing["why"]
            fleet.kill("strict")
            with pytest.raises(
                ConfigError,
                match=re.escape(
                    f"the coordinator has foglearn {OLD.version}, which lacks node.enroll of fogctl {VERSION}"
                ),
            ):
                client.ask(EnrolNodes(("pi-1",), "token"))
            poll(client, ReadPush("m", file), lambda pushed: bool(pushed.model))
            assert set(serve_live(client, "m", nodes=on("agent-2", "agent-3"))) == {"agent-2"}
            fleet.in_round(client, fleet.submit(client, name="long", nodes=both, train={"rounds": 100_000}), 2)
            assert [app.run(line.split()) for line in fleet.lines(*COMMANDS)] == [0] * len(COMMANDS), (
                capsys.readouterr().err
            )
            result = (tmp_path / "out" / "first.safetensors").read_bytes()

            # This coordinator on the old one's journal, and this root on the old one's checkpoints.
            fleet.kill("coordinator")
            fleet.kill("cloud-1")
            fleet.start_coordinator(broker=insecure)
            fleet.start_agent("cloud-1", broker=insecure)
            (tmp_path / "out" / "first.safetensors").unlink()
            ran = fleet.old_fogctl(*COMMANDS)
            assert ran.returncode == 0 and (tmp_path / "out" / "first.safetensors").read_bytes() == result, ran.stderr
            assert (client.ask(Ping()).version, client.ask(Ping()).troubles) == (VERSION, ())
            fleet.whole_round(client, "long", 2)

            # A coordinator that seals: jobs that began unsealed go on, also on a node of 0.1.0 that joins late.
            fleet.kill("coordinator")
            fleet.start_coordinator(broker=fleet.address())
            fleet.start_agent("agent-3", identity=None)
            fleet.whole_round(client, "long", 2)
            client.request("job.stop", job="long")
            fleet.finished(client, "long")
            fleet.until(
                client,
                "s",
                lambda status: [each["version"] for each in status["serving"]["nodes"]] == [1, 1],
                "late node that answers",
            )
            sentence = f"has foglearn {OLD.version} and the coordinator has {VERSION}"
            assert sentence in client.ask(ReadNode("agent-1")).note
            assert client.ask(ReadNode("agent-2")).note.startswith("would accept jobs that are not sealed")
            sealed = fleet.submit(client, name="sealed", nodes=both)
            fleet.until(
                client, sealed, lambda status: "agent-1" in status["line"] and sentence in status["line"], "refusal"
            )
            refused = fleet.old_fogctl("job cancel sealed")
            assert refused.returncode == 4 and "fogctl 0.2.0 or later" in " ".join(refused.stderr.split())
        assert "Traceback" not in "".join(map(fleet.log, fleet.processes))
