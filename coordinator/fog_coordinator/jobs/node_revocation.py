"""Carries out an operator's order to revoke a node, which bars it from the system and removes it from its jobs.

Each of those jobs gets a new placement table with a higher version number, its view, so that the other nodes refuse the
revoked one. See ADR 35. This module does no I/O: messages and database writes are queued in `fleet_state.effects`.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from fog_common.wire.api.states import PLACED_STATES
from fog_common.wire.control.messages import Desired
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.jobs.reconcile import Reconciler
from fog_coordinator.jobs.watchdog import Watchdog
from fog_coordinator.moves.recovery import newest_holder
from fog_coordinator.serving.members import update_members
from fog_coordinator.state.effects import SendToNode
from fog_coordinator.state.jobs.job import Job

REVOKED_DESIRED: Final = Desired(0, "", revoked=True)
"""The desired state that a revoked node is sent, so that an honest one stops.

A Desired message lists all that a node should run. It starts with a sequence number and the id of the coordinator's
process. The empty id looks to the node like a restarted coordinator, so it ignores any earlier Desired that is still in
transit.
"""


def revoke(now: float, name: str, operator: str, fleet_state: FleetState, watchdog: Watchdog) -> None:
    """Take all rights from a node, such as to aggregate, and treat it as if it had been gone for a long time.

    When this returns, the node's jobs have new placement tables, and no checkpoint on the node will be used.
    """
    node_table = fleet_state.node_table
    fleet_state.revocations.revoke(name, operator)
    if (record := node_table.records.get(name)) is not None:
        fleet_state.set_node_record(name, replace(record, rights=()))
    if (node := node_table.get(name)) is not None:
        if node.certificate_holder is not None:
            fleet_state.revocations.record_certificate(node.certificate_holder)
        fleet_state.effects.emit(SendToNode(name, node.profile.site, REVOKED_DESIRED))
        node_table.mark_revoked(now, node)
        fleet_state.effects.write(node.row())
        watchdog.on_node_changed(now, node)
    for entry in list(fleet_state.job_table.live):
        job = entry.job
        involved = job.involves(name)
        old_view = job.view
        if involved:
            fleet_state.log(now, job, f"{name} was revoked by {operator}")
        _forget_checkpoints(now, job, name, fleet_state)
        if involved:
            if job.serves:  # it drops the node. Nodes that are not in its `roster` yet may join instead
                update_members(now, entry, node_table.all_except(job.roster), fleet_state)
            entry.unsettled_assignments = None  # makes the reconciler examine all assignments
            Reconciler(fleet_state).reconcile(now, job, [name])
            # If the job has a table, and nothing above has changed that, issue a new one anyway.
            if job.state in PLACED_STATES and job.view == old_view > 0:
                fleet_state.raise_view(now, job, f"the other nodes refuse {name} from now on")
        fleet_state.write_job(job)
    fleet_state.send_changed_desired(now)


def _forget_checkpoints(now: float, job: Job, name: str, fleet_state: FleetState) -> None:
    """Forget the job's checkpoints and replicas on the node.

    A task that was fetching its checkpoint from there asks the node with the newest other one, or restarts from
    scratch.
    """
    for labels_by_node in job.checkpoints.values():
        labels_by_node.pop(name, None)
    job.replica_holders = {
        task: replica_holder for task, replica_holder in job.replica_holders.items() if replica_holder != name
    }
    for assignment in job.assignments:
        if assignment.checkpoint_source != name:
            continue
        assignment.checkpoint_source = ""
        if not assignment.checkpoint_fetched:
            # Labels are the numbers of a task's checkpoints, in ascending order.
            labels_by_node = job.checkpoints.get(assignment.task, {})
            source = newest_holder({node: labels[-1] for node, labels in labels_by_node.items() if labels})
            assignment.fetch_anew(source)
            action = f"is restored from {source}" if source else "restarts from scratch"
            fleet_state.log(now, job, f"{assignment.task} {action}: its latest checkpoint is on {name}")
        assignment.checkpoint_fetched = False
        job.assignment_index.reindex(assignment)
