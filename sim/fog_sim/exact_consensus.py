"""Exact consensus errors in the simulator: sketches travel as usual, but errors are computed from the values behind them."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from hashlib import blake2b
from typing import Any, Final

from fog_common.errors import OpError
from fog_learning.core.backend import OpResult
from fog_learning.training.backends.torch import TorchBackend

MEASURED_BYTES: Final = 1 << 28
"""Limit of the kept values whose error was measured: a root that goes on from its Save measures again."""


class ExactBackend(TorchBackend):
    """The ops of a job, for all its nodes in one process."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._unmeasured: dict[bytes, Any] = {}
        """Name of a sketch -> the value behind it, until its error is measured. Members with equal values share an entry; a consensus
        that begins again leaves its values here."""
        self._measured: dict[bytes, Any] = {}
        """The same afterwards, the oldest first."""

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        match op:
            case "spread" if not int(params.get("exact", 0)):
                digests = [self._sketch_digest(inputs[f"sketch{i}"]) for i in range(len(inputs))]
                return super().run(
                    op,
                    task,
                    {f"sketch{i}": self._full_value(digest) for i, digest in enumerate(digests)},
                    {**params, "exact": 1},
                )
            case "sketch":
                outputs, metrics = super().run(op, task, inputs, params)
                if not metrics["exact"]:
                    full_value = super().run(op, task, inputs, {**params, "size": sys.maxsize})[0]["sketch"]
                    self._unmeasured[self._sketch_digest(outputs["sketch"])] = full_value
                return outputs, metrics
        return super().run(op, task, inputs, params)

    def _full_value(self, digest: bytes) -> Any:
        """The value behind a sketch. OpError if it is gone: a bound in its place would look like an exact error."""
        full_value = self._unmeasured.pop(digest, None) or self._measured.pop(digest, None)
        if full_value is None:
            raise OpError(
                "the value behind a sketch is gone, so that the exact consensus error is unknown; raise fog_sim.exact_consensus.MEASURED_BYTES"
            )
        self._measured[digest] = full_value
        max_values = max(self.roster_size, MEASURED_BYTES // max(1, full_value["sketch"].nbytes))
        while len(self._measured) > max_values:
            del self._measured[next(iter(self._measured))]
        return full_value

    def _sketch_digest(self, sketch: Any) -> bytes:
        return blake2b(self.encode(sketch), digest_size=16).digest()
