"""Heartbeats as differences from a keyframe."""

from __future__ import annotations

import zlib

import pytest
from msgspec.structs import replace

from fog_common.errors import WireError
from fog_common.wire.control.heartbeat_delta import MAX_KEYFRAME_BYTES, DeltaWriter, expand_heartbeat
from fog_common.wire.control.messages import Goodbye, Heartbeat, HeartbeatDelta, WorkerState, decode, encode
from fog_common.wire.serving.sources import MAX_SOURCES, SourceState
from support.reports import full_heartbeat


def keyed() -> tuple[DeltaWriter, bytes]:
    writer = DeltaWriter()
    return writer, encode(writer.compress(full_heartbeat("pi-1", 10.0)))


def delta_of(writer: DeltaWriter, heartbeat: Heartbeat) -> HeartbeatDelta:
    delta = decode(encode(writer.compress(heartbeat)))
    assert isinstance(delta, HeartbeatDelta)
    return delta


def test_a_delta_is_short_and_needs_only_the_keyframe():
    writer, keyframe = keyed()
    delta_of(writer, full_heartbeat("pi-1", 15.1))  # lost
    delta = delta_of(writer, later := full_heartbeat("pi-1", 20.3))
    assert expand_heartbeat(delta, keyframe) == later and len(encode(delta)) < len(keyframe) / 3


@pytest.mark.parametrize("keyframe", [b"", encode(full_heartbeat("pi-1", 11.0))], ids=["none", "another"])
def test_a_wrong_keyframe_is_noticed(keyframe: bytes):
    assert expand_heartbeat(delta_of(keyed()[0], full_heartbeat("pi-1", 15.1)), keyframe) is None


def test_a_lasting_change_gets_a_new_keyframe():
    writer, _ = keyed()
    delta_of(writer, full_heartbeat("pi-1", 15.0))
    worker = WorkerState("digits", 1, "ready", problems=("its data set has no column `label`",))
    sent = [writer.compress(full_heartbeat("pi-1", 20.0 + 5 * step, worker)) for step in range(20)]
    assert sum(isinstance(message, Heartbeat) for message in sent) == 1


def test_no_delta_refers_to_a_heartbeat_that_went_in_parts():
    writer, _ = keyed()
    assert isinstance(writer.compress(full_heartbeat("pi-1", 15.0), max_bytes=100), Heartbeat)
    assert isinstance(writer.compress(full_heartbeat("pi-1", 20.0)), Heartbeat)


def silent_hall(source_count: int, job_count: int, seconds: float) -> Heartbeat:
    problem = f"no reading has come for {seconds} s; check the sensor"
    sources = tuple(
        SourceState(name=f"pump-{number}", kind="mqtt", state="silent", problem=problem, answers=7 * number)
        for number in range(source_count)
    )
    return full_heartbeat(
        "pi-1", seconds, *(WorkerState(f"j{n}", 1, "ready", sources=sources) for n in range(job_count))
    )


def test_the_long_heartbeat_of_a_node_with_many_sources_is_compressed():
    writer, later = DeltaWriter(), silent_hall(MAX_SOURCES, 2, 70.0)
    keyframe = encode(writer.compress(silent_hall(MAX_SOURCES, 2, 60.0)))
    delta = delta_of(writer, later)
    assert len(keyframe) > 64 * 1024 and len(encode(delta)) < len(keyframe) / 10
    assert expand_heartbeat(delta, keyframe) == later


@pytest.mark.parametrize(
    "content",
    [bytes(10 * MAX_KEYFRAME_BYTES), encode(Goodbye("pi-1", "n1")), b"nonsense"],
    ids=["long", "other", "nonsense"],
)
def test_a_delta_that_holds_no_heartbeat_is_refused(content: bytes):
    with pytest.raises(WireError):
        expand_heartbeat(HeartbeatDelta(zlib.compress(content)), keyed()[1])


def test_a_delta_that_is_cut_off_is_refused():
    writer, keyframe = keyed()
    delta = delta_of(writer, full_heartbeat("pi-1", 15.1))
    with pytest.raises(WireError, match="cut off"):
        expand_heartbeat(replace(delta, data=delta.data[:-2]), keyframe)
