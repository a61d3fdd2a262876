"""Checkpoints that releases wrote in the middle of jobs (record_checkpoints.py): all their fields are read, and the
jobs go on to the same end.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Any

import pytest
from msgspec import convert
from msgspec.msgpack import decode, encode
from msgspec.structs import replace

from compat.record_checkpoints import CHECKPOINTS, JOBS, Outcome, Recording, difference, kept_rounds, load, resume
from fog_agent.worker.hosting import migrate_checkpoint, program_of
from fog_common.runtime.checkpoints import record as saves
from fog_learning.core.registry import method_of
from fog_learning.validation.job_reader import job_from
from support import recordings
from support.recordings import without_unused_fields

NAMES = sorted(f"{path.parent.name}/{path.stem}" for path in CHECKPOINTS.glob("v*/*.xz"))
BY_LENGTH = {"fedavg-auto"}
"""Jobs whose weights depend on the lengths of messages, which a release may change."""
REMOVED = {"server: machine.eras", "server: lean.eras", "trainer: machine.stock", "trainer: lean.stock"}
"""Fields that only some methods still have. The others may drop them, provided that they held None."""
REMEDY = "keep the name, or raise CHECKPOINT_FORMAT and convert the checkpoint"


@cache
def recorded(name: str) -> Recording:
    return load(CHECKPOINTS / f"{name}.xz")


@pytest.fixture(autouse=True)
def _beside_the_learner(monkeypatch):
    monkeypatch.chdir(CHECKPOINTS)


def lost_parts(stored: Any, read: Any, path: str) -> Iterator[str]:
    """Name the parts of a stored value that are missing or different after it was decoded and encoded again. New parts
    do not count.
    """
    if isinstance(stored, dict) and isinstance(read, dict):
        for key, value in stored.items():
            if key in read:
                yield from lost_parts(value, read[key], f"{path}.{key}")
            elif value is not None or f"{path}.{key}" not in REMOVED:
                yield f"{path}.{key} is dropped"
    elif isinstance(stored, list) and isinstance(read, list):
        if len(read) < len(stored):
            yield f"{path} has {len(read)} of its {len(stored)} items"
        for index, (one, other) in enumerate(zip(stored, read, strict=False)):
            yield from lost_parts(one, other, f"{path}[{index}]")
    elif stored != read and encode(stored) != encode(read):  # NaN differs from itself
        yield f"{path} turns from {stored!r:.60} into {read!r:.60}"


def cases() -> Iterator[Any]:
    for name in NAMES:
        lean = any(decode(content).get("lean") for content in recorded(name).checkpoints)
        for case in recorded(name).cases:
            quick = case == "open" or (lean and case != "closed")
            yield pytest.param(name, case, marks=() if quick else pytest.mark.slow)


def test_every_job_has_a_recording():
    assert JOBS.keys() <= {name.partition("/")[2] for name in NAMES}


@pytest.mark.parametrize("name", NAMES)
def test_every_stored_field_is_read_and_every_awaited_op_exists(name):
    """The decoder skips a field that it does not know, so a renamed field would silently get its default."""
    job = job_from(recorded(name).spec)
    codec, ops = saves.MethodCodec(program_of(job)), {op.name for op in method_of(job).ops}
    problems = set()
    for content in recorded(name).checkpoints:
        record = migrate_checkpoint(job, codec, saves.read(content, name))
        pending = codec.decode_pending_commands(record)
        for part, read in {
            "machine": codec.decode_machine(record),
            "pending_commands": pending,
            "spool": codec.decode_spool(record),
        }.items():
            problems.update(
                lost_parts(
                    without_unused_fields(decode(getattr(record, part)), read),
                    decode(encode(read)),
                    f"{record.role}: {part}",
                )
            )
        if record.replica_machine:
            lean = codec.decode_machine(replace(record, machine=record.replica_machine))
            problems.update(
                lost_parts(
                    without_unused_fields(decode(record.replica_machine), lean),
                    decode(encode(lean)),
                    f"{record.role}: lean",
                )
            )
        problems.update(
            f"{record.role} waits for the op {run.op!r}, which is gone"
            for run in pending
            if hasattr(run, "op") and run.op not in ops
        )
    assert not problems, f"{name}: {'; '.join(sorted(problems)[:10])}; {REMEDY}"


@pytest.mark.parametrize(("name", "case_name"), list(cases()))
def test_a_resumed_job_keeps_its_rounds_and_ends_as_recorded(name, case_name, reference):
    recording = recorded(name)
    case, uninterrupted = recording.cases[case_name], recording.uninterrupted
    outcome = resume(recording, case)
    assert [row["round"] for row in outcome.history] == [row["round"] for row in uninterrupted.history]
    assert kept_rounds(outcome, uninterrupted) >= case.kept, (
        "rounds that the checkpoints had closed were lost or run again"
    )
    if recording.spec["name"] not in BY_LENGTH:
        wrong = reference.confirm(
            difference(outcome, case.deviating or uninterrupted),
            CHECKPOINTS / f"{name}.xz",
            case_name,
            lambda end: difference(outcome, convert(end, Outcome)),
            recording.spec,
        )
        assert not wrong, f"{name} ends otherwise than in the release that recorded it: {wrong}"


def test_the_reference_release_resumes_both_kinds_of_recordings_on_this_processor(reference, tmp_path):
    """Other tests ask it only where rounding differs, so on the recording's processor they would not notice that it is
    broken.
    """
    recording = recorded("v3/fedavg-topk")
    end = convert(reference.end_of(CHECKPOINTS / "v3/fedavg-topk.xz", "open"), Outcome)
    assert not difference(resume(recording, recording.cases["open"]), end)
    fleet = recordings.Recording(2, "compressed", tmp_path)
    world = fleet.simulation()
    world.run(fleet.killed, 600.0)
    assert not recordings.describe_difference(
        {None: world.coordinator.results[fleet.killed]}, reference.end_of(fleet.path, fleet.killed)
    )
