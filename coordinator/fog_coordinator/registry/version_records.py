"""The journal's record of a version. A live coordinator keeps a copy of each beside the files, so that they outlive the journal. Pure.

Format version 1 had no registry. A record of version 2 has the fields of version 3, without the key `format`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fog_common.compat.formats import FORMAT, FormatError, check_json_format
from fog_common.wire.api.models import ModelVersion
from fog_coordinator.state.effects import JournalRow, JournalTables

VERSION_ROWS: Final = "versions"
VERSION_COPIES: Final = "version_copies"
"""Loaded like a table, with the keys and bodies of VERSION_ROWS."""


class VersionRecord(Struct, frozen=True):
    revision: int
    """Grows with each change."""
    version: ModelVersion | None
    """None: it was removed, and its number stays taken."""
    format: int = FORMAT


def record_row(name: str, number: int, record: VersionRecord | None) -> JournalRow:
    return JournalRow(VERSION_ROWS, (name, number), None if record is None else msgspec.json.encode(record))


def load_records(tables: JournalTables) -> Iterator[tuple[str, int, VersionRecord | FormatError | None, bool]]:
    """(name, number, the newer of row and copy, whether the two differ), in order. The record is None if neither can be read.

    It is the error if either has an unknown format version: the other one may be out of date, and must not replace it.
    """
    rows = dict(tables.get(VERSION_ROWS, []))
    copies = dict(tables[VERSION_COPIES]) if VERSION_COPIES in tables else rows
    for key in sorted({*rows, *copies}):
        name, number, bodies = str(key[0]), int(key[1]), dict.fromkeys([rows.get(key, b""), copies.get(key, b"")])
        try:
            records = [record for body in bodies if (record := _decode_record(body, f"{name}:{number}")) is not None]
        except FormatError as error:
            yield name, number, error, False
        else:
            yield name, number, max(records, key=lambda record: record.revision, default=None), len(bodies) > 1


def _decode_record(body: bytes, ref: str) -> VersionRecord | None:
    check_json_format(f"the record of model {ref}", body)
    try:
        record = msgspec.json.decode(body, type=VersionRecord)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None
    return replace(record, format=FORMAT) if record.version is None or record.version.ref == ref else None
