"""Sessions that let several processes of one client send requests to a job's tasks at the same time. Does no I/O.

Such a client, an *ingress peer*, runs no task of the job, but the placement table allows it to send requests. All its
sessions share its one entry in the table. Messages travel in frames (MQTT payloads), which the *endpoint*, the reliable
transport, reassembles and acknowledges.

A *call* is one request with its reply. A session prefixes each frame with its id and the number of its current call.
This node knows it as the peer `USER~SESSION`, where the user is the one that the broker authenticated, and replies to
that user's inbox topic `bulk~SESSION`. A session has one call at a time: a new call, or a further reply, discards what
is left of the previous one. A client whose session was closed here sends its request again.
"""

from __future__ import annotations

import struct
from typing import Final

from msgspec import Struct

from fog_common.runtime.delivery.unacknowledged import HostOutbox
from fog_common.runtime.placement_table import PlacementTable
from fog_common.transfer.endpoint import Endpoint
from fog_common.wire.topics import SESSION_SEPARATOR, Route

MAGIC: Final = b"\xf8"
SESSION_HEADER: Final = struct.Struct("<c6sQ")  # magic, session, call
MAX_SESSIONS: Final = 256
MAX_TOTAL_CALL_BYTES: Final = 64 << 20
"""The limit on the bytes of all current calls. Above it, or above `MAX_SESSIONS`, the session that has been idle
longest is closed first.
"""
IDLE_TIMEOUT_S: Final = 300.0
MAX_UNACKED_REPLIES: Final = 32
"""The most replies in flight to a peer that uses no session. One more reply discards them all."""


def add_session_header(session: str, call: int, frame: bytes | bytearray) -> bytes:
    """Return a frame as a session sends it.

    Args:
        session: The session's id, in 12 hex digits.
        call: The number of the call, which rises. It also tells the call's endpoint apart from earlier ones.
    """
    return SESSION_HEADER.pack(MAGIC, bytes.fromhex(session), call) + frame


class _Call(Struct):
    number: int
    last_frame_at: float = 0.0
    size_bytes: int = 0


class IngressSessions:
    """Tracks the current call of each session, and bounds the number of sessions and the memory that they use.

    `outbox` holds the replies that have not been acknowledged. It knows a recipient by node, task and role. For a
    client, the name serves as both node and task, and the role is empty.
    """

    def __init__(self, endpoint: Endpoint, outbox: HostOutbox) -> None:
        self._endpoint = endpoint
        self._outbox = outbox
        self._calls: dict[str, _Call] = {}
        """The current call of each session, least recently active first."""
        self._size_bytes = 0

    def on_frame(self, now: float, table: PlacementTable, route: Route, payload: bytes) -> str | None:
        """Pass a frame to the endpoint, under the session's name if it belongs to a session.

        Return the reason if the frame was dropped, and None otherwise. Besides the endpoint's reasons, these are
        "stranger" (a forged name), "overtaken" (a newer call has begun) and "full" (the limits are exceeded).
        """
        # Refuse a broker user whose name imitates a session.
        if SESSION_SEPARATOR in route.sender and table.is_ingress(route.sender):
            return "stranger"
        if payload[:1] != MAGIC or len(payload) < SESSION_HEADER.size or not table.is_ingress(route.sender):
            return self._endpoint.on_frame(now, route, payload)
        _, session, call_number = SESSION_HEADER.unpack_from(payload)
        name = f"{route.sender}{SESSION_SEPARATOR}{session.hex()}"
        if name in self._calls and call_number != self._calls[name].number:
            if call_number < self._calls[name].number:
                return "overtaken"
            self._end_call(name, close_session=False)
        call = self._calls.pop(name, _Call(call_number))
        self._calls[name] = call  # now the most recently active
        call.last_frame_at = now
        call.size_bytes += len(payload)
        self._size_bytes += len(payload)
        self.expire(now)
        if name not in self._calls:
            return "full"
        return self._endpoint.on_frame(now, route._replace(sender=name), payload[SESSION_HEADER.size :])

    def prepare_reply(self, peer: str) -> bool:
        """Discard the earlier replies that a new one supersedes. Return False if the peer is a closed session."""
        drop_older_replies = (
            peer in self._calls
            or sum(send.to == peer for _, _, send in self._outbox.pending_sends()) >= MAX_UNACKED_REPLIES
        )
        if drop_older_replies and self._outbox.abandon_messages_to(node=peer, task=peer, role=""):
            self._endpoint.forget_peer(peer)
        return peer in self._calls or SESSION_SEPARATOR not in peer

    def expire(self, now: float) -> None:
        """Close sessions that are idle or exceed the limits.

        This needs no timer of its own, because the endpoint has one for as long as it holds a message.
        """
        while self._calls:
            name, call = next(iter(self._calls.items()))
            is_active = now < call.last_frame_at + IDLE_TIMEOUT_S
            within_limits = len(self._calls) <= MAX_SESSIONS and self._size_bytes <= MAX_TOTAL_CALL_BYTES
            if is_active and within_limits:
                return
            self._end_call(name, close_session=True)

    def close_unlisted(self, table: PlacementTable) -> None:
        """Close the sessions of users that the table no longer lists."""
        for name in [name for name in self._calls if not table.is_ingress(name)]:
            self._end_call(name, close_session=True)

    def _end_call(self, name: str, close_session: bool) -> None:
        self._size_bytes -= self._calls.pop(name).size_bytes
        self._outbox.abandon_messages_to(node=name, task=name, role="")
        self._outbox.messaged_nodes.discard(name)
        self._endpoint.reset_peer(name, permanently=close_session)
