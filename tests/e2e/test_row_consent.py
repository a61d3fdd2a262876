"""Real agents on a real broker: a tap that records all messages and knows every row finds none in transit unless the
job, the sender, the receiver and the operator all consent.
"""

from __future__ import annotations

import queue
from collections.abc import Iterator
from itertools import permutations
from typing import Any, Final

import numpy as np
import pytest

from e2e.conftest import PATIENCE_S, Fleet
from fog_common.bus.base import BrokerConfig, BusEvent, Received
from fog_common.bus.mqtt import MqttBus
from fog_common.errors import WireError
from fog_common.wire import topics
from foglearn.client import Client
from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program

pytestmark = pytest.mark.slow

NODES: Final = ("agent-1", "agent-2", "agent-3")
KEEPER: Final = "cloud-1"
"""Node of the task that keeps shared rows."""
ALL_PAIRS: Final = {*permutations(NODES, 2)}
DATASET_POLICIES: Final[dict[str, dict[str, Any]]] = {"open": {}, "kept": {"rows_to": {}}, "alone": {"rows_from": {}}}
"""Data set -> the policy of all nodes for it."""
JOB: Final[dict[str, Any]] = {
    "model": {"name": "mlp", "hidden": [4], "input_shape": [1, 8, 8], "classes": 2},
    "train": {"rounds": 12},
    "evaluation": {"where": "none"},
    "nodes": {"select": {"names": list(NODES)}},
}
"""Rows are on their way in the first rounds; the others give slow machines time."""
KINDS: Final[dict[str, dict[str, Any]]] = {
    "moves": {
        "method": {"name": "network_aware", "local_steps": 2, "movement": {"way": "theorem3", "discard": 1e6}},
        "data": {"local": True, "arrive": {"intervals": 24}},
    },
    "shared": {"method": {"name": "fedavg", "local_steps": 2}, "data": {"local": True, "shared": {"part": 0.1}}},
}


class RowTap:
    """rows: content -> node that owns it."""

    def __init__(self, broker: BrokerConfig, rows: dict[bytes, str]) -> None:
        self._rows = rows
        self._events: queue.SimpleQueue[BusEvent] = queue.SimpleQueue()
        self._bus = MqttBus(broker, "tap", self._events.put)
        self._bus.subscribe("#", qos=0)
        self._bus.start()
        self._marks = 0
        self.moved()

    def moved(self) -> set[tuple[str, str]]:
        """(owner, node to which a message with one of its rows went) since the last look."""
        self._marks += 1
        mark, found = f"mark {self._marks}".encode(), set()
        while True:  # the broker keeps the order, so that all that was said before the mark is here when the mark is
            self._bus.publish("tap/mark", mark, qos=1)
            try:
                while True:
                    event = self._events.get(timeout=1.0)
                    if isinstance(event, Received) and event.payload == mark:
                        return found
                    if isinstance(event, Received):
                        found |= self._owners(event.topic, bytes(event.payload))
            except queue.Empty:
                continue

    def _owners(self, topic: str, payload: bytes) -> set[tuple[str, str]]:
        try:
            to = topics.parse(topic).target
        except WireError:
            to = topic
        return {(owner, to) for row, owner in self._rows.items() if row in payload}

    def close(self) -> None:
        self._bus.close()


class LocalFilesFleet(Fleet):
    """Agents with files of their own. The first is slow, so that a plan sends its rows to others."""

    def start_agent(self, node: str) -> None:
        files = {name: str(self.folder / f"{node}-{name}.npz") for name in DATASET_POLICIES if node in NODES}
        self._agent_options = {
            "datasets": files,
            "policy": {"datasets": DATASET_POLICIES},
            "duty": 0.25 if node == NODES[0] else 1.0,
        }
        super().start_agent(node)


@pytest.fixture(scope="module")
def tapped(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[LocalFilesFleet, Client, RowTap]]:
    require_program("mosquitto", find_mosquitto())
    folder, rng, rows = tmp_path_factory.mktemp("rows"), np.random.default_rng(1), dict[bytes, str]()
    for node in NODES:
        for name in DATASET_POLICIES:
            x = rng.integers(0, 256, (240, 8, 8), dtype=np.uint8)
            np.savez(folder / f"{node}-{name}.npz", x=x, y=np.arange(240) % 2)
            rows |= {row.tobytes(): node for row in x}
    with LocalFilesFleet(folder, len(NODES), broker="mosquitto") as fleet, fleet.client() as client:
        tap = RowTap(fleet.broker_config, rows)
        fleet.wait_for_nodes(client, len(NODES) + 1, timeout_s=PATIENCE_S)
        yield fleet, client, tap
        tap.close()


def row_routes(
    tapped: tuple[LocalFilesFleet, Client, RowTap],
    kind: str,
    name: str,
    data: str = "open",
    share: Any = True,
    sees: bool = True,
) -> set[tuple[str, str]]:
    """Run a job and return (owner, receiver) for the rows that moved. `sees`: whether the nodes with data have the
    right to see samples.
    """
    fleet, client, tap = tapped
    for node in NODES:
        changed = {"rights" if sees else "without": ["see_samples"]}
        client.request("node.set", node=node, tier=fleet.tier_of(node), site=fleet.site_of(node), **changed)
    keys = KINDS[kind]
    job = fleet.submit(
        client,
        **{
            **JOB,
            **keys,
            "name": f"{kind}-{name}",
            "data": {**keys["data"], "name": data},
            "privacy": {"share_samples": share},
        },
    )
    fleet.finished(client, job)
    return {(owner, to) for owner, to in tap.moved() if owner != to}


def test_the_tap_finds_rows_that_move_and_rows_that_are_shared(tapped: tuple[LocalFilesFleet, Client, RowTap]):
    found = row_routes(tapped, "moves", "all")
    assert found and found <= ALL_PAIRS
    assert row_routes(tapped, "shared", "all") == {*ALL_PAIRS, *((node, KEEPER) for node in NODES)}


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("refusing", "keys"),
    [
        ("job", {"share": ["agent-9"]}),
        ("sender", {"data": "kept"}),
        ("receiver", {"data": "alone"}),
        ("right", {"sees": False}),
    ],
    ids=["job", "sender", "receiver", "right"],
)
def test_no_row_leaves_its_node_if_any_party_refuses_consent(
    tapped: tuple[LocalFilesFleet, Client, RowTap], kind: str, refusing: str, keys: dict[str, Any]
):
    """A node that has the right may keep the shared rows of others that have not."""
    allowed = {(node, KEEPER) for node in NODES} if (kind, refusing) == ("shared", "right") else set()
    assert row_routes(tapped, kind, refusing, **keys) == allowed
