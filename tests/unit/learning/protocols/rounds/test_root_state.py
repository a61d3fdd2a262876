"""Tests that a root's checkpoint does not grow with the number of rounds."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

import msgspec
import pytest

from fog_learning.validation.job_reader import job_from
from support.inline import InlineRun

LIMIT_BYTES = 16 * 1024
SLOTS = 4
NUMBERS = {
    "examples": 10.0,
    "loss": 0.5,
    "accuracy": 0.5,
    "n": 40.0,
    "bytes": 8.0,
    "steps": 1.0,
    "error": 0.1,
    "exact": 1.0,
    "labels": 1.0,
    "change": 0.1,
}
OUTPUTS = (
    "weights",
    "sum",
    "value",
    "sent",
    "sketch",
    "samples",
    "rows",
    "local",
    "trunk",
    "opt",
    "gradient",
)
METHODS: dict[str, dict[str, Any]] = {
    "fedavg": {"method": {"name": "fedavg", "local_steps": 1}},
    "fog": {"method": {"name": "fog", "local_steps": 1}, "topology": {"layers": []}},
    "gossip": {"method": {"name": "gossip", "local_steps": 1}},
    "fcddt": {"method": {"name": "fcddt", "cut": 1, "round_steps": 1}},
    "centralized": {"method": {"name": "centralized", "round_steps": 1}, "privacy": {"share_samples": True}},
}


class NoOpBackend:
    """Ops that compute nothing: a byte for every output that a machine may ask for."""

    def run(
        self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]
    ) -> tuple[dict[str, Any], dict[str, float]]:
        slots = sorted({found[0] for name in inputs if (found := re.findall(r"\d+$", name))})
        return dict.fromkeys([*OUTPUTS, *(f"cut{slot}" for slot in slots)], b"x"), dict(NUMBERS)

    def encode(self, value: Any) -> bytes:
        return bytes(value)

    def decode(self, content: Any) -> bytes:
        return bytes(content)


@pytest.mark.thorough
@pytest.mark.parametrize("rounds", [60, pytest.param(5000, marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", METHODS)
def test_a_roots_state_without_blobs_stays_small(name: str, rounds: int) -> None:
    job = job_from(
        {
            "name": "long",
            "model": {"name": "cnn"},
            "train": {"rounds": rounds},
            "data": {"name": "digits"},
            **METHODS[name],
        }
    )
    sizes: dict[int, int] = {}

    def record_size(run: InlineRun, task: str, label: int) -> None:
        if task == run.root:
            sizes[label] = len(msgspec.msgpack.encode(run.records[task]))

    InlineRun(job, NoOpBackend(), SLOTS, on_checkpoint=record_size).run()  # type: ignore[arg-type]
    assert max(sizes) >= rounds
    assert sizes[50] <= LIMIT_BYTES
    assert max(sizes.values()) <= LIMIT_BYTES
    assert sizes[rounds] <= 1.25 * sizes[50] + 256, "the state grows with the rounds"
