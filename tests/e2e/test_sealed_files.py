"""A tap at the broker of a sealed fleet, while a model is pushed, served and pulled, and a result is fetched."""

from __future__ import annotations

from pathlib import Path

import pytest

from e2e.conftest import PATIENCE_S, Fleet
from fog_common.bus.base import Received
from fog_common.files.folder import FolderFileStore
from fog_common.files.store import load_file, stored_file
from fog_common.wire.api.requests import FetchResult
from fogctl import app
from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program
from support.dense import dense_onnx_model
from support.serving import serve_live
from support.taps import record_traffic

pytestmark = pytest.mark.slow


def count_copies(content: bytes, traffic: list[Received]) -> int:
    """How often the most frequent of ten samples of the content occurs in the traffic."""
    return max(
        sum(each.payload.count(content[at : at + 32]) for each in traffic)
        for at in range(len(content) // 20, len(content) - 32, len(content) // 10)
    )


def test_the_tap_finds_no_model_unless_members_lack_certificates(tmp_path: Path):
    require_program("mosquitto", find_mosquitto())
    (tmp_path / "m.onnx").write_bytes(model := dense_onnx_model(1))

    def fogctl(*arguments: str, certified: bool = True) -> int:
        files = fleet.identities.issue("operator", "operator")
        section = (
            f"identity: {{ca: {files.ca}, certificate: {files.certificate}, key: {files.key}}}"
            if certified
            else "fleet: main"
        )
        (tmp_path / "fogctl.yaml").write_text(section)
        return app.run(
            [
                *arguments,
                "--config",
                str(tmp_path / "fogctl.yaml"),
                "--broker",
                client.broker_address,
                "--timeout",
                "60",
            ]
        )

    def move_all(node: str, certified: bool) -> None:
        out = tmp_path / f"out-{node}"
        assert fogctl("model", "push", str(tmp_path / "m.onnx"), certified=certified) == 0
        assert node in serve_live(client, "m", node, nodes={"select": {"names": [node]}})
        assert fogctl("model", "pull", "m", "--out", str(out), certified=certified) == 0
        assert fogctl("job", "result", job, "--out", str(out), certified=certified) == 0
        assert (
            load_file(FolderFileStore.in_state_dir(tmp_path / node), stored_file(model))
            == (out / "m.v1.onnx").read_bytes()
            == model
        )

    with (
        Fleet(tmp_path, 1, broker="mosquitto", backend="standin", sealed=True) as fleet,
        fleet.client(PATIENCE_S) as client,
    ):
        fleet.wait_for_nodes(client, 2)
        fleet.finished(client, job := fleet.submit(client, train={"rounds": 1}))
        digest = client.ask(FetchResult(job)).digest
        weights = FolderFileStore.in_state_dir(tmp_path / "coordinator").path(digest).read_bytes()
        with record_traffic(fleet.broker_config) as traffic:
            move_all("agent-1", certified=True)
            assert fogctl("model", "pull", "m", "--out", str(tmp_path), certified=False) == 4
        assert sum(len(each.payload) for each in traffic) > 3 * len(model) and (
            count_copies(model, traffic),
            count_copies(weights, traffic),
        ) == (0, 0)
        assert "cryptography" not in Path(f"/proc/{fleet.processes['agent-1'].pid}/maps").read_text()

        client.request("job.cancel", job="agent-1")
        fleet.kill("coordinator")
        FolderFileStore.in_state_dir(tmp_path / "coordinator").delete(stored_file(model).digest)
        fleet.start_coordinator(
            broker={"host": fleet.broker_config.host, "port": fleet.broker_config.port, "insecure": True}
        )
        fleet.start_agent("plain", identity=None)
        with record_traffic(fleet.broker_config) as traffic:
            move_all("plain", certified=False)
        assert count_copies(model, traffic) == 3 and count_copies(weights, traffic) >= 1
