"""Encodes and loads the records of model versions in the journal. Does no I/O.

A running coordinator also keeps a copy of each record beside the model files, so that the model registry survives the
loss of the journal. Storage format 1 had no registry. A record of format 2 has the fields of format 3, except `format`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fog_common.compat.formats import FORMAT, FormatError, check_json_format
from fog_common.wire.api.models import ModelVersion
from fog_coordinator.state.effects import JournalRow, StoredRows

VERSION_ROWS: Final = "versions"
VERSION_COPIES: Final = "version_copies"
"""The name under which the copies are loaded, like a journal table with the keys and bodies of VERSION_ROWS."""


class VersionRecord(Struct, frozen=True):
    """What is stored about one version of a model, which is referred to as `NAME:N`."""

    revision: int
    """A counter that grows with each change, and decides whether the row or its copy is newer."""
    version: ModelVersion | None
    """The version, or None if it was removed. Its number is never reused."""
    format: int = FORMAT
    """The number of the storage format. The default is the current one."""


def record_row(name: str, number: int, record: VersionRecord | None) -> JournalRow:
    """Return the journal row that stores the record, or that deletes it if `record` is None."""
    return JournalRow(VERSION_ROWS, (name, number), None if record is None else msgspec.json.encode(record))


def load_records(tables: StoredRows) -> Iterator[tuple[str, int, VersionRecord | FormatError | None, bool]]:
    """Yield (name, number, the newer of journal row and copy, whether the two differ) for each version, in order.

    The record is None if neither can be read. If either has an unknown format version, the FormatError takes its place,
    because the readable one may be out of date and must not replace it.
    """
    rows = tables[VERSION_ROWS]
    copies = tables.get(VERSION_COPIES, rows)
    for key in sorted({*rows, *copies}):
        name, number = key
        bodies = dict.fromkeys([rows.get(key, b""), copies.get(key, b"")])  # one item if the two are equal
        try:
            records = [record for body in bodies if (record := _decode_record(body, f"{name}:{number}")) is not None]
        except FormatError as error:
            yield name, number, error, False
        else:
            newest = max(records, key=lambda record: record.revision, default=None)
            yield name, number, newest, len(bodies) > 1


def _decode_record(body: bytes, ref: str) -> VersionRecord | None:
    """Return the record in the current format, or None if it is damaged or is not that of the version `ref`."""
    check_json_format(f"the record of model {ref}", body)
    try:
        record = msgspec.json.decode(body, type=VersionRecord)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None
    return replace(record, format=FORMAT) if record.version is None or record.version.ref == ref else None
