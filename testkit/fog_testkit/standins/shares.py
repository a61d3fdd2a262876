"""A stand-in backend for tests, whose final weights show what fraction of a job's result came from each node.

A backend runs the ops, the computations that a job's tasks request by name. Those of this one are in `shares_ops`.
Nodes are identified by their slot, the number of their part of the training data, and `roster_size` counts the slots.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import msgspec

from fog_common.errors import OpError
from fog_learning.core.backend import BackendDefaults, OpResult
from fog_learning.job.sections import JobFile
from fog_learning.strategies.commands import accumulate_each
from fog_testkit.standins.shares_ops import OPS


class SharesBackend(BackendDefaults):
    """Runs ops on plain lists of numbers. It accepts and ignores TorchBackend's options."""

    def __init__(self, job: JobFile, slots: Mapping[str, int], roster_size: int, **options: Any) -> None:
        self.job = job

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        if op == "accumulate_all":  # add several updates to the running sum
            accumulate = partial(self.run, "accumulate", task)
            return {"sum": accumulate_each(accumulate, inputs.get("sum"), inputs, params)}, {}
        if op not in OPS:
            raise OpError(f"no op {op!r} on shares")
        outputs, metrics = OPS[op](task, dict(inputs), dict(params))
        return outputs, {name: float(value) for name, value in metrics.items()}

    def encode(self, value: Any) -> bytes:
        return msgspec.msgpack.encode(value)

    def decode(self, content: Any) -> Any:
        return msgspec.msgpack.decode(content)
