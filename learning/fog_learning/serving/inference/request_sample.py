"""Keeps a small uniform sample of the inference requests that a serving node has answered. Does no I/O.

The node uses it to detect drift, and to store examples that can be labelled for retraining.
"""

from __future__ import annotations

import heapq
from typing import Final

from msgspec import Struct, field
from msgspec.structs import replace

from fog_learning.serving.inference.messages import InferTensors, tensor_bytes

MAX_SAMPLED_REQUESTS: Final = 4096
MAX_SAMPLE_BYTES: Final = 8 << 20
"""The size limit of the sample. One request is kept even if it alone is larger."""
MAX_IDS: Final = 20_000
"""The most request ids that are remembered."""


class AnsweredRequest(Struct, frozen=True, gc=False):
    """A request with the outputs that this `version` of the model gave. It never leaves the node."""

    version: int
    device: str
    """The device that sent the request over MQTT, or an empty string for any other client."""
    id: str
    """The id that the client gave the request, or an empty string."""
    inputs: InferTensors
    outputs: InferTensors


class RequestSample(Struct):
    """A reservoir sample. Each request gets a pseudo-random priority, and those with the highest are kept."""

    max_requests: int = field(default=0, name="most")
    serial: int = 0
    """The number of requests offered so far, which is also the serial number of the newest."""
    heap: list[tuple[int, int, int, AnsweredRequest]] = field(default=[], name="kept")
    """A heap of (priority, serial number, size in bytes, request)."""
    size_bytes: int = 0
    evicted_priority: int = field(default=-1, name="least")
    """The highest priority evicted so far. A new request must exceed it."""
    ids: dict[tuple[str, str], int] = {}
    """The serial number of the newest request for each (device, id), whether it was kept or not."""

    def offer(self, version: int, device: str, id: str, inputs: InferTensors, outputs: InferTensors) -> None:
        self.serial += 1
        priority = _hash_priority(self.serial)
        if id and len(self.ids) < MAX_IDS:
            self.ids[device, id] = self.serial
        if priority > self.evicted_priority:
            size = tensor_bytes(inputs) + tensor_bytes(outputs)
            self.size_bytes += size
            heapq.heappush(
                self.heap, (priority, self.serial, size, AnsweredRequest(version, device, id, inputs, outputs))
            )
            # While the sample has too many bytes, evict down to a single request.
            while len(self.heap) > (1 if self.size_bytes > MAX_SAMPLE_BYTES else self.max_requests):
                self.evicted_priority, _, size, _ = heapq.heappop(self.heap)
                self.size_bytes -= size

    def requests(self, version: int) -> list[AnsweredRequest]:
        """Return a version's sampled requests, oldest first. An id that a newer request has reused is cleared."""
        of_version = sorted((serial, request) for _, serial, _, request in self.heap if request.version == version)
        return [
            request if self.ids.get((request.device, request.id)) == serial else replace(request, id="")
            for serial, request in of_version
        ]


def _hash_priority(serial: int) -> int:
    """Hash a serial number to a distinct priority, using the multipliers of SplitMix64.

    The priorities have no pattern, so sensors that always send in the same order are all sampled.
    """
    value = serial * 0x9E3779B97F4A7C15 % (1 << 64)
    return (value ^ (value >> 30)) * 0xBF58476D1CE4E5B9 % (1 << 64)
