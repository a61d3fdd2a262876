"""Bytes and joules of a job by round, summed over the marks of its workers (fog_common.wire.control.usage). Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from fog_common.ids import Id
from fog_common.wire.byte_counters import Planes
from fog_common.wire.control.messages import WorkerState
from fog_common.wire.control.usage import Mark
from fog_common.wire.types import LARGEST, MANY, Amount, Whole
from fog_coordinator.state.effects import Row

MOST_METERS: Final = 16
"""Workers of a node whose bytes are counted apart."""


class SentMeter(Struct):
    """Bytes that one worker has sent. ideal: payload of its tensors, each counted once."""

    sent: Planes = Planes()
    ideal: Whole = 0


class Metering:
    """The only writer of `meters`: `node/incarnation` -> the meter of this worker."""

    def __init__(self, meters: dict[str, SentMeter]) -> None:
        self._meters = meters
        self.payload = 0
        """Bytes of all workers on all planes but control."""
        self.by_node: dict[str, float] = {}
        """The same by node."""
        self._names: dict[str, list[str]] = {}
        for name, meter in meters.items():
            node = name.rpartition("/")[0]
            self._names.setdefault(node, []).append(name)
            self._add(node, meter.sent.payload)

    def update(self, node: str, worker: WorkerState) -> None:
        """Take over the bytes that a worker has sent; sums of one process never fall."""
        name = f"{node}/{worker.incarnation}"
        if name not in self._meters:
            self._names[node] = [*self._fold(node), name]
        meter = self._meters.setdefault(name, SentMeter())
        if worker.sent.with_control >= meter.sent.with_control:
            self._add(node, worker.sent.payload - meter.sent.payload)
            meter.sent = worker.sent
        meter.ideal = max(meter.ideal, worker.ideal_bytes)

    def _add(self, node: str, payload: int) -> None:
        self.payload += payload
        self.by_node[node] = self.by_node.get(node, 0.0) + payload

    def _fold(self, node: str) -> list[str]:
        """Make room for another worker of a node: the oldest one's sums go into those of worker 0, which never runs. Returns the others' names."""
        names = [name for name in self._names.get(node, ()) if not name.endswith("/0")]
        while len(names) >= MOST_METERS:
            gone, past = self._meters.pop(names.pop(0)), self._meters.setdefault(f"{node}/0", SentMeter())
            past.sent, past.ideal = past.sent + gone.sent, min(LARGEST, past.ideal + gone.ideal)
        return names


PAGE: Final = 64
"""Spans of one row of the journal."""
SPARE_SPANS: Final = 10_000
"""Spans beyond two for each closed round, so that made-up rounds fill no memory."""


class UsageSpan(Struct, array_like=True, gc=False):
    """Usage of the rounds `first` to `last`: of one round, unless reports were lost."""

    first: Whole
    last: Whole
    sent_bytes: Whole = 0
    joules: Amount = 0.0


class UsageCursor(Struct, array_like=True):
    """The newest mark of a node's worker that is counted."""

    incarnation: Whole
    number: Whole
    mark: Mark
    training_j: Amount = 0.0


class UsageRow(Struct, omit_defaults=True):
    """A row of the journal: a page of spans, or the rest."""

    spans: Annotated[list[UsageSpan], Meta(max_length=PAGE)] = []
    cursors: Annotated[dict[Id, UsageCursor], Meta(max_length=MANY)] = {}
    joules: Amount = 0.0


decode_usage = msgspec.msgpack.Decoder(UsageRow).decode


class RoundUsage:
    """Memory grows with the rounds and with the nodes, not with their product."""

    def __init__(self, job: str) -> None:
        self._job = job
        self.joules = 0.0
        """Modelled joules of all workers' training, including those of no round yet."""
        self._pages: dict[int, list[UsageSpan]] = {}
        self._spans: dict[tuple[int, int], tuple[int, UsageSpan]] = {}
        """(first, last) -> (page, span)."""
        self._cursors: dict[str, UsageCursor] = {}
        self._changed: set[int] = set()
        """Rows that the journal lacks: pages from 1, and 0 for the rest."""

    def __iter__(self) -> Iterator[UsageSpan]:
        return (span for page in self._pages.values() for span in page)

    def load(self, page: int, body: bytes) -> None:
        row = decode_usage(body)
        if page:
            self._pages[page] = row.spans
            self._spans |= {(span.first, span.last): (page, span) for span in row.spans}
        else:
            self._cursors, self.joules = row.cursors, row.joules

    def update(self, node: str, worker: WorkerState, closed: int) -> None:
        """Count the new marks of a report; one that comes twice or late changes nothing. closed: number of rounds in the history."""
        usage, cursor = worker.usage, self._cursors.get(node)
        if not usage.marks or (cursor is not None and worker.incarnation < cursor.incarnation):
            return
        if cursor is None or worker.incarnation > cursor.incarnation:
            began = max(1, usage.marks[0].round - usage.first)
            cursor = self._cursors[node] = UsageCursor(worker.incarnation, 0, Mark(began, 0, 0.0))
        for number, mark in enumerate(usage.marks, usage.first):
            old = cursor.mark
            if not (cursor.number <= number <= LARGEST and old.sent_bytes <= mark.sent_bytes <= worker.sent.payload and old.joules <= mark.joules):
                continue
            since = old.round if number == usage.first > cursor.number else mark.round
            if (span := self._span(max(1, min(since, mark.round)), max(1, since, mark.round), closed)) is not None:
                span.sent_bytes = min(LARGEST, span.sent_bytes + mark.sent_bytes - old.sent_bytes)
                span.joules = min(LARGEST, span.joules + mark.joules - old.joules)
            cursor.number, cursor.mark = number, mark
        training_j = max(cursor.training_j, usage.training_j, cursor.mark.joules)
        self.joules, cursor.training_j = min(LARGEST, self.joules + training_j - cursor.training_j), training_j
        self._changed.add(0)

    def _span(self, first: int, last: int, closed: int) -> UsageSpan | None:
        """The span that is about to change; None if there is no room for another one."""
        if (first, last) not in self._spans:
            if len(self._spans) >= 2 * closed + SPARE_SPANS:
                return None
            page = next(reversed(self._pages), 1)
            page += len(self._pages.get(page, ())) >= PAGE
            self._pages.setdefault(page, []).append(UsageSpan(first, last))
            self._spans[first, last] = page, self._pages[page][-1]
        page, span = self._spans[first, last]
        self._changed.add(page)
        return span

    def rows(self) -> list[Row]:
        """Rows that changed since the last call, for one transaction."""
        changed, self._changed = sorted(self._changed), set()
        rest = UsageRow(cursors=self._cursors, joules=self.joules)
        return [Row("usage", (self._job, page), msgspec.msgpack.encode(UsageRow(self._pages[page]) if page else rest)) for page in changed]
