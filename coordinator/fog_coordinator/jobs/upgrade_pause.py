"""Pauses a training job for as long as one of its nodes waits for an upgrade. Does no I/O.

Going on without that node would train the model on the data of whichever nodes were upgraded first.
"""

from __future__ import annotations

from typing import Final

from fog_common.wire.api.states import PAUSED, PLACED_STATES
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.jobs import pausing

PAUSED_FOR_UPGRADE: Final = "paused until all of its nodes are upgraded; `fogctl status` names them"


def pause_or_resume(now: float, fleet_state: FleetState) -> None:
    outdated = set(fleet_state.node_table.needing_upgrade)
    for job in [entry.job for entry in fleet_state.job_table.live if not entry.job.serves]:
        must_wait = outdated and any({each.node, each.checkpoint_source} & outdated for each in job.assignments)
        if must_wait and job.state in PLACED_STATES:
            pausing.pause(now, job, fleet_state, PAUSED_FOR_UPGRADE)
        elif not must_wait and (job.state, job.reason) == (PAUSED, PAUSED_FOR_UPGRADE):
            pausing.resume(now, job, fleet_state, "resumed, as no node waits for its upgrade")
            fleet_state.schedule_admission(now)
