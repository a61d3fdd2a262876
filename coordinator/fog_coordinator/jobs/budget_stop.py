"""Stop of a running job that has used up a budget. Pure."""

from __future__ import annotations

from typing import Final

from fog_common.wire.api.states import RUNNING
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.jobs import budgets
from fog_coordinator.state.jobs.job_table import Entry
from fog_learning.job.sections import Budgets

NO_BUDGETS: Final = Budgets()


def spend(now: float, entry: Entry, fleet_state: FleetState, *reporters: str) -> None:
    """Warn when WARN_AT of a budget is used; when all of it is, ask the root for its present model. reporters: nodes with new figures."""
    job = entry.job
    if job.state != RUNNING or job.stop or entry.file.budgets == NO_BUDGETS:
        return
    for use in budgets.nearly_spent(job, entry.file.budgets, entry.tally, now, reporters):
        if use.ratio >= 1.0 and (node := budgets.lone_spender(job, use)):
            job.spender = node
            fleet_state.log(
                now, job, f"{node} is removed from the job, which continues: according to this node's reports alone, the job used {use.text}"
            )
            fleet_state.write(job)
            fleet_state.touch(now, job)
            return
        if use.ratio >= 1.0:
            fleet_state.stop(now, job, f"stopped, it used {use.text}")
            return
        if use.name not in job.warned:
            job.warned.add(use.name)
            fleet_state.log(now, job, f"warning: it used {use.text}; at 100 % it stops")
            fleet_state.write_soon(now, job)
