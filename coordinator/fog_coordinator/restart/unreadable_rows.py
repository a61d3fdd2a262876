"""Decodes the rows of the journal.

The coordinator starts without those that cannot be decoded, and tells the operator what is missing.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from fog_common.wire.api.access_control import AuditEntry, NodeLabels, NodeRecord
from fog_coordinator.alarms.lost_disks import LostDisk
from fog_coordinator.alarms.machine_table import MachineRow
from fog_coordinator.alarms.notifier import WaitingNotice
from fog_coordinator.alarms.records import AlarmRecord
from fog_coordinator.alarms.watch_table import MachinePeriod, SourceWatch
from fog_coordinator.fleet.enrolment import EnrolmentToken
from fog_coordinator.security.revocations import CertificateRow
from fog_coordinator.state.counters import WorkerCountersRow
from fog_coordinator.state.effects import CheckModel, JournalTables, StoredRows
from fog_coordinator.state.jobs.history import ClosedRound, LogLine
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.usage import UsageRow
from fog_coordinator.state.nodes.node import NodeRow
from fog_coordinator.state.retraining import decode_loop

_MSGPACK_TYPES: Final[dict[str, Any]] = {
    "nodes": NodeRow,
    "jobs": Job,
    "rounds": ClosedRound,
    "log": LogLine,
    "counts": WorkerCountersRow,
    "usage": UsageRow,
    "records": NodeRecord,
    "labels": NodeLabels,
    "standings": CertificateRow,
    "tickets": EnrolmentToken,
    "audit": AuditEntry,
    "alarms": AlarmRecord,
    "machines": MachineRow,
    "notices": WaitingNotice,
    "watches": SourceWatch | MachinePeriod,
    "losses": LostDisk,
}
DECODERS: Final[Mapping[str, Callable[[bytes], Any]]] = {
    **{name: msgspec.msgpack.Decoder(row_type).decode for name, row_type in _MSGPACK_TYPES.items()},
    "loops": decode_loop,
    "checks": msgspec.json.Decoder(CheckModel).decode,
}
"""The decoder of each journal table.

"counts" holds the totals of each job's counters, "records" what operators have set for nodes, "loops" the automatic
retraining of served models, "standings" certificates and revocations, "tickets" the tokens with which new nodes enrol,
and "checks" the pending validations of model files.
"""
MAX_REASON_CHARS: Final = 200


def decode_rows(tables: JournalTables) -> tuple[StoredRows, tuple[str, ...]]:
    """Return the readable rows, and a line for an operator about each table that has others.

    Unreadable rows are not deleted from the journal. The rows of a table without a decoder stay bytes.
    """
    stored: StoredRows = defaultdict(dict)
    lines = []
    for name, rows in tables.items():
        decode, failures = DECODERS.get(name, bytes), []
        decoded = stored[name]
        for key, body in rows:
            try:
                decoded[key if len(key) > 1 else key[0]] = decode(body)
            except Exception as error:  # whatever is wrong with one row, the others are read
                failures.append(f"{'/'.join(map(str, key))}: {str(error)[:MAX_REASON_CHARS]}")
        if failures:
            lines.append(
                f"the journal's table {name} has {len(failures)} rows that cannot be read and are left out; "
                f"the first, {failures[0]}"
            )
    return stored, tuple(lines)
