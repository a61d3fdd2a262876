"""A model's file on its way through a real bridge, while agent, coordinator and broker are killed."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from fog_common.files.folder import FolderFileStore
from fog_common.files.store import load_file, partial_name
from fog_common.wire.api.requests import ReadJob, ReadModel, SubmitJob
from fogctl import app
from foglearn.demo.bad_network import Proxy
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.job_polling import wait_until_serving
from support.dense import dense_onnx_model
from support.serving import serving_job

RATE = 1_000_000


@pytest.mark.slow
def test_a_download_resumes_after_agent_coordinator_and_broker_are_killed(tmp_path: Path):
    (tmp_path / "m.onnx").write_bytes(dense_onnx_model(40))
    with (
        Proxy() as proxy,
        LocalFleet(
            tmp_path,
            1,
            backend="standin",
            sites=1,
            bridge_port=lambda site, port: proxy.link(site, "127.0.0.1", port).port,
        ) as fleet,
        fleet.client(120.0) as client,
    ):
        fleet.wait_for_nodes(client, 2)
        assert app.run(["model", "push", str(tmp_path / "m.onnx"), "--broker", client.broker_address]) == 0
        file, disk = (
            client.ask(ReadModel("m")).version.exports["float32"].whole,
            FolderFileStore.in_state_dir(tmp_path / "agent-1"),
        )
        proxy.links["site-1"].shape(rate_bytes_s=RATE)
        client.ask(SubmitJob(serving_job()))

        def until(condition: Callable[[], bool]) -> None:
            limit = client.now() + 120.0
            while not condition():
                assert client.now() < limit, fleet.log("agent-1")
                client.process_next_event(client.now() + 0.1)

        def progress() -> None:
            before = disk.size(partial_name(file.digest)) or 0
            until(lambda: (disk.size(partial_name(file.digest)) or 0) > before + 3 * RATE)

        until(lambda: "of 40.0 MB" in str(client.ask(ReadJob("s")).serving))
        progress()
        fleet.kill("agent-1")
        fleet.start_agent("agent-1")
        progress()
        fleet.kill("coordinator")
        fleet.start_coordinator()
        progress()
        fleet.restart_broker()
        progress()
        proxy.links["site-1"].heal()
        wait_until_serving(client, "s", lambda text: None, 120.0)
        assert load_file(disk, file) and disk.names() == [file.digest]
        assert fleet.traffic_counters["site-1"].bytes["to"] < file.size_bytes + 3 * RATE
        assert "Traceback" not in fleet.log("agent-1") + fleet.log("coordinator")
