"""Bytes that the workers of a job have sent, with running sums by node and in all. Pure."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.wire.messages import WorkerState
from fog_common.wire.planes import Planes
from fog_common.wire.types import LARGEST, Whole

MOST_METERS: Final = 16
"""Workers of a node whose bytes are counted apart."""


class SentMeter(Struct):
    """Bytes that one worker has sent. ideal: payload of its tensors, each counted once."""

    sent: Planes = Planes()
    ideal: Whole = 0


class Metering:
    """The only writer of `meters`: `node/incarnation` -> the meter of this worker."""

    def __init__(self, meters: dict[str, SentMeter]) -> None:
        self._meters = meters
        self.payload = 0
        """Bytes of all workers on all planes but control."""
        self.by_node: dict[str, float] = {}
        """The same by node."""
        self._names: dict[str, list[str]] = {}
        for name, meter in meters.items():
            node = name.rpartition("/")[0]
            self._names.setdefault(node, []).append(name)
            self._add(node, meter.sent.payload)

    def update(self, node: str, worker: WorkerState) -> None:
        """Take over the bytes that a worker has sent; sums of one process never fall."""
        name = f"{node}/{worker.incarnation}"
        if name not in self._meters:
            self._names[node] = [*self._fold(node), name]
        meter = self._meters.setdefault(name, SentMeter())
        if worker.sent.with_control >= meter.sent.with_control:
            self._add(node, worker.sent.payload - meter.sent.payload)
            meter.sent = worker.sent
        meter.ideal = max(meter.ideal, worker.ideal_bytes)

    def _add(self, node: str, payload: int) -> None:
        self.payload += payload
        self.by_node[node] = self.by_node.get(node, 0.0) + payload

    def _fold(self, node: str) -> list[str]:
        """Make room for another worker of a node: the oldest one's sums go into those of worker 0, which never runs. Returns the others' names."""
        names = [name for name in self._names.get(node, ()) if not name.endswith("/0")]
        while len(names) >= MOST_METERS:
            gone, past = self._meters.pop(names.pop(0)), self._meters.setdefault(f"{node}/0", SentMeter())
            past.sent, past.ideal = past.sent + gone.sent, min(LARGEST, past.ideal + gone.ideal)
        return names
