"""A small, even sample of the requests that a task has answered. Pure."""

from __future__ import annotations

import heapq
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from fog_learning.serving.inference.messages import InferTensors, tensor_bytes

MOST_ANSWERED: Final = 4096
ANSWERED_BYTES: Final = 8 << 20
"""A single request may be larger."""
MOST_IDS: Final = 20_000


class Answered(Struct, frozen=True, gc=False):
    """A request with all of its outputs, for drift and capture. It never leaves the node."""

    version: int
    device: str
    """That has asked over MQTT; '' for any other client."""
    id: str
    inputs: InferTensors
    outputs: InferTensors


class AnsweredSample(Struct):
    most: int = 0
    serial: int = 0
    kept: list[tuple[int, int, int, Answered]] = []
    """A heap of (priority, serial, bytes, request)."""
    size_bytes: int = 0
    least: int = -1
    """The highest priority that has given way."""
    ids: dict[tuple[str, str], int] = {}
    """(device, id) -> the serial of the newest such request, kept or not."""

    def offer(self, version: int, device: str, id: str, inputs: InferTensors, outputs: InferTensors) -> None:
        self.serial += 1
        priority = _mixed(self.serial)
        if id and len(self.ids) < MOST_IDS:
            self.ids[device, id] = self.serial
        if priority > self.least:
            self.size_bytes += (size := tensor_bytes(inputs) + tensor_bytes(outputs))
            heapq.heappush(self.kept, (priority, self.serial, size, Answered(version, device, id, inputs, outputs)))
            while len(self.kept) > (1 if self.size_bytes > ANSWERED_BYTES else self.most):
                self.least, _, size, _ = heapq.heappop(self.kept)
                self.size_bytes -= size

    def requests(self, version: int) -> list[Answered]:
        """Return those of a version, oldest first. One whose id a newer request has used again has none."""
        own = sorted((serial, each) for _, serial, _, each in self.kept if each.version == version)
        return [each if self.ids.get((each.device, each.id)) == serial else replace(each, id="") for serial, each in own]


def _mixed(serial: int) -> int:
    """A distinct number without a pattern, so that sensors which always ask in one order all have their turn. The factors are SplitMix64's."""
    value = serial * 0x9E3779B97F4A7C15 % (1 << 64)
    return (value ^ value >> 30) * 0xBF58476D1CE4E5B9 % (1 << 64)
