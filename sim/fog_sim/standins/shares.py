"""Ops on lists of numbers as the backend of a simulated fleet: the final weights show the share of every slot's training."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import msgspec

from fog_common.errors import OpError
from fog_common.telemetry.node_speed import Speed
from fog_common.wire.control.preflight_findings import BlockReport, ClassSet
from fog_common.wire.data.inputs import ExampleSet, Inputs
from fog_learning.core.backend import OpResult
from fog_learning.job.sections import JobFile
from fog_learning.strategies.commands import add_each
from fog_sim.standins.shares_ops import OPS


class SharesBackend:
    """Keeps nothing of the job. options: of TorchBackend, ignored."""

    classes: ClassSet | None = None
    examples: ExampleSet | None = None
    blocks: tuple[BlockReport, ...] = ()
    weights = ""
    layout = ""

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int, **options: Any) -> None:
        return None

    def preflight(self) -> list[str]:
        return []

    def speed(self) -> Speed | None:
        return None

    def assign(self, slots: Mapping[str, int], roster_size: int, inputs: Inputs | None = None) -> None:
        return None

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> OpResult:
        if op == "accumulate_all":
            return {"sum": add_each(partial(self.run, "accumulate", task), inputs.get("sum"), inputs, numbers)}, {}
        if op not in OPS:
            raise OpError(f"no op {op!r} on shares")
        outputs, gives = OPS[op](task, dict(inputs), dict(numbers))
        return outputs, {name: float(value) for name, value in gives.items()}

    def encode(self, value: Any) -> bytes:
        return msgspec.msgpack.encode(value)

    def decode(self, content: Any) -> Any:
        return msgspec.msgpack.decode(content)
