"""The coordinator's account of the bytes and joules that a job uses, in total and by round.

Workers report cumulative usage snapshots (`fog_common.wire.control.usage`), and the growth from one snapshot to the
next is added to its round. A worker counts from zero again with each incarnation. The totals are stored as rows of the
journal.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct, field

from fog_common.ids import Id
from fog_common.wire.byte_counters import BytesByPlane
from fog_common.wire.control.messages import WorkerState
from fog_common.wire.control.usage import UsageSnapshot
from fog_common.wire.types import MAX_SAFE_INTEGER, FleetItemsBy, NonNegativeFloat, NonNegativeInt
from fog_coordinator.state.effects import JournalRow

MAX_METERS_PER_NODE: Final = 16
"""How many successive workers of a node have their bytes counted separately."""


class SentMeter(Struct):
    """The bytes that one worker has sent. `ideal_bytes` is the payload of its tensors, each counted once."""

    sent: BytesByPlane = BytesByPlane()
    """The bytes by plane (kind of traffic). Its `payload` leaves out control messages."""
    ideal_bytes: NonNegativeInt = field(default=0, name="ideal")


class TrafficMeters:
    """Updates `Job.meters`, which has a meter for each `node/incarnation`, and keeps totals. Nothing else writes it."""

    def __init__(self, meters: dict[str, SentMeter]) -> None:
        self._meters = meters
        self.payload_bytes = 0
        """The bytes that all workers have sent, without control traffic."""
        self.by_node: dict[str, float] = {}
        """The same total for each node."""
        self._meter_names: dict[str, list[str]] = {}
        for name, meter in meters.items():
            node = name.rpartition("/")[0]
            self._meter_names.setdefault(node, []).append(name)
            self._add(node, meter.sent.payload)

    def update(self, node: str, worker: WorkerState) -> None:
        """Record the bytes that a worker has sent. The totals of one process never decrease."""
        name = f"{node}/{worker.incarnation}"
        if name not in self._meters:
            self._meter_names[node] = [*self._merge_oldest_meters(node), name]
        meter = self._meters.setdefault(name, SentMeter())
        if worker.sent.payload_and_control_bytes >= meter.sent.payload_and_control_bytes:
            self._add(node, worker.sent.payload - meter.sent.payload)
            meter.sent = worker.sent
        meter.ideal_bytes = max(meter.ideal_bytes, worker.ideal_bytes)

    def _add(self, node: str, payload: int) -> None:
        self.payload_bytes += payload
        self.by_node[node] = self.by_node.get(node, 0.0) + payload

    def _merge_oldest_meters(self, node: str) -> list[str]:
        """Make room for another worker of a node, and return the names of the meters that remain separate.

        The oldest meters are merged into that of incarnation 0, which never runs.
        """
        names = [name for name in self._meter_names.get(node, ()) if not name.endswith("/0")]
        while len(names) >= MAX_METERS_PER_NODE:
            oldest = self._meters.pop(names.pop(0))
            merged = self._meters.setdefault(f"{node}/0", SentMeter())
            merged.sent = merged.sent + oldest.sent
            merged.ideal_bytes = min(MAX_SAFE_INTEGER, merged.ideal_bytes + oldest.ideal_bytes)
        return names


SPANS_PER_PAGE: Final = 64
MAX_EXTRA_SPANS: Final = 10_000
"""The spans allowed beyond two per completed round, so that invented rounds cannot fill the memory."""


class UsageSpan(Struct, array_like=True, gc=False):
    """The usage of the rounds `first` to `last`. That is a single round, unless reports were lost."""

    first: NonNegativeInt
    last: NonNegativeInt
    sent_bytes: NonNegativeInt = 0
    joules: NonNegativeFloat = 0.0


class UsageCursor(Struct, array_like=True):
    """The newest snapshot of a node's worker that has been counted."""

    incarnation: NonNegativeInt
    snapshot_number: NonNegativeInt
    snapshot: UsageSnapshot
    training_j: NonNegativeFloat = 0.0
    """The worker's joules of training that have been added to the job's total."""


class UsageRow(Struct, omit_defaults=True):
    """A row of the journal. Row 0 has the cursors and the total joules, and each later row has a page of spans."""

    spans: Annotated[list[UsageSpan], Meta(max_length=SPANS_PER_PAGE)] = []
    cursors: FleetItemsBy[Id, UsageCursor] = {}
    joules: NonNegativeFloat = 0.0


