"""Compresses an agent's heartbeats to the coordinator, to save traffic on slow or metered links (ADR 72).

The last heartbeat that was sent in full is the keyframe. A delta is the encoded heartbeat, compressed with the keyframe
as zlib's dictionary. This needs no knowledge of the fields, and a lost delta does not affect the next one. zlib's
checksums detect a wrong keyframe.
"""

from __future__ import annotations

import zlib
from typing import Final

from fog_common.errors import WireError
from fog_common.wire.control import messages
from fog_common.wire.control.messages import Heartbeat, HeartbeatDelta

MAX_KEYFRAME_BYTES: Final = 256 * 1024
"""Longer heartbeats are always sent in full."""
_MEMORY_LEVEL: Final = 4
"""zlib's default takes longer to clear its tables than to compress a heartbeat."""


class DeltaWriter:
    """Decides for each heartbeat whether to send a delta or a new keyframe.

    Deltas grow as the node's state drifts from the keyframe. A new keyframe is sent once their accumulated growth,
    measured against the shortest delta, has cost as much as a keyframe.
    """

    def __init__(self) -> None:
        self._keyframe = b""
        self._shortest_bytes = self._growth_bytes = 0

    def reset(self) -> None:
        """Send the next heartbeat in full, because the receiver may lack the keyframe."""
        self._keyframe = b""

    def compress(self, heartbeat: Heartbeat, max_bytes: int = 0) -> Heartbeat | HeartbeatDelta:
        """Return the message to send for this heartbeat.

        `max_bytes` is the longest payload that the broker passes on, or 0 if there is no limit.
        """
        encoded = messages.encode(heartbeat)
        if len(encoded) > min(MAX_KEYFRAME_BYTES, max_bytes or MAX_KEYFRAME_BYTES):
            self.reset()
            return heartbeat
        if self._keyframe:
            compressor = zlib.compressobj(memLevel=_MEMORY_LEVEL, zdict=self._keyframe)
            data = compressor.compress(encoded) + compressor.flush()
            self._shortest_bytes = min(self._shortest_bytes, len(data))
            self._growth_bytes += len(data) - self._shortest_bytes
            has_doubled_since_keyframe = len(encoded) >= 2 * len(self._keyframe)
            if self._growth_bytes < len(encoded) and not has_doubled_since_keyframe:
                # The site stays readable, so that a coordinator without the keyframe can
                # reach the node.
                return HeartbeatDelta(data, heartbeat.site)
        self._keyframe = encoded
        self._shortest_bytes = len(encoded)
        self._growth_bytes = 0
        return heartbeat


def expand_heartbeat(delta: HeartbeatDelta, keyframe: bytes) -> Heartbeat | None:
    """Return the heartbeat in a delta, or None if the delta was made for another keyframe.

    Raises:
        WireError: The delta is truncated, too long, or does not contain a heartbeat.
    """
    decompressor = zlib.decompressobj(zdict=keyframe)
    try:
        encoded = decompressor.decompress(delta.data, MAX_KEYFRAME_BYTES + 1)
    except zlib.error:
        return None
    if not decompressor.eof:
        raise WireError("a heartbeat's delta is cut off or too long")
    heartbeat = messages.decode(encoded)
    if not isinstance(heartbeat, Heartbeat):
        raise WireError("a heartbeat's delta holds another message")
    return heartbeat
