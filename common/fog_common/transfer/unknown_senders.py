"""Buffers frames from nodes that are not in the receiver's table of the job's nodes, but may be in the next one.

A node can learn of a new placement of the job's tasks, and start sending, before its receiver does. While frames are
buffered, they have no effect and get no answer.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Final

from fog_common.transfer.frames import Payload
from fog_common.wire.topics import Route

FRAME_OVERHEAD_BYTES: Final = 512
"""The memory that a buffered frame is charged in addition to its payload."""


class UnknownSender:
    """The buffered frames of one node. `messages` holds its offers and probes.

    The oldest chunk is dropped first. The newest one is worth keeping, because acknowledging it shows the sender that
    the earlier ones are lost.
    """

    __slots__ = ("chunks", "messages", "size_bytes", "view")

    def __init__(self) -> None:
        self.view = 0
        """The newest view that any of its frames mentions."""
        self.messages: deque[tuple[Route, Payload]] = deque()
        self.chunks: deque[tuple[Route, Payload]] = deque()
        self.size_bytes = 0

    def add(self, route: Route, payload: Payload, is_chunk: bool) -> None:
        (self.chunks if is_chunk else self.messages).append((route, payload))
        self.size_bytes += len(payload) + FRAME_OVERHEAD_BYTES

    def drop_frame(self) -> int:
        """Drop one frame, and return the number of bytes freed.

        Older chunks go first, then the offers and probes, and the newest chunk last.
        """
        queue = self.chunks if len(self.chunks) > 1 or not self.messages else self.messages
        _, payload = queue.popleft()
        self.size_bytes -= len(payload) + FRAME_OVERHEAD_BYTES
        return len(payload) + FRAME_OVERHEAD_BYTES


class UnknownSenderBuffer:
    """The buffered frames of all unknown senders.

    One node may fill a quarter of the buffer. When the buffer is full, a node that uses more than the average loses
    frames.
    """

    def __init__(self) -> None:
        self._nodes: dict[str, UnknownSender] = {}
        self.size_bytes = 0

    def keep(self, route: Route, payload: Payload, view: int | None, max_bytes: int) -> bool:
        """Buffer a frame. `view` is that of an offer or a probe, and None for a chunk.

        `route` is the parsed MQTT topic on which the frame arrived.
        Return False if the frame is too large, or if it is a chunk from a node that has offered nothing.
        """
        sender = self._nodes.get(route.sender)
        frame_bytes = len(payload) + FRAME_OVERHEAD_BYTES
        max_sender_bytes = max_bytes // 4
        is_chunk = view is None
        if (is_chunk and sender is None) or frame_bytes > max_sender_bytes:
            return False
        if sender is None:
            sender = self._nodes[route.sender] = UnknownSender()
        sender.view = max(sender.view, view or 0)
        sender.add(route, payload, is_chunk=is_chunk)
        self.size_bytes += frame_bytes
        while sender.size_bytes > max_sender_bytes:
            self.size_bytes -= sender.drop_frame()
        while self.size_bytes > max_bytes:
            exceeds_average = sender.size_bytes * len(self._nodes) > self.size_bytes
            if exceeds_average:  # saves the search for the largest sender
                self._drop_frame(route.sender)
            else:
                self._drop_frame(max(self._nodes, key=lambda node: self._nodes[node].size_bytes))
        return True

    def _drop_frame(self, node: str) -> None:
        sender = self._nodes[node]
        self.size_bytes -= sender.drop_frame()
        if not sender.size_bytes:
            del self._nodes[node]

    def __iter__(self) -> Iterator[str]:
        return iter(list(self._nodes))

    def take(self, node: str) -> list[tuple[Route, Payload]]:
        """Remove and return the frames of a node, with the chunks last."""
        sender = self._nodes.pop(node)
        self.size_bytes -= sender.size_bytes
        return [*sender.messages, *sender.chunks]

    def drop_up_to_view(self, view: int) -> None:
        """Drop the frames of the nodes that mention no view newer than `view`. No table will come that names them."""
        for node in [node for node, sender in self._nodes.items() if sender.view <= view]:
            self.take(node)
