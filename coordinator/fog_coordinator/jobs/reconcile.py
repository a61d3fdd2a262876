"""The table of a placed job, brought up to date; while the job is prepared, also whether it can begin. Pure."""

from __future__ import annotations

from collections.abc import Collection
from itertools import chain

from fog_common.errors import ConfigError
from fog_common.wire.api.states import FAILED, PLACED, PREPARING, RUNNING
from fog_common.wire.types import FEW
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.jobs import admission
from fog_coordinator.jobs.pausing import go_on
from fog_coordinator.jobs.replan import replan
from fog_coordinator.jobs.tree_changes import regroup
from fog_coordinator.moves.moves import place_root_elsewhere
from fog_coordinator.moves.next_view import settle
from fog_coordinator.preflight.consistency import agree, lost_columns, note_scales
from fog_coordinator.preflight.flower import strategy_note, take_flower_strategy
from fog_coordinator.preflight.frozen_base import agree_on_base
from fog_coordinator.preflight.privacy import privacy_problems
from fog_coordinator.preflight.readiness import deserted, missing, preflight
from fog_coordinator.preflight.vocabulary import encoded_inputs, note_layout
from fog_coordinator.serving.lifecycle import admit_services, begin_service
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import Entry
from fog_coordinator.state.problem_texts import cut
from fog_learning.core.registry import plan_of


class Settling:
    """Starts waiting jobs, runs their preflight, and keeps the tables of placed jobs in line with their nodes."""

    def __init__(self, fleet_state: FleetState) -> None:
        self._fleet_state = fleet_state

    def admit(self, now: float) -> None:
        """Start waiting jobs in the order of submission; a job that still waits keeps its claim on the nodes that it needs."""
        fleet_state = self._fleet_state
        fleet_state.admit_at = None
        for job, news in chain(admit_services(now, fleet_state), admission.admit(now, fleet_state.book, fleet_state.registry, fleet_state.rules)):
            fleet_state.log(now, job, news)
            fleet_state.write(job)
            if job.state == PREPARING:
                self.settle(now, job)

    def settle(self, now: float, job: Job, nodes: Collection[str] = ()) -> None:
        """Bring a placed job's table up to date; in PREPARING also see whether it can begin. nodes: those that have changed."""
        entry, fleet_state = self._fleet_state.book[job.id], self._fleet_state
        if job.sealed and fleet_state.desk.has_other_members(job, job.participants() if entry.unsettled is None else nodes):
            fleet_state.index(now, job)
        if job.state not in PLACED or fleet_state.desk.is_behind(job) or (job.state == PREPARING and not self._preflight(now, entry)):
            entry.unsettled = None
            return
        if entry.round_closed:
            entry.round_closed = False
            regroup(now, entry, fleet_state)
        seats = job.seating.in_order([*entry.watched, *(seat for node in nodes for seat in job.seating.on(node))])
        note_scales(job, fleet_state.registry, {seat.node for seat in seats})
        if job.state == RUNNING and not job.serves and (why := deserted(job, fleet_state.registry)):
            fleet_state.end(now, job, FAILED, why)
            return
        raised, events = settle(now, job, fleet_state.registry, fleet_state.rules, fleet_state.busy_beside(job), seats)
        for text in events:
            fleet_state.log(now, job, text)
        if raised or events:
            fleet_state.write(job)
        root = job.seat(job.root)
        if raised and root is not None and root.since == job.view:
            entry.history.seen = 0
        unsettled = [seat for seat in seats if not seat.at_rest or self._leaves(seat.node)]
        places = [
            (seat.task, seat.successor, seat.fetch, leaving)
            for seat in unsettled
            if (leaving := list(filter(self._leaves, seat.nodes))) or seat.successor or seat.fetch
        ]
        if (indexed := (job.state, job.view, places)) != entry.indexed:
            fleet_state.index(now, job)
        entry.unsettled, entry.indexed = unsettled, indexed

    def _leaves(self, name: str) -> bool:
        node = self._fleet_state.registry.get(name)
        return node is not None and node.leaving

    def _refuse(self, now: float, entry: Entry, problems: list[str]) -> bool:
        """End a job that cannot begin; returns False, as `_preflight` does then."""
        entry.job.problems, entry.job.refused = [cut(text) for text in problems[:FEW]], True
        self._fleet_state.end(now, entry.job, FAILED, "; ".join(problems))
        return False

    def _preflight(self, now: float, entry: Entry) -> bool:
        """False if the job ended here."""
        job, fleet_state = entry.job, self._fleet_state
        if not job.view:
            return True
        if job.serves or job.under_way:
            (begin_service if job.serves else go_on)(now, job, fleet_state)
            return True
        if entry.file.privacy.protects and (problems := privacy_problems(job, entry.file, fleet_state.registry)):
            return self._refuse(now, entry, problems)
        pending, problems = preflight(job, fleet_state.registry)
        if problems and (text := place_root_elsewhere(job, fleet_state.registry, fleet_state.busy_beside(job))):
            fleet_state.raise_view(now, job, text)
            return True
        if problems and not any(item.online for item in pending):
            return self._refuse(now, entry, problems)
        without = missing(now, job, entry.file, pending, fleet_state.rules)
        if without is not None and not problems:
            if text := replan(job, entry.file, entry.method, fleet_state.registry, fleet_state.busy_beside(job)):
                fleet_state.raise_view(now, job, text)  # the workers' job file has changed, if not their table
                return True
            try:
                if amended := take_flower_strategy(entry, fleet_state.registry):
                    fleet_state.raise_view(now, job, amended)
                    return True
                job.inputs = job.inputs or encoded_inputs(job, fleet_state.registry, fleet_state.credentials.keys)
            except ConfigError as error:
                return self._refuse(now, entry, [str(error)])
            job.state, job.since, job.started_at, job.why = RUNNING, now, now, ""
            job.ends = {}
            agree(job, fleet_state.registry)
            note_layout(entry)
            if (text := agree_on_base(job, fleet_state.registry)) and not entry.method.shared(plan_of(entry.file)[1]):
                fleet_state.log(now, job, text)  # with `method.layers` the base decides nothing about what travels
            for text in lost_columns(job, fleet_state.registry):
                fleet_state.log(now, job, text)
            nodes = len(job.participants())
            passed = f"{nodes - len(without)} of {nodes} nodes, without {', '.join(without)}" if without else f"{nodes} nodes"
            fleet_state.log(now, job, f"preflight passed on {passed}: {'training' if job.rounds else 'the job'} begins{strategy_note(entry)}")
        return True
