"""The journal's record of a version. A live coordinator keeps a copy of each beside the files, so that they outlive the journal. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec import Struct

from fog_common.wire.api.models import ModelVersion
from fog_coordinator.state.effects import Row, Tables

VERSION_ROWS: Final = "versions"
VERSION_COPIES: Final = "version_copies"
"""Loaded like a table, with the keys and bodies of VERSION_ROWS."""


class VersionRecord(Struct, frozen=True):
    revision: int
    """Grows with each change."""
    version: ModelVersion | None
    """None: it was removed, and its number stays taken."""


def record_row(name: str, number: int, record: VersionRecord | None) -> Row:
    return Row(VERSION_ROWS, (name, number), None if record is None else msgspec.json.encode(record))


def loaded_records(tables: Tables) -> Iterator[tuple[str, int, VersionRecord | None, bool]]:
    """(name, number, the newer of row and copy, whether the two differ), in order. The record is None if neither can be read."""
    rows = dict(tables.get(VERSION_ROWS, []))
    copies = dict(tables[VERSION_COPIES]) if VERSION_COPIES in tables else rows
    for key in sorted({*rows, *copies}):
        name, number, bodies = str(key[0]), int(key[1]), dict.fromkeys([rows.get(key, b""), copies.get(key, b"")])
        records = [record for body in bodies if (record := _decoded(body, f"{name}:{number}")) is not None]
        yield name, number, max(records, key=lambda record: record.revision, default=None), len(bodies) > 1


def _decoded(body: bytes, ref: str) -> VersionRecord | None:
    try:
        record = msgspec.json.decode(body, type=VersionRecord)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None
    return record if record.version is None or record.version.ref == ref else None
