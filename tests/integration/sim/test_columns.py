"""Jobs on a table of words, booleans, times and gaps in a simulated fleet."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

import foglearn
from fog_common.errors import ConfigError
from fog_common.sealing.vocabulary import vocabulary_of
from fog_common.wire.api.requests import FetchResult
from fog_coordinator.registry.model_card import build_model_card
from fog_sim.costs import torch_backend
from fog_sim.identities import WRAPPING_BYTES, SimKeys
from fog_testkit.wiretap import Wiretap
from support.operated import OperatedFleet
from support.rooms import JOB, LOCAL_JOB, RARE_ROOM, ROOMS, write_rooms


@pytest.fixture
def rooms(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    return write_rooms(tmp_path / "rooms" / "rooms.csv")


@pytest.mark.parametrize(("job", "local"), [(JOB, False), (LOCAL_JOB, True)])
def test_the_result_takes_raw_columns(rooms: Path, job: dict[str, Any], local: bool) -> None:
    model = foglearn.simulate(job, 2, local=local).result().load()
    assert (model.features, model.shape, model.columns[2].words) == (("at", "open", "room", "temperature"), (9,), ROOMS)
    rows = {"room": list(ROOMS), "temperature": [None, 20, 21], "open": [True] * 3, "at": ["2024-04-01 08:00"] * 3}
    assert [model.classes[best] for best in model(rows).argmax(1)] == ["empty", "empty", "busy"]
    with pytest.raises(ValueError, match="takes its columns by name"):
        model(torch.zeros(1, 4))


def test_a_column_of_rare_words_ends_the_job_before_it_begins(rooms: Path) -> None:
    write_rooms(rooms, [f"room-{number}" for number in range(20)])
    with pytest.raises(ConfigError, match="column room holds words, but none of them stands in 10"):
        foglearn.simulate(JOB, 2)


@pytest.mark.parametrize("paused", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_the_vocabulary_is_sealed_and_outlives_the_journal(
    rooms: Path, monkeypatch: pytest.MonkeyPatch, paused: bool
) -> None:
    wrap = SimKeys.wrap  # the stand-in leaves its secret readable
    monkeypatch.setattr(SimKeys, "wrap", lambda self, secret, to, context: wrap(self, secret, to, context)[::-1])
    monkeypatch.setattr(SimKeys, "unwrap", lambda self, wrapped, context: wrapped[::-1][WRAPPING_BYTES:])
    world, payloads = OperatedFleet(2, torch_backend, sealed=True), list[bytes]()
    tap = Wiretap()
    world.broker.on_message = lambda topic, payload: payloads.append(tap.expand(topic, bytes(payload)))
    world.start_job(JOB | {"train": {"rounds": 10}})
    before = world.coordinator.core.job_table["a"].job
    if paused:
        world.request("job.pause", job="a")
        world.wait(20.0)
    write_rooms(rooms, ["hall", "porch"])
    world.coordinator.kill()
    world.coordinator.rows = {}
    world.inject_fault("kill_worker", "node-1")
    world.inject_fault("kill_coordinator")
    world.wait_until(lambda: "a" in world.coordinator.core.job_table)
    if paused:
        world.request("job.resume", job="a")
    world.wait_until(lambda: (worker := world.nodes["node-1"].workers.get("a")) and worker.core.phase == "ready")
    assert world.nodes["node-1"].workers["a"].core.desired.inputs == before.inputs
    world.run_to_finish()
    entry = world.coordinator.core.job_table["a"]
    assert vocabulary_of(before.inputs)[2] == ROOMS and (
        build_model_card(entry).inputs,
        build_model_card(entry).outputs,
        entry.job.layout,
    ) == (
        before.inputs,
        2,
        before.layout,
    )
    assert any(b"temperature" in payload for payload in payloads)
    assert not any(word.encode() in payload for word in (*ROOMS, RARE_ROOM) for payload in payloads) and not any(
        ROOMS[0] in line for line in world.log()
    )
    assert not any(vocabulary_of(world.coordinator.ask(FetchResult("a")).model.inputs)), (
        "the request is not signed, so its reply is not sealed"
    )
