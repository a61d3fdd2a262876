"""Pauses a training job for as long as one of its nodes waits for an upgrade. Does no I/O.

Going on without that node would train the model on the data of whichever nodes were upgraded first.
"""

from __future__ import annotations

from typing import Final

from fog_common.wire.api.states import PAUSED, PLACED_STATES
from fog_common.wire.protocol import PROTOCOL
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.jobs import pausing
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable

PAUSED_FOR_UPGRADE: Final = "paused for the upgrade of its nodes"


def outdated_nodes(job: Job, node_table: NodeTable) -> list[Node]:
    """Return the job's nodes that last announced another protocol, connected or not."""
    names = {name for each in job.assignments for name in (each.node, each.checkpoint_source)}
    nodes = node_table.known(sorted(names))
    return [node for node in nodes if node.protocol != PROTOCOL and not node.revoked]


def uninformed_nodes(job: Job, node_table: NodeTable) -> list[str]:
    """Return the job's nodes that are connected, and yet learn of no change to it."""
    if not node_table.needing_upgrade:
        return []
    return [node.node for node in outdated_nodes(job, node_table) if node.needs_upgrade]


def pause_or_resume(now: float, fleet_state: FleetState) -> None:
    """A paused job also waits for an outdated node that is away, as each is during its upgrade."""
    node_table = fleet_state.node_table
    for job in [job for job in fleet_state.job_table.live_jobs if not job.serves]:
        if job.state in PLACED_STATES and uninformed_nodes(job, node_table):
            pausing.pause(now, job, fleet_state, PAUSED_FOR_UPGRADE)
        elif (job.state, job.reason) == (PAUSED, PAUSED_FOR_UPGRADE) and not outdated_nodes(job, node_table):
            pausing.resume(now, job, fleet_state, "resumed, as its nodes are upgraded")
            fleet_state.schedule_admission(now)
