"""Frames of nodes that this endpoint's table does not name, while a newer table may name them. They have no effect and get no answer."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Final

from fog_common.transfer.frames import Payload
from fog_common.wire.topics import Route

FRAME_BYTES: Final = 512
"""What a kept frame costs beside its bytes."""


class Guest:
    """One such node. Its oldest chunk goes first: the newest one shows its sender, with the first Ack, that those before it are lost."""

    __slots__ = ("bytes", "chunks", "letters", "view")

    def __init__(self) -> None:
        self.view = 0
        """Newest view of which its frames tell."""
        self.letters: deque[tuple[Route, Payload]] = deque()
        self.chunks: deque[tuple[Route, Payload]] = deque()
        self.bytes = 0

    def add(self, route: Route, payload: Payload, chunk: bool) -> None:
        (self.chunks if chunk else self.letters).append((route, payload))
        self.bytes += len(payload) + FRAME_BYTES

    def lose(self) -> int:
        """Drop a frame; returns the bytes that are free now."""
        _, payload = (self.chunks if len(self.chunks) > 1 or not self.letters else self.letters).popleft()
        self.bytes -= len(payload) + FRAME_BYTES
        return len(payload) + FRAME_BYTES


class Guests:
    """A node may fill a quarter of the room. When all is full, the node with the most bytes loses frames."""

    def __init__(self) -> None:
        self._nodes: dict[str, Guest] = {}
        self.bytes = 0

    def keep(self, route: Route, payload: Payload, view: int | None, room: int) -> bool:
        """Keep a frame; view: of an offer or a probe, None for a chunk. False for a chunk of a node that has offered nothing, and without room."""
        guest = self._nodes.get(route.sender)
        if (view is None and guest is None) or len(payload) + FRAME_BYTES > room // 4:
            return False
        if guest is None:
            guest = self._nodes[route.sender] = Guest()
        guest.view = max(guest.view, view or 0)
        guest.add(route, payload, chunk=view is None)
        self.bytes += len(payload) + FRAME_BYTES
        while guest.bytes > room // 4:
            self.bytes -= guest.lose()
        while self.bytes > room:
            fair = guest.bytes * len(self._nodes) > self.bytes  # then no search is needed
            self._lose(route.sender if fair else max(self._nodes, key=lambda node: self._nodes[node].bytes))
        return True

    def _lose(self, node: str) -> None:
        guest = self._nodes[node]
        self.bytes -= guest.lose()
        if not guest.bytes:
            del self._nodes[node]

    def __iter__(self) -> Iterator[str]:
        return iter(list(self._nodes))

    def take(self, node: str) -> list[tuple[Route, Payload]]:
        """The frames of a node, letters first. They are kept no longer."""
        guest = self._nodes.pop(node)
        self.bytes -= guest.bytes
        return [*guest.letters, *guest.chunks]

    def drop_reached(self, view: int) -> None:
        """Drop the frames of nodes that the table of the view of which they tell does not name."""
        for node in [node for node, guest in self._nodes.items() if guest.view <= view]:
            self.take(node)
