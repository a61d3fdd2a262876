"""Restores compressed heartbeats, for benchmarks and tests that inspect the messages at the broker.

An agent sends some heartbeats to the coordinator in full, as keyframes, and the others as deltas against the last
keyframe. A search of the raw payloads would miss what the deltas contain.
"""

from __future__ import annotations

from contextlib import suppress

from fog_common.errors import WireError
from fog_common.wire.control import messages
from fog_common.wire.control.heartbeat_delta import expand_heartbeat
from fog_common.wire.control.messages import Heartbeat, HeartbeatDelta


class Wiretap:
    """Remembers the last keyframe on each topic."""

    def __init__(self) -> None:
        self._keyframes: dict[str, bytes] = {}

    def expand(self, topic: str, payload: bytes) -> bytes:
        """Return the payload, or the full heartbeat if it is a delta. Call this for all messages, in order."""
        if topic.endswith("/ctl") and "/cloud/coordinator/" in topic:
            with suppress(WireError):
                message = messages.decode(payload)
                if isinstance(message, Heartbeat):
                    self._keyframes[topic] = payload
                elif isinstance(message, HeartbeatDelta) and message.data:
                    heartbeat = expand_heartbeat(message, self._keyframes.get(topic, b""))
                    if heartbeat:
                        return messages.encode(heartbeat)
        return payload
