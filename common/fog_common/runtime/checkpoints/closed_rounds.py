"""The records of closed (completed) rounds that the coordinator has not yet acknowledged. Does no I/O.

The job's root keeps this part of the job's history in its checkpoints, which are replicated to another node.

Guarantees:

- Rounds are reported oldest first until the coordinator acknowledges them, and are then forgotten.
- A checkpoint of the root carries all unacknowledged rounds that were closed by then. A root that restarts, or moves to
  its replica holder, therefore still reports them.
- The size of a checkpoint depends on its round, and not on when an acknowledgement arrived. To that end, the newest
  `MAX_ACK_LAG_ROUNDS` rounds stay even if acknowledged, and older ones are pruned `PRUNE_STEP_ROUNDS` at a time. A
  simulated run thus moves the same bytes as a live one, unless the coordinator lags by over `MAX_ACK_LAG_ROUNDS`.
- A checkpoint stays small, because its record holds fewer than `ROUNDS_PER_PAGE` rounds. Older rounds are packed into
  *pages*. A page is an immutable blob that becomes durable with the first checkpoint that refers to it, is replicated
  like any other blob, and is deleted once no checkpoint refers to it.
- Every `PAGE_FAN_IN` pages of one level are merged into one page of the next level. A record therefore lists fewer than
  `PAGE_FAN_IN` pages of each level, at about 75 bytes each.
"""

from __future__ import annotations

from itertools import chain
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from fog_common.errors import WireError
from fog_common.runtime.machine import Blob, RoundRecord
from fog_common.runtime.refs import put_blob
from fog_common.transfer.blobs import Blobs
from fog_common.wire.control.pair_matrix import PackedPairs
from fog_common.wire.control.task_progress import CodecChanges
from fog_common.wire.types import (
    MAX_FLEET_ITEMS,
    AnyFloat,
    ArrivalOrder,
    FleetItems,
    Items,
    NonNegativeFloat,
    NonNegativeInt,
    ShortStr,
    decode_checked,
)

ROUNDS_PER_PAGE: Final = 64
"""The number of rounds in a page of level 0."""
PAGE_FAN_IN: Final = 16
"""How many pages of one level are merged into one."""
PRUNE_STEP_ROUNDS: Final = 16
MAX_ACK_LAG_ROUNDS: Final = 8
MAX_REPORT_ROUNDS: Final = 100
MAX_REPORT_BYTES: Final = 16 * 1024
"""This and `MAX_REPORT_ROUNDS` limit one report, which may always hold one round. Rounds count at their packed size."""


class _Row(Struct, frozen=True, array_like=True, omit_defaults=True):
    """One packed round: a `RoundRecord` without the names of its metrics (`RoundRecord.numbers`), which rows share."""

    round: NonNegativeInt
    closed_at: NonNegativeFloat
    updates: NonNegativeInt
    examples: NonNegativeInt
    names_index: NonNegativeInt
    """The index of the row's metric names in `_Rows.names`."""
    values: Items[AnyFloat]
    slots: Annotated[bytes, Meta(max_length=MAX_FLEET_ITEMS)] = b""
    """A bitmap of the slots that went into the round's model."""
    unchosen: Annotated[bytes, Meta(max_length=MAX_FLEET_ITEMS)] = b""
    """A bitmap of the slots that client sampling left out, or whose updates were deferred to a later round."""
    codecs: CodecChanges = ()


class _Rows(Struct, frozen=True, array_like=True):
    names: FleetItems[tuple[ShortStr, ...]]
    rows: Annotated[tuple[_Row, ...], Meta(max_length=1 << 20)]


class _RowsWithOrders(_Rows, frozen=True):
    """Rows with the order in which each round's updates arrived. Pages of synchronous rounds omit the field."""

    orders: Annotated[tuple[ArrivalOrder, ...], Meta(max_length=1 << 20)] = ()


