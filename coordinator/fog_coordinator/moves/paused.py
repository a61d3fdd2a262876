"""The tables that nodes store of a paused job, from which a coordinator without its journal takes the job over (ADR 55). Pure."""

from __future__ import annotations

from msgspec.structs import replace

from fog_common.wire.api.states import PAUSED
from fog_common.wire.held import Pause
from fog_common.wire.inputs import Inputs
from fog_common.wire.messages import DesiredJob
from fog_common.wire.table_delta import header
from fog_coordinator.moves.excerpts import Excerpts
from fog_coordinator.serving.deployment import deployment_of
from fog_coordinator.state.job_table import Entry
from fog_coordinator.state.seal import Seal


class PausedTables:
    """Of one job, as its row in the journal is now. They carry no key, also if the job is sealed."""

    def __init__(self, entry: Entry, excerpts: Excerpts, seal: Seal, inline_rows: int, inputs: Inputs | None) -> None:
        """inputs: of the job, as its nodes are told them."""
        self._inputs = inputs
        job = self._job = entry.job
        self._excerpts, self._seal, self._inline_rows = excerpts, seal, inline_rows
        self._short = Pause(entry.last_round, job.why if job.state == PAUSED else "", job.sealed, job.age_s(job.since))
        moving = (seat.task for seat in job.seats if seat.movable or seat.heir)
        self._long = replace(self._short, stale=dict(job.stale), saves={task: dict(job.saves[task]) for task in moving if task in job.saves})
        self._tables: dict[str, DesiredJob] = {}

    def of(self, node: str) -> DesiredJob | None:
        """None for a node without a task in a job that serves."""
        job = self._job
        if job.serves and not job.seating.on(node):
            return None
        if node not in self._tables:
            excerpt = self._excerpts.of(node)
            table = DesiredJob(
                job=job.id,
                spec=job.told_spec,
                placement=excerpt.placement,
                inputs=self._inputs,
                submitted_at=job.submitted_at,
                user=job.user,
                files=job.files,
                deployment=deployment_of(job, node),
                pause=self._short if excerpt.placement.partial else self._long,
            )
            if job.serves or not excerpt.seal:
                excerpt.seal = self._seal.of(table)
            if not job.serves and len(excerpt.placement.tasks) > self._inline_rows:
                table = replace(table, placement=header(excerpt.placement, self._excerpts.own(node)), delta=excerpt.delta_from(None))
            self._tables[node] = replace(table, seal=excerpt.seal)
        return self._tables[node]
