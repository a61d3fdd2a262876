"""A server with many trainers adds their updates in batches, and refuses the same ones as without."""

from __future__ import annotations

import numpy as np
import pytest
from msgspec.structs import replace

from fog_common.errors import OpError
from fog_common.runtime.machine import Blob, Delivered, Event, OpCompleted, OpFailed, RunOp, TimerFired
from fog_learning.core.arrays import Arrays
from fog_learning.job.sections import Stragglers
from fog_learning.protocols.star.server import Server
from fog_learning.strategies.commands import MAX_BATCHED_UPDATE_BYTES
from fog_learning.strategies.fedavg import accumulate_all
from support.fedavg_steps import peer, started_server, update

TRAINERS = [peer(f"t{slot}", slot) for slot in range(70)]


def runs(server: Server, *events: Event, now: float = 1.0) -> list[RunOp]:
    return [command for event in events for command in server.step(event, now) if isinstance(command, RunOp)]


def updates(count: int) -> list[Event]:
    return [Delivered(f"t{slot}", update(slot)) for slot in range(count)]


def test_the_mean_waits_for_all_batches_and_a_bad_update_costs_only_itself():
    server = started_server(*TRAINERS)
    first, second = runs(server, *updates(70))
    singles = runs(server, OpFailed(first.tag, "NaN"), OpCompleted(second.tag))
    assert [(run.op, run.refs["add"]) for run in singles] == [
        ("accumulate", update(slot).weights) for slot in range(32)
    ]
    (rest,) = runs(
        server, *(OpFailed(run.tag, "NaN") if run is singles[5] else OpCompleted(run.tag) for run in singles)
    )
    assert [run.numbers["updates"] for run in (first, second, rest)] == [32, 32, 6]
    assert [run.op for run in runs(server, OpCompleted(rest.tag))] == ["mean"]
    assert server.tally.errors_by_slot == {5: "its update was refused: NaN"} and len(server.received_slots[1]) == 69


@pytest.mark.parametrize("good", [True, False])
def test_a_deadline_closes_the_round_with_a_pending_update_only_if_it_is_valid(good: bool):
    server = started_server(*TRAINERS, stragglers=Stragglers(deadline_s=5.0))
    assert runs(server, *updates(1)) == []
    (batch,) = runs(server, TimerFired(), now=5.0)
    (single,) = runs(server, OpFailed(batch.tag, "NaN"), now=5.0)
    runs(server, OpCompleted(single.tag) if good else OpFailed(single.tag, "NaN"), now=5.0)
    assert server.phase == ("averaging" if good else "open")


def test_a_large_update_is_added_at_once():
    large = replace(update(0), weights=Blob("~large", MAX_BATCHED_UPDATE_BYTES + 1))
    assert [run.op for run in runs(started_server(*TRAINERS), Delivered("t0", large))] == ["accumulate"]


def test_a_batch_that_fails_leaves_the_sum_unchanged():
    one, bad = (Arrays({"w": np.full(2, value, np.float32)}) for value in (1.0, np.nan))
    inputs, numbers = {"like": one, "add0": one, "add1": one}, {"updates": 2, "n0": 2, "n1": 3, "without": ""}
    total = accumulate_all(None, "", inputs, numbers)[0]["sum"]
    with pytest.raises(OpError, match="NaN"):
        accumulate_all(None, "", {**inputs, "sum": total, "add1": bad}, numbers)
    assert (total["w"].tolist(), float(total["#n"])) == ([5.0, 5.0], 5.0)
