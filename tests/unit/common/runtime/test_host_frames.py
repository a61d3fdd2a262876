"""The frames that one message costs."""

from __future__ import annotations

import pytest
from blake3 import blake3
from msgspec.structs import replace

from fog_agent.worker.message_cost import _open_probe_host
from fog_common.runtime.effects import Compute
from fog_common.runtime.host.garbage_collection import collect_garbage
from fog_common.runtime.host.host import Host
from fog_common.transfer.messages import PublishFrame
from fog_common.wire import topics
from fog_common.wire.control.messages import DesiredJob


def carry(sender: Host, receiver: Host) -> int:
    frames = [effect for effect in sender.take_effects() if isinstance(effect, PublishFrame)]
    for frame in frames:
        receiver.on_frame(0.0, topics.parse(frame.topic), bytes(frame.payload))
    return len(frames)


@pytest.mark.parametrize(("size_bytes", "chunks"), [(64, 0), (400_000, 2)])
def test_a_message_costs_one_offer_its_chunks_and_one_acknowledgement(size_bytes: int, chunks: int):
    ping, pong = _open_probe_host("ping"), _open_probe_host("pong")
    (compute,) = (effect for effect in ping.take_effects() if isinstance(effect, Compute))
    ping.on_op_completed(0.0, compute, {"blob": bytes(size_bytes)}, {})
    assert (carry(ping, pong), carry(pong, ping), carry(ping, pong)) == (1 + chunks, 1, 0)
    assert not ping.outbox.has_in_flight("ping")


@pytest.mark.parametrize("is_replica_holder", [False, True])
def test_a_replica_holder_keeps_a_tasks_newest_blob_for_its_next_replica(is_replica_holder: bool):
    ping, pong = _open_probe_host("ping"), _open_probe_host("pong")
    for host in (ping, pong):
        host.on_placement(
            0.0,
            DesiredJob(
                "rally",
                {},
                replace(host.table.placement, view=2, buddies={"ping": "pong"} if is_replica_holder else {}),
            ),
        )
    ping.on_op_completed(
        0.0, next(effect for effect in ping.take_effects() if isinstance(effect, Compute)), {"blob": b"model"}, {}
    )
    carry(ping, pong)
    pong.on_op_completed(
        0.0, next(effect for effect in pong.take_effects() if isinstance(effect, Compute)), {"blob": b"update"}, {}
    )
    collect_garbage(pong._host_state)
    assert (blake3(b"model").hexdigest() in pong.refs.blobs) == is_replica_holder
