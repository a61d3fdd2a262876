"""Filters out the rows that cannot be decoded from the journal.

The coordinator can then start without them, and tells the operator what is missing.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from fog_coordinator.alarms.lost_disks import decode_lost_disk
from fog_coordinator.alarms.machine_table import decode_machine_row
from fog_coordinator.alarms.notifier import decode_notice
from fog_coordinator.alarms.records import decode_alarm
from fog_coordinator.alarms.watch_table import decode_watch_row
from fog_coordinator.fleet.enrolment import decode_enrolment_token
from fog_coordinator.security.audit import decode_entry
from fog_coordinator.security.revocations import decode_certificate_row
from fog_coordinator.state.counters import decode_worker_counters
from fog_coordinator.state.effects import CheckModel, JournalTables
from fog_coordinator.state.jobs.history import decode_line, decode_round
from fog_coordinator.state.jobs.job import decode_job
from fog_coordinator.state.jobs.usage import decode_usage
from fog_coordinator.state.nodes.node import decode_node
from fog_coordinator.state.nodes.operator_records import decode_labels, decode_record
from fog_coordinator.state.retraining import decode_loop

DECODERS: Final[Mapping[str, Callable[[bytes], Any]]] = {
    "nodes": decode_node,
    "jobs": decode_job,
    "rounds": decode_round,
    "log": decode_line,
    "counts": decode_worker_counters,
    "usage": decode_usage,
    "records": decode_record,
    "labels": decode_labels,
    "loops": decode_loop,
    "standings": decode_certificate_row,
    "tickets": decode_enrolment_token,
    "audit": decode_entry,
    "alarms": decode_alarm,
    "machines": decode_machine_row,
    "notices": decode_notice,
    "watches": decode_watch_row,
    "losses": decode_lost_disk,
    "checks": msgspec.json.Decoder(CheckModel).decode,
}
"""The decoder of each journal table.

"counts" holds the totals of each job's counters, "records" what operators have set for nodes, "loops" the automatic
retraining of served models, "standings" certificates and revocations, "tickets" the tokens with which new nodes enrol,
and "checks" the pending validations of model files.
"""
MAX_REASON_CHARS: Final = 200


def drop_unreadable_rows(tables: JournalTables) -> tuple[JournalTables, tuple[str, ...]]:
    """Return the tables without their unreadable rows, and a line for an operator about each affected table.

    The rows are not deleted from the journal.
    """
    readable_tables = dict(tables)
    lines = []
    for name, decode in DECODERS.items():
        failures: list[tuple[str, str]] = []
        readable_rows = []
        for key, body in tables.get(name, []):
            try:
                decode(body)
            except Exception as error:  # whatever is wrong with one row, the others are read
                failures.append(("/".join(map(str, key)), str(error)[:MAX_REASON_CHARS]))
            else:
                readable_rows.append((key, body))
        if failures:
            readable_tables[name] = readable_rows
            first_key, first_reason = failures[0]
            lines.append(
                f"the journal's table {name} has {len(failures)} rows that cannot be read and are left out; "
                f"the first, {first_key}: {first_reason}"
            )
    return readable_tables, tuple(lines)