class _RowsWithPairs(_RowsWithOrders, frozen=True):
    """Rows with a value, such as a similarity, for each pair of slots. It is used only if some round has any."""

    pairs: Annotated[tuple[PackedPairs, ...], Meta(max_length=1 << 20)] = ()


class _Page(Struct, frozen=True, array_like=True):
    last_round: NonNegativeInt
    """The newest round of the page."""
    blob: Blob
    level: NonNegativeInt = 0
    """The page holds `ROUNDS_PER_PAGE * PAGE_FAN_IN**level` rounds."""


class _StoredRounds(Struct, frozen=True, array_like=True):
    """The form in which a checkpoint record holds the rounds."""

    pages: FleetItems[_Page]
    recent: bytes


_encoder = msgspec.msgpack.Encoder()
_rows_decoder = msgspec.msgpack.Decoder(_RowsWithPairs)
_stored_rounds_decoder = msgspec.msgpack.Decoder(_StoredRounds)


class ClosedRounds:
    """The unacknowledged rounds of one root task: the recent ones in memory, and the older ones in pages."""

    def __init__(self, blobs: Blobs, encoded: bytes = b"") -> None:
        """Load the rounds that `to_checkpoint` has encoded, or start without any.

        `blobs` stores the bytes of the pages. Raises `WireError` if `encoded` cannot be read.
        """
        self._blobs = blobs
        self._pages: tuple[_Page, ...] = ()
        self._recent: list[RoundRecord] = []
        self._acked_round = 0
        if encoded:
            stored = decode_checked(_stored_rounds_decoder, encoded, "rounds of a checkpoint")
            self._pages = stored.pages
            self._recent = _unpack_records(stored.recent)

    def add(self, record: RoundRecord) -> None:
        """Add a closed round. A round that is closed again replaces the older record."""
        while self._recent and self._recent[-1].round >= record.round:
            self._recent.pop()
        self._recent.append(record)

    def acknowledge(self, acked_round: int) -> None:
        """Record that the coordinator has durably stored all rounds up to `acked_round`."""
        self._acked_round = max(self._acked_round, acked_round)
        self._pages = tuple(page for page in self._pages if page.last_round > self._acked_round)

    def to_checkpoint(self) -> tuple[bytes, tuple[Blob, ...]]:
        """Return the bytes for a checkpoint record and the pages that they refer to, whose content is in `blobs`."""
        if self._recent:
            lagged_round = self._recent[-1].round - MAX_ACK_LAG_ROUNDS
            prune_up_to = min(self._acked_round, lagged_round // PRUNE_STEP_ROUNDS * PRUNE_STEP_ROUNDS)
            self._recent = [record for record in self._recent if record.round > prune_up_to]
        while len(self._recent) >= ROUNDS_PER_PAGE:
            records, self._recent = self._recent[:ROUNDS_PER_PAGE], self._recent[ROUNDS_PER_PAGE:]
            self._pages = (*self._pages, self._write_page(records, 0))
            self._merge_pages()
        if not self._pages and not self._recent:
            return b"", ()
        return _encoder.encode(_StoredRounds(self._pages, _pack_records(self._recent))), self.pages

    def _write_page(self, records: list[RoundRecord], level: int) -> _Page:
        return _Page(records[-1].round, put_blob(self._blobs, _pack_records(records)), level)

    def _merge_pages(self) -> None:
        """Merge the newest `PAGE_FAN_IN` pages into one for as long as they have the same level."""
        while len(self._pages) >= PAGE_FAN_IN:
            newest = self._pages[-PAGE_FAN_IN:]
            if newest[0].level != newest[-1].level:
                return
            records_by_page = [self._read_page(page) for page in newest]
            if None in records_by_page:
                return  # one page is unavailable at the moment, so none is merged
            records = [record for page_records in records_by_page for record in page_records or ()]
            self._pages = (*self._pages[:-PAGE_FAN_IN], self._write_page(records, newest[0].level + 1))

    @property
    def pages(self) -> tuple[Blob, ...]:
        return tuple(page.blob for page in self._pages)

    def next_report(self, safe_round: int) -> tuple[tuple[RoundRecord, ...], bool]:
        """Return the oldest unacknowledged rounds up to `safe_round`, and whether more are left for another report.

        `safe_round` is the round of the root's newest replicated checkpoint.
        """
        records: list[RoundRecord] = []
        size_bytes = 0
        for batch_records in chain(map(self._read_page, self._pages), [self._recent]):
            if batch_records is None:
                return tuple(records), True
            for record in batch_records:
                if record.round <= self._acked_round:
                    continue
                if record.round > safe_round:
                    return tuple(records), False
                size_bytes += _record_bytes(record)
                if records and (len(records) >= MAX_REPORT_ROUNDS or size_bytes > MAX_REPORT_BYTES):
                    return tuple(records), True
                records.append(record)
        return tuple(records), False

    def all_unacknowledged(self) -> tuple[RoundRecord, ...]:
        paged_records = [record for page in self._pages for record in self._read_page(page) or ()]
        return tuple(record for record in (*paged_records, *self._recent) if record.round > self._acked_round)

    def _read_page(self, page: _Page) -> list[RoundRecord] | None:
        """Return the rounds of a page.

        Return None if its bytes are unavailable at the moment, in which case later rounds must wait. A malformed page
        counts as empty, so that it blocks nothing.
        """
        content = self._blobs.get(page.blob.digest)
        if content is None:
            return None
        try:
            return _unpack_records(bytes(content))
        except WireError:  # written by a node that ran the root earlier
            return []


def encode_rounds(records: list[RoundRecord]) -> bytes:
    """Encode rounds for a checkpoint record, without pages. The root's next checkpoint moves them into pages."""
    return _encoder.encode(_StoredRounds((), _pack_records(records))) if records else b""


def _record_bytes(record: RoundRecord) -> int:
    """Estimate the packed size of a round.

    It allows 24 bytes for the scalar fields, 10 for each entry of the arrival order, and 9 for each metric's float.
    """
    bitmap_bytes = len(record.slots) + len(record.unchosen) + len(record.pairs)
    codec_bytes = sum(len(task) + 1 for change in record.codecs for task in change.tasks)
    return 24 + bitmap_bytes + codec_bytes + 10 * len(record.order) + sum(9 + len(name) for name in record.numbers)


def _pack_records(records: list[RoundRecord]) -> bytes:
    names = sorted({tuple(record.numbers) for record in records})
    index_by_names = {metric_names: index for index, metric_names in enumerate(names)}
    rows = tuple(
        _Row(
            record.round,
            record.closed_at,
            record.updates,
            record.examples,
            index_by_names[tuple(record.numbers)],
            tuple(record.numbers.values()),
            record.slots,
            record.unchosen,
            record.codecs,
        )
        for record in records
    )
    orders = tuple(record.order for record in records)
    pairs = tuple(record.pairs for record in records)
    if any(pairs):
        return _encoder.encode(_RowsWithPairs(tuple(names), rows, orders, pairs))
    if any(orders):
        return _encoder.encode(_RowsWithOrders(tuple(names), rows, orders))
    return _encoder.encode(_Rows(tuple(names), rows))


def _unpack_records(content: bytes) -> list[RoundRecord]:
    """Decode packed rounds. Raises `WireError` if they are malformed."""
    try:
        table = _rows_decoder.decode(content)
        orders = table.orders or [()] * len(table.rows)
        all_pairs = table.pairs or [b""] * len(table.rows)
        return [
            RoundRecord(
                row.round,
                row.closed_at,
                row.updates,
                row.examples,
                dict(zip(table.names[row.names_index], row.values, strict=True)),
                row.slots,
                row.unchosen,
                order,
                pairs,
                row.codecs,
            )
            for row, order, pairs in zip(table.rows, orders, all_pairs, strict=True)
        ]
    except (msgspec.MsgspecError, ValueError, IndexError) as error:
        raise WireError(f"closed rounds: {error}") from None
