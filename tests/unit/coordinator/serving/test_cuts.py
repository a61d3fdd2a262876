"""How the core splits a served model over fake nodes: false reports, a lost journal, and scaling."""

from __future__ import annotations

import cProfile
import random
from dataclasses import dataclass
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from fog_common.wire.api.requests import ReadJob
from fog_common.wire.control.messages import ControlMessage, Desired, WorkerState, encode
from fog_common.wire.serving.deployment import ServingState
from fog_common.wire.serving.split import LinkMeasurement, SegmentChain, SplitState
from fog_common.wire.types import MAX_SAFE_INTEGER
from fog_coordinator.api.prometheus import MetricsExporter
from fog_coordinator.restart.unreadable_rows import DECODERS
from fog_coordinator.serving.split_choice import RETRY_S
from fog_coordinator.serving.split_controller import MAX_URGENT_PER_SWEEP
from fog_coordinator.state.effects import SendToNode
from fog_coordinator.state.serving.splits import MAX_OLDER_CHAINS
from fogctl.show.servers import server_lines
from support.chain import BLOCKS
from support.serving import serving_job, standin_version
from support.stand_ins import CoordinatorWorld, FakeNode


@dataclass
class ReportingNode(FakeNode):
    """A node whose task reports `state`."""

    state: ServingState | None = None

    def _worker(self, name: str, incarnation: int) -> WorkerState:
        worker = super()._worker(name, incarnation)
        return replace(worker, tasks=tuple(replace(task, serving=self.state) for task in worker.tasks))


class LargeWorld(CoordinatorWorld):
    def check_sent_message(self, node: str, message: ControlMessage) -> None:
        """The check reads the job's whole row for each message."""


