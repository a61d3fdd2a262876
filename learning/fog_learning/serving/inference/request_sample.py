"""A small, even sample of the requests that a task has answered. Pure."""

from __future__ import annotations

import heapq
from typing import Final

from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.compat.deprecation import keep_old_names
from fog_learning.serving.inference.messages import InferTensors, tensor_bytes

MAX_SAMPLED_REQUESTS: Final = 4096
MAX_SAMPLE_BYTES: Final = 8 << 20
"""A single request may be larger."""
MAX_IDS: Final = 20_000


class AnsweredRequest(Struct, frozen=True, gc=False):
    """A request with all of its outputs, for drift and capture. It never leaves the node."""

    version: int
    device: str
    """That has asked over MQTT; '' for any other client."""
    id: str
    inputs: InferTensors
    outputs: InferTensors


class RequestSample(Struct):
    max_requests: int = field(default=0, name="most")
    serial: int = 0
    heap: list[tuple[int, int, int, AnsweredRequest]] = field(default=[], name="kept")
    """A heap of (priority, serial, bytes, request)."""
    size_bytes: int = 0
    evicted_priority: int = field(default=-1, name="least")
    """The highest priority that has given way."""
    ids: dict[tuple[str, str], int] = {}
    """(device, id) -> the serial of the newest such request, kept or not."""

    def offer(self, version: int, device: str, id: str, inputs: InferTensors, outputs: InferTensors) -> None:
        self.serial += 1
        priority = _hash_priority(self.serial)
        if id and len(self.ids) < MAX_IDS:
            self.ids[device, id] = self.serial
        if priority > self.evicted_priority:
            self.size_bytes += (size := tensor_bytes(inputs) + tensor_bytes(outputs))
            heapq.heappush(
                self.heap, (priority, self.serial, size, AnsweredRequest(version, device, id, inputs, outputs))
            )
            while len(self.heap) > (1 if self.size_bytes > MAX_SAMPLE_BYTES else self.max_requests):
                self.evicted_priority, _, size, _ = heapq.heappop(self.heap)
                self.size_bytes -= size

    def requests(self, version: int) -> list[AnsweredRequest]:
        """Return those of a version, oldest first. One whose id a newer request has used again has none."""
        of_version = sorted((serial, each) for _, serial, _, each in self.heap if each.version == version)
        return [
            each if self.ids.get((each.device, each.id)) == serial else replace(each, id="")
            for serial, each in of_version
        ]


def _hash_priority(serial: int) -> int:
    """A distinct number without a pattern, so that sensors which always ask in one order all have their turn. The factors are SplitMix64's."""
    value = serial * 0x9E3779B97F4A7C15 % (1 << 64)
    return (value ^ value >> 30) * 0xBF58476D1CE4E5B9 % (1 << 64)


keep_old_names(__name__)
