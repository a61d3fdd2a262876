"""The effects of a revocation on a node and its jobs (ADR 35). Pure."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from fog_common.wire.api.states import PLACED
from fog_common.wire.control.messages import Desired
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.jobs.reconcile import Settling
from fog_coordinator.jobs.watchdog import Watchdog
from fog_coordinator.moves.recovery import newest
from fog_coordinator.serving.members import review
from fog_coordinator.state.effects import Tell
from fog_coordinator.state.jobs.job import Job

LAST_WORD: Final = Desired(0, "", revoked=True)
"""What a revoked node is told, so that an honest one stops. An agent takes it for the word of a later coordinator process, and so
ignores any Desired that is still on its way."""


def revoke(now: float, name: str, operator: str, fleet_state: FleetState, watchdog: Watchdog) -> None:
    """The node loses all rights and counts as gone for long. Its jobs have new tables on return, and nothing that it has saved is used."""
    registry = fleet_state.registry
    fleet_state.revocations.revoke(name, operator)
    if (record := registry.records.get(name)) is not None:
        fleet_state.record(name, replace(record, rights=()))
    if (node := registry.get(name)) is not None:
        if node.holder is not None:
            fleet_state.revocations.issued(node.holder)
        fleet_state.out.emit(Tell(name, node.profile.site, LAST_WORD))
        registry.shut_out(now, node)
        fleet_state.out.write(node.row())
        watchdog.node_changed(now, node)
    for entry in list(fleet_state.book.live):
        job = entry.job
        involved, view = job.involves(name), job.view
        if involved:
            fleet_state.log(now, job, f"{name} was revoked by {operator}")
        _forget_saves(now, job, name, fleet_state)
        if involved and job.serves:
            review(now, entry, registry.besides(job.roster), fleet_state)
        if involved:
            entry.unsettled = None
            Settling(fleet_state).settle(now, job, [name])
        if involved and job.state in PLACED and job.view == view > 0:
            fleet_state.raise_view(now, job, f"the other nodes refuse {name} from now on")
        fleet_state.write(job)
    fleet_state.tell_changed(now)


def _forget_saves(now: float, job: Job, name: str, fleet_state: FleetState) -> None:
    """A task that fetches its Save from the node asks the node with the newest other one, or begins anew."""
    for places in job.saves.values():
        places.pop(name, None)
    job.buddies = {task: buddy for task, buddy in job.buddies.items() if buddy != name}
    for seat in job.seats:
        if seat.fetch != name:
            continue
        seat.fetch = ""
        if not seat.fetched:
            source = newest({node: labels[-1] for node, labels in job.saves.get(seat.task, {}).items() if labels})
            seat.fetch, seat.last = source if source != seat.node else "", ("", seat.last[1])  # a new instance: the host asks again
            fleet_state.log(
                now, job, f"{seat.task} {f'is restored from {source}' if source else 'restarts from scratch'}: its latest checkpoint is on {name}"
            )
        seat.fetched = False
        job.seating.note(seat)