def split(entries: int = 1, placement: dict[str, Any] | None = None, **keys: Any) -> CoordinatorWorld:
    """Each site has ten entries and an edge node."""
    things = [ReportingNode(f"pi-{number}", "thing", f"site-{number // 10}") for number in range(entries)]
    edges = [ReportingNode(f"edge-{number}", "edge", f"site-{number}") for number in range(-(-entries // 10))]
    world = (CoordinatorWorld if entries == 1 else LargeWorld)(
        *things, *edges, ReportingNode("cloud-1", "cloud", "cloud")
    )
    world.run(1.0)
    world.core.models.add(replace(standin_version(BLOCKS.full_model), exports={"float32": BLOCKS.export}))
    sections = {"method": {"name": "serve", "cut": "b2", **keys}, "nodes": {"select": {"tier": ["thing"]}}}
    world.reply_body(
        "job.submit", spec=serving_job(**sections, **({} if placement is None else {"placement": placement}))
    )
    world.run(4.0 + entries / 100)
    assert all(chains(world, node.name) for node in things)
    return world


def chains(world: CoordinatorWorld, node: str = "pi-0") -> tuple[SegmentChain, ...]:
    return world.nodes[node].jobs["s"].deployment.active.split.chains


def helper(world: CoordinatorWorld) -> str:
    """The node of the chain that pi-0 is to take; '' if it has none."""
    return "".join(hop.task.removeprefix("segment-") for chain in chains(world)[:1] for hop in chain.hops)


def test_a_helper_that_forgets_its_failure_is_not_tried_again_at_once():
    world, tried = split(), []
    for _ in range(int(RETRY_S) + 10):
        for name in ("edge-0", "cloud-1"):
            world.nodes[name].state = ServingState(
                failed_versions={1: "it is not a model"} if chains(world, name) else {}
            )
        tried += [helper(world)] if [helper(world)] != tried[-1:] else []
        world.run(1.0, 0.25)
    assert tried[:4] == ["cloud-1", "edge-0", "", "cloud-1"] and len(tried) <= 6


def test_an_entry_keeps_a_bounded_number_of_chains_whatever_it_reports():
    world, rng, seen = split(cut="auto", placement={"hold_s": 0}), random.Random(0), set()
    links = dict.fromkeys(("segment-edge-0", "segment-cloud-1"), LinkMeasurement(0.0, 1e12))
    for _ in range(25):
        seen |= {chain.key for chain in chains(world)}
        for node in world.nodes.values():
            node.state = ServingState(
                split=SplitState(
                    {1: {block: rng.random() ** 8 for block in range(4)}}, links, draining_chains=tuple(seen)
                )
            )
        world.run(2.0, 0.25)
        assert world.core.validate_state() == []
    assert len(seen) > 2 * MAX_OLDER_CHAINS


@pytest.mark.parametrize("objective", ["latency", "energy"])
def test_extreme_reported_values_raise_no_exception(objective: str):
    world, rng = split(cut="auto", placement={"hold_s": 0, "objective": objective}), random.Random(0)
    amounts, counts = (0.0, 5e-324, 1.0, float(MAX_SAFE_INTEGER)), (0, 1, MAX_SAFE_INTEGER)
    for _ in range(25):
        for node in world.nodes.values():
            block_s = {
                version: {block: rng.choice(amounts) for block in (0, 1, 2, 3, 1000) if rng.random() < 0.9}
                for version in (1, MAX_SAFE_INTEGER)
            }
            links = {
                task: LinkMeasurement(rng.choice(amounts), rng.choice((1.0, 1e12)))
                for task in ("segment-edge-0", "segment-cloud-1", "entry-pi-0", "x")
            }
            keys = (*(chain.key for chain in chains(world)), MAX_SAFE_INTEGER)
            split_state = SplitState(
                block_s,
                links,
                keys[:: rng.choice((1, -1))],
                keys,
                rng.random() < 0.5,
                rng.choice(counts),
                rng.choice(counts),
                "\x1b[2J" * 999,
            )
            node.state = msgspec.convert(
                msgspec.to_builtins(ServingState(rng.choice((1, 1, MAX_SAFE_INTEGER)), (1,), split=split_state)),
                ServingState,
            )
        world.run(1.0, 0.25)
        shown = world.query(ReadJob("s")).serving
        assert "\x1b" not in "".join(server_lines(shown)) and world.core.validate_state() == []
        assert DECODERS["jobs"](world.journal_rows["jobs"]["s",]).serving.split_state.entries and MetricsExporter(
            world.core
        ).collect(world.now, connected=True, rejected={})


def test_a_helper_that_is_selected_becomes_an_entry():
    world = split(cut="b1,b2")
    world.reply_body("node.set", node="edge-0", tier="thing", site="site-0")
    world.run(20.0, 0.25)
    assert world.live_tasks("s")["entry-edge-0"] == "edge-0" and world.core.validate_state() == []


def test_a_helper_that_moves_to_another_site_is_no_longer_used():
    world = split()
    world.reply_body("node.drain", node="cloud-1")
    world.run(3.0, 0.25)
    assert helper(world) == "edge-0"
    world.nodes["edge-0"].site = "elsewhere"
    world.boot("edge-0")
    world.run(10.0, 0.25)
    assert helper(world) == "" and world.core.node_table.get("edge-0").online


@pytest.mark.parametrize("late_s", [0.0, 4.0])
def test_a_lost_journal_takes_neither_chain_nor_fallback_from_an_entry(late_s: float):
    world = split()
    before, world.journal_rows, world.effects = chains(world), {}, []
    cloud = world.nodes.pop("cloud-1")
    world.in_flight.clear()
    world.start_core()
    world.run(late_s)
    world.nodes["cloud-1"] = cloud
    world.run(30.0, 0.25)
    sent = [
        each.message
        for each in world.effects
        if isinstance(each, SendToNode) and each.node == "pi-0" and isinstance(each.message, Desired)
    ]
    assert len(before) == 2 and {job.deployment.active.split.chains for each in sent for job in each.jobs} == {before}


def test_after_a_lost_journal_a_helper_is_told_of_all_its_entries_at_once():
    world = split(20)
    before, world.journal_rows, world.effects = world.nodes["cloud-1"].jobs["s"].placement.tasks, {}, []
    world.start_core()
    world.run(15.0, 0.25)
    sent = [
        each.message
        for each in world.effects
        if isinstance(each, SendToNode) and each.node == "cloud-1" and isinstance(each.message, Desired)
    ]
    assert {len(job.placement.tasks) for each in sent for job in each.jobs} == {len(before)}


def costs(entries: int) -> tuple[float, float, float]:
    """For each entry: (calls until it has a chain, also after a lost journal; bytes sent meanwhile; calls of five
    seconds at rest).
    """
    with cProfile.Profile() as start:
        world = split(entries)
        world.journal_rows = {}
        world.start_core()
        world.run(4.0)
    assert len(world.live_tasks("s")) == len(world.nodes) and world.core.validate_state() == []
    with cProfile.Profile() as rest:
        world.run(5.0)
    sent_bytes = sum(len(encode(effect.message)) for effect in world.effects if isinstance(effect, SendToNode))
    return (
        sum(each.callcount for each in start.getstats()) / entries,
        sent_bytes / entries,
        sum(each.callcount for each in rest.getstats()) / entries,
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "many", [pytest.param(100, marks=pytest.mark.thorough), pytest.param(1000, marks=pytest.mark.slow)]
)
def test_work_and_tables_are_linear_in_the_entries(many: int):
    split()  # imports
    start, *others = (each / few for few, each in zip(costs(20), costs(many), strict=True))
    assert max(others) < 1.3
    # A sweep gives MAX_URGENT_PER_SWEEP entries their first chain, and all nodes send heartbeats meanwhile.
    assert start < 1.2 + 0.08 * many / MAX_URGENT_PER_SWEEP
