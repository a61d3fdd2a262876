"""A tap at the broker finds no weight, row or activation of a sealed job, and finds all of them once the same fleet
does not seal.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

import numpy as np
import pytest

from e2e.conftest import PATIENCE_S, Fleet
from e2e.test_row_consent import JOB, KINDS, NODES
from fog_common.bus.base import Received
from fog_common.bus.mqtt import MqttBus
from fog_common.files.folder import FolderFileStore
from fog_common.wire import topics
from fog_common.wire.api.requests import FetchResult, PushModel, ReadPush
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.source import export_source
from foglearn.client import Client
from foglearn.files import upload
from foglearn.fleet.broker import find_mosquitto
from foglearn.inference import InferenceClient
from foglearn.job_polling import poll
from support.broker import require_program
from support.exported import small_result
from support.serving import serve_live
from support.split import SHAPE, picture_request
from support.taps import record_traffic

ROWS: Final = {
    node: np.random.default_rng(seed).integers(0, 256, (240, 8, 8), dtype=np.uint8) for seed, node in enumerate(NODES)
}
MARK: Final = b"meddled"
REPLAYED: Final = set[bytes]()


class SwitchableFleet(Fleet):
    """Its nodes and fogctl take both kinds of jobs, so that the coordinator's file alone decides."""

    seals = True

    def start_agent(self, node: str) -> None:
        files = {"own": str(self.folder / f"{node}.npz")} if node in NODES else {}
        super().start_agent(
            node, broker=self._insecure, datasets=files, duty=0.25 if node == NODES[0] else 1.0
        )  # a plan sends the rows of a slow node to others

    def stop_sealing(self) -> None:
        self.seals = False
        self.kill("coordinator")
        self.start_coordinator(broker=self._insecure)

    @property
    def _insecure(self) -> dict[str, object]:
        return self._broker_section() | {"insecure": True}


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SwitchableFleet]:
    require_program("mosquitto", find_mosquitto())
    folder = tmp_path_factory.mktemp("sealed")
    for node, rows in ROWS.items():
        np.savez(folder / f"{node}.npz", x=rows, y=np.arange(len(rows)) % 2)
    with SwitchableFleet(folder, len(NODES), broker="mosquitto", sealed=True) as running:
        yield running


def routes_carrying(traffic: Iterable[Received], samples: Iterable[bytes]) -> set[tuple[str, str]]:
    """(sender, receiver) of the messages that hold one of the samples."""
    samples = list(samples)
    routes = [topics.parse(each.topic) for each in traffic if any(sample in each.payload for sample in samples)]
    return {(route.sender, route.target) for route in routes}


def distinctive_chunks(content: bytes) -> list[bytes]:
    """Chunks of 32 bytes of the content that are too varied to occur elsewhere by chance."""
    return [chunk for at in range(0, len(content), 32) if len(set(chunk := content[at : at + 32])) > 16][-20:]


def replay_and_tamper(bus: MqttBus, message: Received) -> None:
    """Send each frame of the job again, once as it was and once with other bytes at its end."""
    if (
        "/bulk~" in message.topic
        and not message.payload.endswith(MARK)
        and (payload := bytes(message.payload)) not in REPLAYED
    ):
        REPLAYED.add(payload)
        bus.publish(message.topic, payload)
        bus.publish(message.topic, payload[: -len(MARK)] + MARK)


def weight_routes(fleet: SwitchableFleet, client: Client) -> tuple[str, set[tuple[str, str]]]:
    """(digest of a job's result, the routes of its weights). A sealed job's frames are replayed and tampered with."""
    with record_traffic(fleet.broker_config, *([replay_and_tamper] if fleet.seals else [])) as traffic:
        job = fleet.submit(
            client, **JOB | {"name": f"weights-{int(fleet.seals)}", "data": {"name": "own", "local": True}}
        )
        digest = fleet.finished(client, job)["digest"]
    assert not fleet.seals or "last=wrong_seal" in fleet.worker_log("cloud-1", job)
    result = (
        FolderFileStore.in_state_dir(fleet.folder / "coordinator")
        .path(client.ask(FetchResult(job)).digest)
        .read_bytes()
    )
    return digest, routes_carrying(traffic, distinctive_chunks(result))


def rows(fleet: SwitchableFleet, client: Client) -> set[tuple[str, str]]:
    keys = KINDS["moves"]
    sections = {
        "name": f"rows-{int(fleet.seals)}",
        "data": keys["data"] | {"name": "own"},
        "privacy": {"share_samples": True},
    }
    with record_traffic(fleet.broker_config) as traffic:
        status = fleet.finished(client, fleet.submit(client, **JOB | keys | sections))
    assert status["bytes"]["d2d"] > 0
    return routes_carrying(traffic, (row.tobytes() for each in ROWS.values() for row in each))


def request_routes(fleet: SwitchableFleet, client: Client) -> list[set[tuple[str, str]]]:
    """The routes of the rows, the activations and the scores of a request to a model that is cut."""
    name, result, infer_request = (
        f"m-{int(fleet.seals)}",
        small_result(shape=SHAPE, model={"name": "cnn"}),
        picture_request(rows=4),
    )
    client.ask(PushModel(name, stored := upload(client, result)))
    poll(client, ReadPush(name, stored), lambda pushed: bool(pushed.model))
    method = {"name": "serve", "cut": "c1", "fallback": False}
    serve_live(
        client, name, name, method=method, nodes={"select": {"names": ["agent-2"]}}, placement={"names": ["cloud-1"]}
    )
    with record_traffic(fleet.broker_config) as traffic:
        _, answer = InferenceClient(client, name).infer(infer_request.inputs, deadline_s=PATIENCE_S)
    files, (given,) = export_source(result), infer_request.inputs
    first = ProbeSession(files.contents[files.export.blocks["c1"].digest])
    (activations,) = first.run({"input": np.frombuffer(given.data, np.float32).reshape(given.shape)})
    return [
        routes_carrying(traffic, samples)
        for samples in (
            [bytes(given.data[:64])],
            distinctive_chunks(activations.tobytes()),
            [bytes(answer.outputs[0].data)],
        )
    ]


def test_only_a_job_that_is_not_sealed_shows_its_content(fleet: SwitchableFleet) -> None:
    pytest.importorskip("onnxruntime")
    with fleet.client(PATIENCE_S) as client:
        client.signer.insecure = True
        fleet.wait_for_nodes(client, len(NODES) + 1, timeout_s=PATIENCE_S)
        for node in NODES:
            client.request(
                "node.set", node=node, tier=fleet.tier_of(node), site=fleet.site_of(node), rights=["see_samples"]
            )
        digest, found = weight_routes(fleet, client)
        assert (found, rows(fleet, client), request_routes(fleet, client)) == (set(), set(), [set(), set(), set()])

        fleet.stop_sealing()
        same, found = weight_routes(fleet, client)
        assert same == digest and ("cloud-1", "coordinator") in found
        assert any(sender == "cloud-1" and receiver in NODES for sender, receiver in found), (
            "the replica of a checkpoint"
        )
        assert rows(fleet, client)
        inputs, activations, scores = request_routes(fleet, client)
        assert (inputs, activations) == ({("operator", "agent-2")}, {("agent-2", "cloud-1")}) and (
            "agent-2",
            "operator",
        ) in scores
