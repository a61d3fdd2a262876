"""Rows of the journal that cannot be read: set aside, so that the coordinator starts without them. Pure."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from fog_coordinator.fleet.enrolment import decode_ticket
from fog_coordinator.security.audit import decode_entry
from fog_coordinator.security.revocations import decode_name
from fog_coordinator.state.counters import decode_tally
from fog_coordinator.state.effects import CheckModel, Tables
from fog_coordinator.state.jobs.history import decode_line, decode_round
from fog_coordinator.state.jobs.job import decode_job
from fog_coordinator.state.jobs.usage import decode_usage
from fog_coordinator.state.nodes.node import decode_node
from fog_coordinator.state.nodes.operator_records import decode_labels, decode_record
from fog_coordinator.state.retraining import decode_loop

READERS: Final[Mapping[str, Callable[[bytes], Any]]] = {
    "nodes": decode_node,
    "jobs": decode_job,
    "rounds": decode_round,
    "log": decode_line,
    "counts": decode_tally,
    "usage": decode_usage,
    "records": decode_record,
    "labels": decode_labels,
    "loops": decode_loop,
    "standings": decode_name,
    "tickets": decode_ticket,
    "audit": decode_entry,
    "checks": msgspec.json.Decoder(CheckModel).decode,
}
LONGEST_WHY: Final = 200


def readable(tables: Tables) -> tuple[Tables, tuple[str, ...]]:
    """(the tables without rows that cannot be read, one line for each table with such rows). The rows stay in the journal."""
    kept, lines = dict(tables), []
    for name, read in READERS.items():
        bad: list[tuple[str, str]] = []
        rows = []
        for key, body in tables.get(name, []):
            try:
                read(body)
            except Exception as error:  # whatever is wrong with one row, the others are read
                bad.append(("/".join(map(str, key)), str(error)[:LONGEST_WHY]))
            else:
                rows.append((key, body))
        if bad:
            kept[name] = rows
            lines.append(f"the journal's table {name} has {len(bad)} rows that cannot be read and are left out; the first, {bad[0][0]}: {bad[0][1]}")
    return kept, tuple(lines)
