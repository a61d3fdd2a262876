"""A tap at the broker finds no weight, row or activation of a sealed job, and finds all of them once the same fleet does not seal."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

import numpy as np
import pytest

from e2e.conftest import PATIENCE_S, Fleet
from e2e.test_rows_stay import JOB, KINDS, NODES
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


class Switchable(Fleet):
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
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Switchable]:
    require_program("mosquitto", find_mosquitto())
    folder = tmp_path_factory.mktemp("sealed")
    for node, rows in ROWS.items():
        np.savez(folder / f"{node}.npz", x=rows, y=np.arange(len(rows)) % 2)
    with Switchable(folder, len(NODES), broker="mosquitto", sealed=True) as running:
        yield running


def ways(heard: Iterable[Received], samples: Iterable[bytes]) -> set[tuple[str, str]]:
    """(sender, receiver) of the messages that hold one of the samples."""
    samples = list(samples)
    routes = [topics.parse(each.topic) for each in heard if any(sample in each.payload for sample in samples)]
    return {(route.sender, route.target) for route in routes}


def pieces(content: bytes) -> list[bytes]:
    """Those of its pieces of 32 bytes that no chance would give."""
    return [piece for at in range(0, len(content), 32) if len(set(piece := content[at : at + 32])) > 16][-20:]


def meddle(bus: MqttBus, message: Received) -> None:
    """Send each frame of the job again, once as it was and once with other bytes at its end."""
    if (
        "/bulk~" in message.topic
        and not message.payload.endswith(MARK)
        and (payload := bytes(message.payload)) not in REPLAYED
    ):
        REPLAYED.add(payload)
        bus.publish(message.topic, payload)
        bus.publish(message.topic, payload[: -len(MARK)] + MARK)


def weights(fleet: Switchable, client: Client) -> tuple[str, set[tuple[str, str]]]:
    """(digest of a job's result, the ways of its weights). A sealed job is meddled with."""
    with record_traffic(fleet.broker_config, *([meddle] if fleet.seals else [])) as heard:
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
    return digest, ways(heard, pieces(result))


def rows(fleet: Switchable, client: Client) -> set[tuple[str, str]]:
    keys = KINDS["moves"]
    sections = {
        "name": f"rows-{int(fleet.seals)}",
        "data": keys["data"] | {"name": "own"},
        "privacy": {"share_samples": True},
    }
    with record_traffic(fleet.broker_config) as heard:
        status = fleet.finished(client, fleet.submit(client, **JOB | keys | sections))
    assert status["bytes"]["d2d"] > 0
    return ways(heard, (row.tobytes() for each in ROWS.values() for row in each))


def request(fleet: Switchable, client: Client) -> list[set[tuple[str, str]]]:
    """The ways of the rows, the activations and the scores of a request to a model that is cut."""
    name, result, asked = (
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
    with record_traffic(fleet.broker_config) as heard:
        _, answer = InferenceClient(client, name).infer(asked.inputs, deadline_s=PATIENCE_S)
    files, (given,) = export_source(result), asked.inputs
    first = ProbeSession(files.contents[files.export.blocks["c1"].digest])
    (activations,) = first.run({"input": np.frombuffer(given.data, np.float32).reshape(given.shape)})
    return [
        ways(heard, samples)
        for samples in ([bytes(given.data[:64])], pieces(activations.tobytes()), [bytes(answer.outputs[0].data)])
    ]


def test_only_a_job_that_is_not_sealed_shows_its_content(fleet: Switchable) -> None:
    pytest.importorskip("onnxruntime")
    with fleet.client(PATIENCE_S) as client:
        client.signer.insecure = True
        fleet.wait_for_nodes(client, len(NODES) + 1, timeout_s=PATIENCE_S)
        for node in NODES:
            client.request(
                "node.set", node=node, tier=fleet.tier_of(node), site=fleet.site_of(node), rights=["see_samples"]
            )
        digest, found = weights(fleet, client)
        assert (found, rows(fleet, client), request(fleet, client)) == (set(), set(), [set(), set(), set()])

        fleet.stop_sealing()
        same, found = weights(fleet, client)
        assert same == digest and ("cloud-1", "coordinator") in found
        assert any(sender == "cloud-1" and receiver in NODES for sender, receiver in found), "the copy of a Save"
        assert rows(fleet, client)
        inputs, activations, scores = request(fleet, client)
        assert (inputs, activations) == ({("operator", "agent-2")}, {("agent-2", "cloud-1")}) and (
            "agent-2",
            "operator",
        ) in scores