class RoundUsage:
    """A job's usage by round. Its memory grows with the rounds and with the nodes, but not with their product."""

    def __init__(self, job: str) -> None:
        self._job = job
        self.joules = 0.0
        """The estimated joules of all workers' training, including those not yet attributed to a round."""
        self._pages: dict[int, list[UsageSpan]] = {}
        self._spans: dict[tuple[int, int], tuple[int, UsageSpan]] = {}
        """Each span with its page, by (first, last)."""
        self._cursors: dict[str, UsageCursor] = {}
        self._dirty_pages: set[int] = set()
        """The rows that have changed since they were written. Pages count from 1, and 0 is the summary row."""

    def __iter__(self) -> Iterator[UsageSpan]:
        return (span for page in self._pages.values() for span in page)

    def load(self, page: int, row: UsageRow) -> None:
        if page:
            self._pages[page] = row.spans
            self._spans |= {(span.first, span.last): (page, span) for span in row.spans}
        else:
            self._cursors = row.cursors
            self.joules = row.joules

    def update(self, node: str, worker: WorkerState, closed_rounds: int) -> None:
        """Count the new snapshots in a worker's report. One that is repeated or late changes nothing.

        `closed_rounds` is the number of the job's completed rounds, which limits the number of spans.
        """
        usage = worker.usage
        cursor = self._cursors.get(node)
        if not usage.snapshots or (cursor is not None and worker.incarnation < cursor.incarnation):
            return
        if cursor is None or worker.incarnation > cursor.incarnation:
            # `first_index` counts the snapshots that the worker took before those in this report. Its first round is
            # estimated as if it had taken one in each round.
            first_round = max(1, usage.snapshots[0].round - usage.first_index)
            cursor = self._cursors[node] = UsageCursor(worker.incarnation, 0, UsageSnapshot(first_round, 0, 0.0))
        for snapshot_number, snapshot in enumerate(usage.snapshots, usage.first_index):
            previous = cursor.snapshot
            follows_previous = (
                cursor.snapshot_number <= snapshot_number <= MAX_SAFE_INTEGER
                and previous.sent_bytes <= snapshot.sent_bytes <= worker.sent.payload
                and previous.joules <= snapshot.joules
            )
            if not follows_previous:
                continue
            # After a lost report, the growth belongs to all rounds since the previous snapshot.
            follows_lost_report = snapshot_number == usage.first_index and snapshot_number > cursor.snapshot_number
            since_round = previous.round if follows_lost_report else snapshot.round
            first = max(1, min(since_round, snapshot.round))
            last = max(1, since_round, snapshot.round)
            span = self._span_to_update(first, last, closed_rounds)
            if span is not None:
                span.sent_bytes = min(MAX_SAFE_INTEGER, span.sent_bytes + snapshot.sent_bytes - previous.sent_bytes)
                span.joules = min(MAX_SAFE_INTEGER, span.joules + snapshot.joules - previous.joules)
            cursor.snapshot_number = snapshot_number
            cursor.snapshot = snapshot
        training_j = max(cursor.training_j, usage.training_j, cursor.snapshot.joules)
        self.joules = min(MAX_SAFE_INTEGER, self.joules + training_j - cursor.training_j)
        cursor.training_j = training_j
        self._dirty_pages.add(0)

    def _span_to_update(self, first: int, last: int, closed_rounds: int) -> UsageSpan | None:
        """Find or create a span and mark its page as changed. Return None if there is no room for a new one."""
        if (first, last) not in self._spans:
            if len(self._spans) >= 2 * closed_rounds + MAX_EXTRA_SPANS:
                return None
            page = next(reversed(self._pages), 1)
            if len(self._pages.get(page, ())) >= SPANS_PER_PAGE:
                page += 1
            self._pages.setdefault(page, []).append(UsageSpan(first, last))
            self._spans[first, last] = page, self._pages[page][-1]
        page, span = self._spans[first, last]
        self._dirty_pages.add(page)
        return span

    def rename(self, job: str) -> None:
        """Take the job's new id, under which all rows have yet to be written."""
        self._job = job
        self._dirty_pages = {0, *self._pages}

    def take_changed_rows(self) -> list[JournalRow]:
        """Return the rows that have changed since the last call, to be written in one transaction."""
        changed, self._dirty_pages = sorted(self._dirty_pages), set()
        summary_row = UsageRow(cursors=self._cursors, joules=self.joules)
        return [
            JournalRow(
                "usage", (self._job, page), msgspec.msgpack.encode(UsageRow(self._pages[page]) if page else summary_row)
            )
            for page in changed
        ]
