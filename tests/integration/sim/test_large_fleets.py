"""A simulated node costs the same in a fleet of any size, and little."""

from __future__ import annotations

import gc
import tracemalloc
from collections import Counter
from functools import partial
from typing import Any

import pytest

from fog_common.errors import TimedOut
from fog_common.wire.control import messages
from fog_sim.costs import OpenBackend, torch_backend
from fog_sim.links import PRESETS, Fleet, LinkModel
from fog_sim.world import START_S, Simulation
from fog_testkit.standins.opening import standin_backend
from fog_testkit.wiretap import Wiretap
from support.lines import lines_by_file, superlinear_files

WITHOUT_MODEL = partial(standin_backend, size=1)
JOB = {"name": "many", "method": {"name": "fedavg", "local_steps": 1}, "model": {"name": "mlp", "hidden": [8]}}


def fleet(nodes: int, backend: OpenBackend = WITHOUT_MODEL) -> Simulation:
    return Simulation(nodes, PRESETS["wifi"], backend)


def finished(world: Simulation, rounds: int = 2) -> dict[str, Any]:
    status = world.run(world.submit({**JOB, "train": {"rounds": rounds}}), 600.0)
    assert [record["updates"] for record in status["history"]] == [len(world.nodes) - 1] * rounds
    return status


@pytest.mark.slow
def test_the_work_per_node_does_not_grow_with_the_fleet():
    def work(nodes: int) -> Counter[str]:
        with lines_by_file(
            "fog_sim", "fog_agent/worker", "fog_common/runtime", "fog_common/transfer", "fog_learning/protocols/star"
        ) as lines:
            finished(fleet(nodes))
        return lines

    assert superlinear_files(work(10), work(80), 8) == {}


@pytest.mark.slow
def test_a_node_takes_at_most_100_kb_beside_its_model():
    def peak_bytes(nodes: int) -> int:
        tracemalloc.start()
        try:
            finished(fleet(nodes))
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    finished(fleet(2))
    assert (peak_bytes(40) - peak_bytes(10)) / 30 <= 100_000


def test_rounds_leave_nothing_for_the_garbage_collector():
    world, default = fleet(3, partial(standin_backend, size=10_000)), gc.get_threshold()
    name = world.submit({**JOB, "train": {"rounds": 1000}})
    before = world.run(name, 1.5)["round"]
    gc.collect(0)
    gc.disable()
    try:
        world.kernel.run(world.kernel.now + 1.0)
        assert gc.collect(0) == 0
    finally:
        gc.enable()
    assert world.status(name)["round"] > before > 0
    assert gc.get_threshold() == default


def test_a_node_reports_only_its_own_rows_of_the_shared_backend():
    world, reported, tap = fleet(3, torch_backend), set[tuple[int, ...]](), Wiretap()

    def record_heartbeat(topic: str, payload: bytes) -> None:
        if topic.endswith("/ctl") and isinstance(
            beat := messages.decode(tap.expand(topic, payload)), messages.Heartbeat
        ):
            reported.update(tuple(worker.examples.rows) for worker in beat.workers if worker.examples is not None)

    world.broker.on_message = record_heartbeat
    finished(world, 1)
    assert reported - {()} == {(0,), (1,), (2,)}


def test_updates_in_batches_give_the_same_weights_sooner(monkeypatch: pytest.MonkeyPatch):
    singly = finished(fleet(11, torch_backend))
    monkeypatch.setattr("fog_learning.strategies.commands.UPDATES_PER_BATCH", 4)
    batched = finished(fleet(11, torch_backend))
    assert batched["digest"] == singly["digest"] and batched["wall_s"] < singly["wall_s"]


def test_the_start_waits_for_nodes_on_slow_links():
    world = Simulation(2, Fleet(link=LinkModel(up_bytes_s=1e6, down_bytes_s=1e6, latency_s=1.5)), WITHOUT_MODEL)
    with pytest.raises(TimedOut, match="only 1 of 3 nodes are online"):
        world.start(START_S)
    world.start(60.0)
    assert START_S < world.kernel.now < 10.0


@pytest.mark.slow
def test_a_thousand_nodes_train_within_their_bound_on_memory():
    from bench import sim_scale
    from bench.bounds import BOUNDS

    _, limit_mb, _ = BOUNDS["sim_1000_mb"]
    assert sim_scale.in_fresh_process(1000, 5, "torch")["peak_mb"] <= limit_mb
