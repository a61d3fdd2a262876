"""Sessions of ingress peers: several processes of one user that ask tasks at the same time, under one entry of the table. Pure.

A session puts its id and the number of its present call before each frame. The host knows it as the peer `USER~SESSION`, where the user is the
one that the broker has authenticated, and answers to that user's inbox of the kind `bulk~SESSION`.
A session has one call at a time: the next one, and a further answer, drop what is left of the one before. A session that was closed here asks again.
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
"""Most sessions, and most bytes of their present calls; the one that has been silent for longest is closed first."""
IDLE_TIMEOUT_S: Final = 300.0
MAX_UNACKED_REPLIES: Final = 32
"""Most answers on their way to a peer without a session; a further one drops them."""


def add_session_header(session: str, call: int, frame: bytes | bytearray) -> bytes:
    """A frame as a session sends it. session: 12 hex digits. call: rises; it is also the incarnation of the call's endpoint."""
    return SESSION_HEADER.pack(MAGIC, bytes.fromhex(session), call) + frame


class _Call(Struct):
    number: int
    last_frame_at: float = 0.0
    size_bytes: int = 0


class IngressSessions:
    def __init__(self, endpoint: Endpoint, outbox: HostOutbox) -> None:
        self._endpoint, self._outbox = endpoint, outbox
        self._calls: dict[str, _Call] = {}
        """By session, in the order of their last frames."""
        self._size_bytes = 0

    def on_frame(self, now: float, table: PlacementTable, route: Route, payload: bytes) -> str | None:
        """Pass any frame to the endpoint, that of a session under the session's name. Returns None, or why it was dropped."""
        if SESSION_SEPARATOR in route.sender and table.is_ingress(
            route.sender
        ):  # a user of the broker who is named like a session
            return "stranger"
        if payload[:1] != MAGIC or len(payload) < SESSION_HEADER.size or not table.is_ingress(route.sender):
            return self._endpoint.on_frame(now, route, payload)
        _, session, call_number = SESSION_HEADER.unpack_from(payload)
        name = f"{route.sender}{SESSION_SEPARATOR}{session.hex()}"
        if name in self._calls and call_number != self._calls[name].number:
            if call_number < self._calls[name].number:
                return "overtaken"
            self._end_call(name, close_session=False)
        call = self._calls[name] = self._calls.pop(name, _Call(call_number))
        call.last_frame_at = now
        call.size_bytes += len(payload)
        self._size_bytes += len(payload)
        self.expire(now)
        return (
            self._endpoint.on_frame(now, route._replace(sender=name), payload[SESSION_HEADER.size :])
            if name in self._calls
            else "full"
        )

    def prepare_reply(self, peer: str) -> bool:
        """Prepare for an answer to an ingress peer. False for a session that was closed."""
        drop_older_replies = (
            peer in self._calls
            or sum(send.to == peer for _, _, send in self._outbox.pending_sends()) >= MAX_UNACKED_REPLIES
        )
        if drop_older_replies and self._outbox.abandon_messages_to(peer, peer, ""):
            self._endpoint.forget_peer(peer)
        return peer in self._calls or SESSION_SEPARATOR not in peer

    def expire(self, now: float) -> None:
        """Close sessions that are idle or too many. No timer is needed: the endpoint has one while it holds a letter."""
        while self._calls:
            name, call = next(iter(self._calls.items()))
            if (
                now < call.last_frame_at + IDLE_TIMEOUT_S
                and len(self._calls) <= MAX_SESSIONS
                and self._size_bytes <= MAX_TOTAL_CALL_BYTES
            ):
                return
            self._end_call(name, close_session=True)

    def close_unlisted(self, table: PlacementTable) -> None:
        """Close the sessions of users that the table does not name."""
        for name in [name for name in self._calls if not table.is_ingress(name)]:
            self._end_call(name, close_session=True)

    def _end_call(self, name: str, close_session: bool) -> None:
        self._size_bytes -= self._calls.pop(name).size_bytes
        self._outbox.abandon_messages_to(name, name, "")
        self._outbox.messaged_nodes.discard(name)
        self._endpoint.reset_peer(name, permanently=close_session)
