"""Encodes a long placement table as its difference from a table that the receiver already has (ADR 23).

New and changed rows are stored by column, and the result is compressed. A table is identified by the message
authentication code (`mac`) of the job that contains it.
"""

from __future__ import annotations

import zlib
from functools import lru_cache
from typing import Any, Final

import msgspec
from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_common.errors import WireError
from fog_common.wire.control.messages import DesiredJob, Placement
from fog_common.wire.control.peers import Peer

MAX_UNPACKED_BYTES: Final = 32 << 20
_MAP_FIELDS: Final = ("buddies", "fetch", "places", "terms", "views")
"""The fields of a table that are dictionaries by task or node, and so grow with its rows. All are treated alike."""
_EMPTY_TABLE: Final = Placement("", 0, "", ())


class _Delta(Struct, frozen=True, array_like=True):
    """The difference between two tables. Its values are validated against `Placement` when it is applied."""

    order: list[tuple[int, int]]
    """The rows of the new table, as (start, end) ranges of one list: the old rows, and then those in `columns`."""
    columns: dict[str, list[Any]]
    """For each field of `Peer`, its values in the new and changed rows. None stands for a field that is not set."""
    maps: dict[str, dict[str, Any]]
    """For each of `_MAP_FIELDS`, the entries that differ. None removes an entry."""


def delta_header(table: Placement, local_rows: tuple[Peer, ...]) -> Placement:
    """Return the table that accompanies a delta. It has only the receiver's own rows, and empty dictionaries."""
    return replace(table, tasks=local_rows, **{name: {} for name in _MAP_FIELDS})


def encode_delta(old: Placement | None, new: Placement) -> bytes:
    """Encode the rows and entries in which `new` differs from `old`, or all of them if `old` is None."""
    old = old or _EMPTY_TABLE
    old_indices = {peer: index for index, peer in enumerate(old.tasks)}
    new_rows: list[Peer] = []
    order: list[tuple[int, int]] = []
    for peer in new.tasks:
        if (index := old_indices.get(peer)) is None:
            index = len(old.tasks) + len(new_rows)
            new_rows.append(peer)
        start = index
        extends_last_range = order and order[-1][1] == index
        if extends_last_range:
            start, _ = order.pop()
        order.append((start, index + 1))
    all_columns = {
        name: [None if (value := getattr(peer, name)) is UNSET else value for peer in new_rows]
        for name in Peer.__struct_fields__
    }
    columns = {name: values for name, values in all_columns.items() if any(value is not None for value in values)}
    maps = {
        name: changed for name in _MAP_FIELDS if (changed := _changed_entries(getattr(old, name), getattr(new, name)))
    }
    return zlib.compress(msgspec.msgpack.encode(_Delta(order, columns, maps)))


def expand_table(job: DesiredJob, previous: DesiredJob | None) -> DesiredJob:
    """Return the job with its delta expanded into a full `placement`.

    Args:
        job: The job as it has arrived. Its `delta` applies to the table with the MAC `base_mac`, or to an empty table
            if it names none.
        previous: The job as this node had it before, if it did.

    Raises:
        WireError: The delta is malformed, or was made for another table than that of `previous`.
    """
    if not job.delta:
        return job
    if previous is not None and job.mac and previous.mac == job.mac:
        table = previous.placement
    elif not job.base_mac:
        table = _apply_delta(job, _EMPTY_TABLE)
    elif previous is not None and previous.mac == job.base_mac:
        table = _apply_delta(job, previous.placement)
    else:
        raise WireError("it is a change of a table that is not here")
    return replace(job, placement=table, delta=b"", base_mac="")


def _changed_entries(old: dict[str, Any], new: dict[str, Any]) -> dict[str, Any]:
    return {key: new.get(key) for key in old | new if old.get(key) != new.get(key)}


@lru_cache(maxsize=2)  # the nodes of a simulation then share the rows, of which there may be thousands
def _decode_delta(delta: bytes) -> tuple[_Delta, tuple[Peer, ...]]:
    change = msgspec.msgpack.decode(zlib.decompressobj().decompress(delta, MAX_UNPACKED_BYTES), type=_Delta)
    rows = (zip(change.columns, values, strict=True) for values in zip(*change.columns.values(), strict=True))
    return change, tuple(
        msgspec.convert({name: value for name, value in row if value is not None}, Peer) for row in rows
    )


def _apply_delta(job: DesiredJob, old: Placement) -> Placement:
    try:
        change, new_rows = _decode_delta(job.delta)
        rows = (*old.tasks, *new_rows)
        ranges_are_valid = all(0 <= start < end <= len(rows) for start, end in change.order)
        if not ranges_are_valid or sum(end - start for start, end in change.order) > len(rows):
            raise ValueError("it names rows that it does not have")
        table = {name: value for name, value in msgspec.structs.asdict(job.placement).items() if value is not UNSET}
        table["tasks"] = [peer for start, end in change.order for peer in rows[start:end]]
        for name in _MAP_FIELDS:
            merged = getattr(old, name) | change.maps.get(name, {})
            table[name] = {key: value for key, value in merged.items() if value is not None}
        return msgspec.convert(table, Placement)
    except (zlib.error, msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise WireError(f"it is malformed: {error}") from None
