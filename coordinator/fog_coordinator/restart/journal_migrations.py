"""Converts the rows of the journal from earlier format versions. Does no I/O.

A job of version 1 is recognised by its field `top`, the highest incarnation of its workers, and each of its rounds by
the field `bytes`. The stored field `seats` holds a job's assignments of tasks to nodes.

Up to version 3, a job could read its data by the rules of release 0.2, count a module's blocks as release 0.3 did,
train BatchNorm in several fronts without asking for that, and have the energy total of version 1.
"""

from __future__ import annotations

from math import fsum
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from fog_common.grouping import grouped
from fog_common.telemetry.metrics import TRAINING_USES, UNKNOWN_USE
from fog_common.wire.api.states import ENDED_STATES, PAUSED, QUEUED
from fog_coordinator.state.effects import JournalRow, JournalTables
from fog_coordinator.state.jobs.history import ClosedRound
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.usage import SPANS_PER_PAGE, UsageRow, UsageSpan
from fog_coordinator.state.serving.rollout_labels import LabelTests
from fog_coordinator.state.serving.served import ServingJobState
from fog_learning.data.known import BUILT_IN_NAMES, find_known_dataset
from fog_learning.models import is_custom_model

OLD_DATA_RULES_REASON: Final = (
    "stopped by the upgrade, because it began under foglearn 0.2 or earlier, which divided the rows between training "
    "and evaluation differently; it keeps the model of its latest checkpoint; submit the job again to train all rounds"
)


def migrate_rows(tables: JournalTables) -> list[JournalRow]:
    """Return the rows to write so that a journal of an earlier format has the current format.

    A row that cannot be read is left as it is.
    """
    rounds = grouped(
        (str(name), stored)
        for (name, *_), body in tables.get("rounds", [])
        if "bytes" in (stored := _decode_fields(body))
    )
    rows: list[JournalRow] = []
    for _, body in tables.get("jobs", []):
        stored = _decode_fields(body)
        try:
            job = _job_of_version_1(stored) if "top" in stored else msgspec.convert(stored, Job)
            job.serving = migrate_serving(job.serving)
            # A job that ended under version 1 keeps that version's total, which includes idle power and preparation.
            if stored.get("whole_energy") or ("top" in stored and job.state in ENDED_STATES):
                _count_all_energy(job)
            if job.state not in ENDED_STATES:
                _pin_blocks(job)
            if job.is_in_progress and job.method == "fcddt" and is_custom_model(job.spec["model"]):
                job.spec["method"]["inexact_batchnorm"] = True
            if (stored.get("legacy_rule_nodes") or not stored.get("new_data_rules")) and rows_depend_on_rules(job):
                _stop(job)
            rows += [job.row(), *_migrate_history(job, rounds.get(job.id, []))]
        except (msgspec.MsgspecError, LookupError, TypeError, ValueError):
            continue
    return rows


def rows_depend_on_rules(job: Job) -> bool:
    """Whether the job is training, on rows that the rules of release 0.2 may have divided differently from today's.

    The rules concern a node's files. A Flower client reads those itself, but any Learner may be a `SupervisedLearner`.
    """
    if not job.is_in_progress or job.serves:
        return False
    if learner := job.spec.get("learner"):
        return not learner.get("flower")
    data = job.spec["data"]
    return bool(data["local"]) or data["name"] not in BUILT_IN_NAMES


def _stop(job: Job) -> None:
    """Have the job's root deliver the model of its latest checkpoint, as `fogctl job stop` does."""
    job.stop_reason = job.stop_reason or OLD_DATA_RULES_REASON
    job.view += 1
    if job.state == PAUSED:
        job.state, job.reason = QUEUED, "resumed to deliver its model"


def _pin_blocks(job: Job) -> None:
    """Keep the blocks by which a job has cut a custom module. They may leave out the entries of a `ModuleList`."""
    if job.blocks and job.method in ("fcddt", "fpl", "split"):
        job.spec["method"]["blocks"] = [block.name for block in job.blocks]


def _count_all_energy(job: Job) -> None:
    """Give the joules that today's total leaves out the use of those that cannot be split, which count in full."""
    stored, job.energy_breakdown = job.energy_breakdown, {}
    for stored_key, joules in stored.items():
        origin, _, use = stored_key.rpartition("/")
        key = stored_key if use in TRAINING_USES else f"{origin}/{UNKNOWN_USE}"
        job.energy_breakdown[key] = job.energy_breakdown.get(key, 0.0) + joules


def _decode_fields(body: bytes) -> dict[str, Any]:
    try:
        return msgspec.msgpack.decode(body, type=dict[str, Any])
    except msgspec.MsgspecError:
        return {}


def _job_of_version_1(stored: dict[str, Any]) -> Job:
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
    job.record_incarnations()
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


def migrate_serving(serving: ServingJobState | None) -> ServingJobState | None:
    """Return the state in the current form. One that has this form already stays as it is.

    Release 0.2.0 tested a version on labels only once, at the gate's whole significance, and recorded a rejection only
    in the reason. That test is not charged to later rollouts of the version.

    `NodeMemory.has_old_agent` and `NodeLabels.counts_copies` need no conversion. They described a node's agent, and are
    dropped when the row is decoded.
    """
    if serving is None or serving.rollout is None:
        return serving
    rollout = serving.rollout
    if rollout.reason.startswith("it is not clearly better: "):
        rollout = replace(rollout, label_gate_rejected=True)
    if (gate := rollout.policy.labels) and rollout.label_verdict != "undecided" and not rollout.tested_nodes:
        single_test = {rollout.new_version: LabelTests(level=gate.significance)}
        rollout = replace(rollout, label_tests=single_test | rollout.label_tests)
    return replace(serving, rollout=rollout)
