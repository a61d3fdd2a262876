"""Heartbeats as differences from a keyframe."""

from __future__ import annotations

import zlib

import pytest
from msgspec.structs import replace

from fog_common.errors import WireError
from fog_common.wire.control.heartbeat_delta import MAX_KEYFRAME_BYTES, DeltaWriter, expand_heartbeat
from fog_common.wire.control.messages import Goodbye, Heartbeat, HeartbeatDelta, WorkerState, decode, encode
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
