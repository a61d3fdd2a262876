"""Conversion of the journal's rows from earlier format versions. Pure.

The rows of version 2 are those of today. A job of version 1 is known by its field `top`, and each of its rounds by its field `bytes`.
"""

from __future__ import annotations

from math import fsum
from typing import Any

import msgspec

from fog_common.wire.api.states import ENDED
from fog_coordinator.state.effects import Row, Tables
from fog_coordinator.state.jobs.history import ClosedRound
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.usage import PAGE, UsageRow, UsageSpan
from fog_learning.data.known import known


def converted(tables: Tables) -> list[Row]:
    """Return the rows to write so that an unmarked journal has the present format. A row that cannot be read is left as it is."""
    rounds: dict[str, list[dict[str, Any]]] = {}
    for (name, *_), body in tables.get("rounds", []):
        if "bytes" in (stored := _fields(body)):
            rounds.setdefault(str(name), []).append(stored)
    rows: list[Row] = []
    for _, body in tables.get("jobs", []):
        if "top" in (stored := _fields(body)):
            try:
                job = _job(stored)
                rows += [job.row(), *_history(job, rounds.get(job.id, []))]
            except (msgspec.MsgspecError, LookupError, TypeError, ValueError):
                continue
    return rows


def _fields(body: bytes) -> dict[str, Any]:
    try:
        return msgspec.msgpack.decode(body, type=dict[str, Any])
    except msgspec.MsgspecError:
        return {}


def _job(stored: dict[str, Any]) -> Job:
    """`unfit` is dropped, since such a node refuses again when it is asked. No method of version 1 used `rewind`."""
    for seat in stored["seats"]:
        seat["live_link"] = {name: value or None for name, value in zip(("bandwidth_bytes_s", "rtt_s", "byte_j"), seat["link"], strict=True)}
    job = msgspec.convert(stored, Job)
    job.tops = dict.fromkeys(sorted(job.visited()), stored["top"])
    job.whole_energy = job.state in ENDED
    if job.under_way:  # the model has learned from the rows as version 1 read and scaled them
        data = job.spec["data"]
        data["columns"] = "as_written"
        if data["local"] and ((entry := known(data["name"])) is None or entry.scale is None):
            data["scale"] = "per_node"
    return job


def _history(job: Job, rounds: list[dict[str, Any]]) -> list[Row]:
    """A round of version 1 held the job's bytes and joules so far. Their growth from round to round goes to the table `usage`."""
    spans: list[UsageSpan] = []
    rows: list[Row] = []
    sent, joules, all_j = 0, 0.0, fsum(job.energy_j.values())
    share = (job.energy().value or 0.0) / all_j if all_j else 0.0
    for stored in rounds:
        item = msgspec.convert(stored, ClosedRound)
        number, before = item.record.round, (sent, joules)
        sent, joules = max(sent, stored["bytes"]), max(joules, stored["joules"] or 0.0)
        spans.append(UsageSpan(number, number, sent - before[0], (joules - before[1]) * share))
        rows.append(Row("rounds", (job.id, number), msgspec.msgpack.encode(item)))
    if not spans:
        return []
    following = spans[-1].last + 1
    spans.append(UsageSpan(following, following, max(0, job.sent().payload - sent), max(0.0, all_j - joules) * share))
    pages = [UsageRow(joules=all_j * share), *(UsageRow(spans[first : first + PAGE]) for first in range(0, len(spans), PAGE))]
    return [*rows, *(Row("usage", (job.id, number), msgspec.msgpack.encode(page)) for number, page in enumerate(pages))]
