"""How network links are shown in a node's details and in a job's status."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.wire.api.jobs import JobStatus, LinkBytes
from fog_common.wire.control.link_report import LinkReport, TransferState
from fog_common.wire.control.messages import Announce, Heartbeat, Presence
from fog_coordinator.api.job_status import status
from fog_coordinator.api.nodes import node_details
from fog_coordinator.moves.live_workers import grace_deadline
from fogctl.commands.nodes import node_detail_lines
from fogctl.show.watch import summary_rows
from support.reports import LINK, MeasuringNode
from support.stand_ins import CoordinatorWorld, FakeNode


@dataclass
class Linked(MeasuringNode):
    link: LinkReport = LINK

    def heartbeat(self, now: float) -> Heartbeat:
        return replace(super().heartbeat(now), link=self.link)


def running(*nodes: FakeNode) -> CoordinatorWorld:
    world = CoordinatorWorld(FakeNode("cloud-1", "cloud", "cloud"), *nodes)
    world.run(1.0)
    world.submit()
    world.run(2.0)
    world.train()
    world.run(6.0)
    return world


def status_of(world: CoordinatorWorld) -> JobStatus:
    assert world.core is not None
    return status(world.core, world.now, world.core.job_table["digits"].job)


def test_a_transfer_and_the_link_are_shown_for_the_job_and_for_the_node():
    link = replace(
        LINK,
        absence="the machine rebooted",
        transfers=(TransferState("digits", "cloud-1", True, 1 << 20, 4 << 20, 75.0),),
    )
    world = running(Linked("pi-1", link=link), FakeNode("pi-2"))
    assert ("transfer", "pi-1 sends to cloud-1: 1.0 MiB of 4.0 MiB, about 1 min 15 s left") in summary_rows(
        status_of(world)
    )
    lines = list(node_detail_lines(node_details(world.core, world.now, world.core.node_table.get("pi-1"))))
    first = lines.index("  link: round trip 80 ms, up 256 kbit/s, down 2.0 Mbit/s, 3 reconnections")
    assert lines[first + 1 : first + 4] == [
        "    traffic: 1.0 MiB today, 20.0 MiB of 500.0 MiB this month",
        "    last away because the machine rebooted",
        "    job digits sends to cloud-1: 1.0 MiB of 4.0 MiB, about 1 min 15 s left",
    ]


def test_bytes_that_nodes_do_not_report_are_not_shown_as_zero():
    assert status_of(running(FakeNode("pi-1"), FakeNode("pi-2"))).link_bytes is UNSET
    counts = status_of(running(Linked("pi-1"), FakeNode("pi-2"))).link_bytes
    assert (
        isinstance(counts, LinkBytes)
        and counts.sent > counts.received > 0
        and counts.downloaded == 5000
        and counts.nodes_unreported >= 1
    )


def wait_after_outage(world: CoordinatorWorld, link: LinkReport) -> float:
    """Let pi-1 report this and lose its connection; returns how long the round would wait for it."""
    assert world.core is not None
    node, job = world.core.node_table.get("pi-1"), world.core.job_table["digits"].job
    world.core.on_announce(world.now, Announce("pi-1", "again", node.profile))
    world.core.on_heartbeat(world.now, Heartbeat("pi-1", "again", workers=tuple(node.workers.values()), link=link))
    world.core.on_presence(world.now, Presence("pi-1", "again", online=False))
    return grace_deadline(job, job.assignment_index.on_node("pi-1")[0], node, 0.0, world.core.rules)


SENDING = replace(LINK, transfers=(TransferState("digits", "cloud-1", True, 1, 4),))


@pytest.mark.parametrize(
    ("link", "listening_s", "wait_s"),
    [
        (LINK, 1e4, 10.0),
        (SENDING, 1e4, 120.0),
        (replace(LINK, reconnections=4, recent_outage_s=40.0), 1e4, 80.0),
        (replace(LINK, reconnections=4, recent_outage_s=5000.0), 1e4, 600.0),
        (replace(LINK, reconnections=4, recent_outage_s=420.0), 5.0, 10.0),  # the broker itself was away
    ],
)
def test_a_round_waits_longer_for_a_node_behind_a_bad_link(link: LinkReport, listening_s: float, wait_s: float):
    world = running(Linked("pi-1"), FakeNode("pi-2"))
    world.core.node_table.listening_since = world.now - listening_s
    assert wait_after_outage(world, link) == wait_s


def test_a_link_that_keeps_returning_without_progress_loses_its_long_wait():
    world = running(Linked("pi-1"), FakeNode("pi-2"))
    assert [wait_after_outage(world, SENDING) for _ in range(4)] == [120.0, 120.0, 120.0, 10.0]
    assert wait_after_outage(world, replace(SENDING, transfers=(replace(SENDING.transfers[0], done_bytes=2),))) == 120.0


def test_a_node_at_its_monthly_limit_gets_no_new_job():
    world = CoordinatorWorld(
        FakeNode("cloud-1", "cloud", "cloud"), FakeNode("pi-1"), Linked("pi-2", link=replace(LINK, month_bytes=1 << 40))
    )
    world.run(1.0)
    world.submit()
    world.run(2.0)
    assert "pi-2" not in {task.node for task in status_of(world).tasks}


class ReadOnly(FakeNode):
    @property
    def profile(self):
        return replace(super().profile, has_read_only_disk=True)


def test_a_node_with_a_read_only_disk_gets_no_new_job():
    world = CoordinatorWorld(FakeNode("cloud-1", "cloud", "cloud"), FakeNode("pi-1"), ReadOnly("pi-2"))
    world.run(1.0)
    world.submit()
    world.run(2.0)
    assert {task.node for task in status_of(world).tasks} == {"cloud-1", "pi-1"}
