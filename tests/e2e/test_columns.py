"""Real agents with tables of their own in a sealed fleet: they train on one vocabulary, of which a tap at the broker
finds no word.
"""

from __future__ import annotations

from pathlib import Path

import pytest

import foglearn
from e2e.conftest import PATIENCE_S, Fleet
from fog_common.wire.api.requests import ReadModel
from foglearn.fleet.broker import find_mosquitto
from foglearn.jobs import Job
from support.broker import require_program
from support.rooms import LOCAL_JOB, RARE_ROOM, ROOMS, write_rooms
from support.taps import record_traffic

pytestmark = pytest.mark.slow

ROOMS_BY_NODE = {"agent-1": ROOMS[1:], "agent-2": ROOMS[::2]}


class RoomsFleet(Fleet):
    def start_agent(self, node: str) -> None:
        super().start_agent(node, datasets={"rooms": str(self.folder / f"{node}.csv")} if node in ROOMS_BY_NODE else {})


def test_nodes_with_different_categories_train_one_model_and_the_broker_sees_no_category(tmp_path: Path) -> None:
    require_program("mosquitto", find_mosquitto())
    for node, rooms in ROOMS_BY_NODE.items():
        write_rooms(tmp_path / f"{node}.csv", rooms)
    spec = LOCAL_JOB | {
        "train": {"rounds": 200, "lr": 0.5},
        "evaluation": {"where": "federated"},
        "nodes": {"select": {"names": list(ROOMS_BY_NODE)}},
    }
    with (
        RoomsFleet(tmp_path, len(ROOMS_BY_NODE), broker="mosquitto", sealed=True) as fleet,
        fleet.client(PATIENCE_S) as client,
    ):
        fleet.wait_for_nodes(client, len(ROOMS_BY_NODE) + 1, timeout_s=PATIENCE_S)
        with record_traffic(fleet.broker_config) as traffic:
            job = fleet.submit(client, **spec)
            fleet.in_round(client, job, 2)
            client.request("job.pause", job=job)
            fleet.until(client, job, lambda status: status["state"] == "paused", "paused")
            write_rooms(
                tmp_path / "agent-1.csv", ("hall-late", *ROOMS_BY_NODE["agent-1"])
            )  # its next worker reads a word that the job does not know
            fleet.kill("coordinator")
            fleet.start_coordinator()
            fleet.until(client, job, lambda status: status["state"] == "paused", "paused")
            client.request("job.resume", job=job)
            fleet.finished(client, job)
            model = foglearn.load(Job(client, job, serves=False).result().save(tmp_path / "out"))
            export = {
                "method": {"name": "export"},
                "model": {"registry": "a"},
                "nodes": {"select": {"names": ["agent-2"]}},
            }
            data = client.ask(ReadModel("a")).version.data_keys
            fleet.finished(client, str(client.request("job.submit", spec=export | {"name": "b", "data": data})["job"]))
    assert model.columns[2].words == ROOMS
    scores = model({"room": ROOMS, "temperature": [None, 20, 21], "open": [True] * 3, "at": ["2024-04-01 08:00"] * 3})
    assert [model.classes[best] for best in scores.argmax(1)] == ["empty", "empty", "busy"]
    seen = [*(bytes(message.payload) for message in traffic), *(log.read_bytes() for log in tmp_path.rglob("*.log"))]
    assert any(b"temperature" in content for content in seen)
    assert not [word for word in (*ROOMS, RARE_ROOM, "hall-late") if any(word.encode() in content for content in seen)]
