"""Converts the rows of the journal, the coordinator's database, from earlier format versions. Does no I/O.

Rows of version 2 need no conversion. A job of version 1 is recognised by its field `top`, the highest incarnation
(start count) of its workers, and each of its rounds by the field `bytes`. The stored field `seats` holds a job's
assignments of tasks to nodes.
"""

from __future__ import annotations

from math import fsum
from typing import Any

import msgspec

from fog_common.wire.api.states import ENDED_STATES
from fog_coordinator.state.effects import JournalRow, JournalTables
from fog_coordinator.state.jobs.history import ClosedRound
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.usage import SPANS_PER_PAGE, UsageRow, UsageSpan
from fog_learning.data.known import find_known_dataset


def migrate_rows(tables: JournalTables) -> list[JournalRow]:
    """Return the rows to write so that a journal without a format marker has the current format.

    A row that cannot be read is left as it is.
    """
    rounds: dict[str, list[dict[str, Any]]] = {}
    for (name, *_), body in tables.get("rounds", []):
        if "bytes" in (stored := _decode_fields(body)):
            rounds.setdefault(str(name), []).append(stored)
    rows: list[JournalRow] = []
    for _, body in tables.get("jobs", []):
        if "top" in (stored := _decode_fields(body)):
            try:
                job = _migrate_job(stored)
                rows += [job.row(), *_migrate_history(job, rounds.get(job.id, []))]
            except (msgspec.MsgspecError, LookupError, TypeError, ValueError):
                continue
    return rows


def _decode_fields(body: bytes) -> dict[str, Any]:
    try:
        return msgspec.msgpack.decode(body, type=dict[str, Any])
    except msgspec.MsgspecError:
        return {}


def _migrate_job(stored: dict[str, Any]) -> Job:
    """Convert a job of version 1.

    Its field `unfit`, the nodes that refused the job, is dropped because they refuse again when they are asked.
    Its field `rewind` is dropped because no learning method of version 1 used it.
    """
    for assignment in stored["seats"]:
        # The quality of the node's network link was a list, with 0 for an unknown value. It now has named fields.
        assignment["live_link"] = {
            name: value or None
            for name, value in zip(("bandwidth_bytes_s", "rtt_s", "byte_j"), assignment["link"], strict=True)
        }
    job = msgspec.convert(stored, Job)
    job.max_incarnations = dict.fromkeys(sorted(job.nodes_with_files()), stored["top"])
    # A job that ended under version 1 keeps that version's energy total, which includes idle power and preparation.
    job.legacy_energy_total = job.state in ENDED_STATES
    if job.is_in_progress:  # it must keep reading and scaling its data as version 1 did
        data = job.spec["data"]
        data["columns"] = "as_written"  # every column but the label is a feature, in the order of the file
        # With `local`, each node has its own files. It scales them itself, unless the data set has a fixed scale.
        if data["local"] and ((entry := find_known_dataset(data["name"])) is None or entry.scale is None):
            data["scale"] = "per_node"
    return job


def _migrate_history(job: Job, rounds: list[dict[str, Any]]) -> list[JournalRow]:
    """Convert a job's rounds of version 1.

    Each held the job's cumulative bytes and joules. Their growth from round to round goes into the table `usage`. A
    span there holds the bytes and joules of a range of rounds, here always a single one. A last span holds what was
    used after the last round. The table's row 0 has the total joules, and each later row up to SPANS_PER_PAGE spans.
    """
    spans: list[UsageSpan] = []
    rows: list[JournalRow] = []
    sent_bytes = 0
    joules = 0.0
    total_j = fsum(job.energy_j.values())
    # Version 1 also counted idle power and preparation, so scale its joules to the total that the job now reports.
    energy_scale = (job.energy().value or 0.0) / total_j if total_j else 0.0
    for stored in rounds:
        closed_round = msgspec.convert(stored, ClosedRound)
        number = closed_round.record.round
        previous_bytes, previous_joules = sent_bytes, joules
        sent_bytes = max(sent_bytes, stored["bytes"])
        joules = max(joules, stored["joules"] or 0.0)
        spans.append(UsageSpan(number, number, sent_bytes - previous_bytes, (joules - previous_joules) * energy_scale))
        rows.append(JournalRow("rounds", (job.id, number), msgspec.msgpack.encode(closed_round)))
    if not spans:
        return []
    next_round = spans[-1].last + 1
    remaining_bytes = max(0, job.sent_bytes().payload - sent_bytes)
    remaining_joules = max(0.0, total_j - joules) * energy_scale
    spans.append(UsageSpan(next_round, next_round, remaining_bytes, remaining_joules))
    pages = [
        UsageRow(joules=total_j * energy_scale),
        *(UsageRow(spans[first : first + SPANS_PER_PAGE]) for first in range(0, len(spans), SPANS_PER_PAGE)),
    ]
    return [
        *rows,
        *(JournalRow("usage", (job.id, number), msgspec.msgpack.encode(page)) for number, page in enumerate(pages)),
    ]
