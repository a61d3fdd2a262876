"""Bytes and joules of each round and of a whole job, against the broker's frames and the simulated machines' own
counts.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
import yaml
from msgspec.structs import replace

from fog_agent.shared.config import AgentConfig
from fog_agent.shared.hardware_probes import measure_profile
from fog_common.energy.hardware import BOARDS, LTE
from fog_common.energy.model import EnergyConfig
from fog_common.runtime.effects import HOST_ADDRESSEE, RESULT_ADDRESSEE
from fog_common.transfer import frames
from fog_common.wire.api.jobs import BytesByUse, JobStatus
from fog_common.wire.api.requests import ReadJob
from fog_learning.validation.job_reader import job_from
from fog_sim import worker
from fog_sim.costs import torch_backend
from fog_sim.faults import Fault, Schedule
from fog_sim.links import PRESETS, NodeModel
from fog_sim.shape import shape_for
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.standins.opening import standin_backend
from support.few import tiered_cases
from support.paths import ROOT

MOBILE = replace(PRESETS["lte"], spread=0.0, node=NodeModel(op_overhead_s=0.5))


def start_job(rounds: int = 20, heartbeat_s: float = 5.0) -> tuple[Simulation, str]:
    world = Simulation(3, MOBILE, standin_backend, heartbeat_s=heartbeat_s)
    return world, world.submit({**chaos.JOB, "train": {"rounds": rounds}})


def ended(world: Simulation, name: str) -> JobStatus:
    """The last status, whose rounds add up to its totals."""
    assert world.run(name, 600.0)["state"] == "finished"
    status = world.coordinator.ask(ReadJob(name))
    assert status.history[-1].bytes == sum(row.round_bytes for row in status.history) == status.bytes.total
    assert (
        status.history[-1].joules
        == status.energy_j.value
        == pytest.approx(sum(row.round_joules for row in status.history))
    )
    return status


@pytest.mark.parametrize("heartbeat_s", [0.3, 5.0])
def test_a_round_has_the_frames_that_were_published_in_it_whenever_reports_come(heartbeat_s: float):
    world, name = start_job(heartbeat_s=heartbeat_s)
    published, publish = Counter[int](), world.broker.publish

    def tapped(sender: Any, topic: str, payload: bytes, *more: Any) -> None:
        for each in [
            each for node in world.nodes.values() for each in node.workers.values() if each.connection is sender
        ]:
            published[max([1, *each.core.host.rounds().values()])] += len(payload)
        publish(sender, topic, payload, *more)

    world.broker.publish = tapped
    history = ended(world, name).history
    assert {row.round: row.round_bytes for row in history} == published
    assert {row.counted for row in history} == {"exact"}


@pytest.mark.parametrize("example", tiered_cases(["digits", "gossip", "fog", "fcddt", "fpl"], 3, 3))
def test_rounds_that_do_the_same_cost_the_same(example: str):
    spec = yaml.safe_load((ROOT / "examples" / f"{example}.yaml").read_text())
    spec["train"]["rounds"] = 5
    job = job_from(spec, example)
    world = Simulation(shape_for(job, job.nodes.count or 4), PRESETS["wifi"], torch_backend)
    first, second, third, fourth, last = ended(world, world.submit(spec)).history
    for row, within in (
        (first, 0.5),
        (second, 0.2),
        (fourth, 0.1),
        (last, 0.7),
    ):  # early checkpoints are smaller, and the last one hands the model in
        assert row.round_bytes == pytest.approx(third.round_bytes, rel=within)
        assert row.round_joules == pytest.approx(third.round_joules, rel=within)


def test_a_round_is_pending_until_its_usage_reports_are_complete():
    world, name = start_job()
    shown = []
    world.run(name, 600.0, lambda: shown.extend(world.coordinator.ask(ReadJob(name)).history))
    final = {row.round: row for row in ended(world, name).history}
    assert any(row.counted == "pending" and row.bytes < final[row.round].bytes for row in shown)
    for row in (row for row in shown if row.counted != "pending"):
        assert (row.bytes, row.joules) == (final[row.round].bytes, pytest.approx(final[row.round].joules))


def test_rounds_whose_reports_were_lost_share_their_sum_and_are_marked_as_spread():
    undisturbed = ended(*start_job(60)).history
    world, name = start_job(60)
    world.inject(Schedule([Fault(12.0, "kill_coordinator", "", 12.0)]))
    history = ended(world, name).history
    assert {row.counted for row in history} == {"exact", "spread"} and history[-1].counted == "exact"
    assert history[25].joules == pytest.approx(undisturbed[25].joules, rel=0.1)
    world.coordinator.kill()
    world.coordinator.boot()
    assert world.coordinator.ask(ReadJob(name)).history == history


def test_a_job_that_is_stopped_has_its_open_round_in_the_last_row():
    world, name = start_job(1000)
    world.run(name, 10.0)
    world.coordinator.request("job.stop", job=name)
    assert len(ended(world, name).history) < 30


@pytest.mark.parametrize(("command", "more"), [("job.cancel", {"keep": False}), ("job.pause", {})])
def test_the_last_reports_of_a_job_without_a_result_count_and_are_kept(command: str, more: dict[str, Any]):
    undisturbed = ended(*start_job()).history
    world, name = start_job()
    world.run(name, 9.0)
    workers = [node.workers[name] for node in world.nodes.values()]
    world.coordinator.request(command, job=name, **more)
    world.kernel.run(world.kernel.now + 10.0)
    world.coordinator.kill()
    world.coordinator.boot()
    status = world.coordinator.ask(ReadJob(name))
    assert status.bytes.total == sum(sum(each.core.sent.values()) for each in workers)
    assert [(row.bytes, row.counted) for row in status.history[:4]] == [(row.bytes, "exact") for row in undisturbed[:4]]


@pytest.mark.parametrize("start_s", [0.5, 20.0])
def test_energy_for_training_preparing_and_idling_is_counted_separately(
    start_s: float, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(worker, "WORKER_START_S", start_s)
    world, name = start_job()
    world.run(name, 0.4)
    workers = [node.workers[name] for node in world.nodes.values()]
    status = ended(world, name)
    energy, boards = status.energy_j, [BOARDS["server"], *[BOARDS["pi5"]] * 3]
    rest_w, tail_w = sum(board.idle_w for board in boards), 3 * LTE.tail_w  # heartbeats keep LTE awake
    assert energy.value == pytest.approx(
        sum(each.node.op_joules + each.joules.send + each.joules.receive for each in workers)
    )
    assert (energy.idle, energy.tail) == pytest.approx((rest_w * status.wall_s, tail_w * status.wall_s), rel=0.02)
    waited_j = (rest_w + tail_w) * (status.started_at - status.submitted_at)
    assert energy.preparing == pytest.approx(waited_j + start_s * sum(board.core_w for board in boards), rel=0.03)


def test_a_node_that_starts_anew_is_not_charged_for_its_past():
    world = Simulation(3, MOBILE, standin_backend)
    name = world.submit({**chaos.JOB, "train": {"rounds": 20}}, after_s=300.0)
    world.inject(Schedule([Fault(5.0, "kill_agent", "node-1", 1.0)]))
    status = ended(world, name)
    assert status.energy_j.idle < 1.01 * status.wall_s * sum(node.board.idle_w for node in world.nodes.values())


@pytest.mark.parametrize(("node", "tier", "link"), [("cloud-1", "cloud", "lan"), ("node-1", "edge", "lte")])
def test_an_agent_and_a_simulated_node_have_the_same_watts(node: str, tier: str, link: str, tmp_path):
    world, _ = start_job()
    live = measure_profile(AgentConfig(node=node, tier=tier, energy=EnergyConfig(link=link)), tmp_path, {}, "modelled")
    simulated = world.nodes[node].core.profile
    assert (live.idle_w, live.core_w, live.byte_j) == (simulated.idle_w, simulated.core_w, simulated.byte_j)


@pytest.mark.parametrize("chunk_bytes", [1024, 256 * 1024], ids=["chunks", "inside messages"])
def test_each_byte_has_the_use_that_its_frame_shows(chunk_bytes: int):
    world = Simulation(3, MOBILE, standin_backend, chunk_bytes=chunk_bytes)
    name, seen, publish = world.submit({**chaos.JOB, "train": {"rounds": 4}}), Counter[str](), world.broker.publish
    blobs: dict[tuple[Any, int], str] = {}

    def tapped(sender: Any, topic: str, payload: bytes, *more: Any) -> None:
        if any(each.connection is sender for node in world.nodes.values() for each in node.workers.values()):
            if payload[0] == frames.CHUNK_MAGIC:
                use, inside = (
                    blobs[sender, frames.decode_chunk(payload).number],
                    len(payload) - frames.CHUNK_HEADER_BYTES,
                )
            elif isinstance(offer := frames.decode(payload, len(payload)), frames.Offer):
                use, inside = (
                    {HOST_ADDRESSEE: "copies", RESULT_ADDRESSEE: "result"}.get(offer.to, "payload"),
                    sum(map(len, offer.inline)),
                )
                blobs.update({(sender, part.number): use for part in offer.manifest})
            else:
                use, inside = "acks", 0
            seen[use] += inside
            seen["headers" if use == "payload" else use] += len(payload) - inside
        publish(sender, topic, payload, *more)

    world.broker.publish = tapped
    status = ended(world, name)
    assert set(seen) == {"payload", "headers", "acks", "copies", "result"}
    assert status.byte_parts == BytesByUse(**seen, saved=status.byte_parts.saved)
    assert status.bytes.ideal <= status.byte_parts.payload and status.byte_parts.saved > status.byte_parts.result
