"""The frames that one message costs."""

from __future__ import annotations

import pytest

from fog_agent.worker.rally import _host
from fog_common.runtime.effects import Compute
from fog_common.runtime.host import Host
from fog_common.transfer.endpoint import PublishFrame
from fog_common.wire import topics


def carry(sender: Host, receiver: Host) -> int:
    frames = [effect for effect in sender.take() if isinstance(effect, PublishFrame)]
    for frame in frames:
        receiver.on_frame(0.0, topics.parse(frame.topic), bytes(frame.payload))
    return len(frames)


@pytest.mark.parametrize(("size_bytes", "chunks"), [(64, 0), (400_000, 2)])
def test_a_message_is_one_letter_and_one_acknowledgement(size_bytes: int, chunks: int):
    ping, pong = _host("ping"), _host("pong")
    (compute,) = (effect for effect in ping.take() if isinstance(effect, Compute))
    ping.on_ran(0.0, compute, {"blob": bytes(size_bytes)}, {})
    assert (carry(ping, pong), carry(pong, ping), carry(ping, pong)) == (1 + chunks, 1, 0)
    assert not ping.mail.under_way("ping")
