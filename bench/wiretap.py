"""What a listener at the broker can read of heartbeats that travel as deltas."""

from __future__ import annotations

from contextlib import suppress

from fog_common.errors import WireError
from fog_common.wire.control import messages
from fog_common.wire.control.heartbeat_delta import expand_heartbeat
from fog_common.wire.control.messages import Heartbeat, HeartbeatDelta


class Wiretap:
    def __init__(self) -> None:
        self._keyframes: dict[str, bytes] = {}

    def expand(self, topic: str, payload: bytes) -> bytes:
        """Return the payload, or the full heartbeat that it stands for. Call this for all messages, in their order."""
        if topic.endswith("/ctl") and "/cloud/coordinator/" in topic:
            with suppress(WireError):
                message = messages.decode(payload)
                if isinstance(message, Heartbeat):
                    self._keyframes[topic] = payload
                elif (
                    isinstance(message, HeartbeatDelta)
                    and message.data
                    and (heartbeat := expand_heartbeat(message, self._keyframes.get(topic, b"")))
                ):
                    return messages.encode(heartbeat)
        return payload
