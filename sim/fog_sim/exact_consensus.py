"""Makes the simulator report the exact consensus error, which is how far nodes' models are from their common mean.

Nodes that average with their neighbours normally estimate it with two ops. `sketch` reduces a node's model to a small
random projection, and `spread` computes the error from all nodes' sketches. Here the sketches are sent as usual, but
the error is computed from the full values that they summarise.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from hashlib import blake2b
from typing import Any, Final

from fog_common.errors import OpError
from fog_common.grouping import drop_oldest
from fog_learning.core.backend import OpResult
from fog_learning.training.backends.torch import TorchBackend

MEASURED_BYTES: Final = 1 << 28
"""The memory for full values whose error is already measured. They are kept, as a restarted server measures again."""


class ExactBackend(TorchBackend):
    """A torch backend, shared by all nodes of a job, that remembers the full value behind each sketch."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._unmeasured: dict[bytes, Any] = {}
        """The full value behind each sketch whose error has not been measured yet, keyed by the sketch's digest.

        Nodes with equal values share an entry. If their averaging is restarted, its values are left behind here.
        """
        self._measured: dict[bytes, Any] = {}
        """The values whose error has been measured, with the oldest first."""

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        # The param and the metric `exact` are 1 if a sketch is the full value, as it is for a very small model.
        match op:
            case "spread" if not int(params.get("exact", 0)):
                digests = [self._sketch_digest(inputs[f"sketch{i}"]) for i in range(len(inputs))]
                full_values = {f"sketch{i}": self._full_value(digest) for i, digest in enumerate(digests)}
                return super().run(op, task, full_values, {**params, "exact": 1})
            case "sketch":
                outputs, metrics = super().run(op, task, inputs, params)
                if not metrics["exact"]:
                    # A sketch of unlimited size is the value itself.
                    full_value = super().run(op, task, inputs, {**params, "size": sys.maxsize})[0]["sketch"]
                    self._unmeasured[self._sketch_digest(outputs["sketch"])] = full_value
                return outputs, metrics
        return super().run(op, task, inputs, params)

    def _full_value(self, digest: bytes) -> Any:
        """Return the value behind a sketch.

        Raises OpError if it has been evicted, because an estimate from the sketches would be mistaken for exact.
        """
        full_value = self._unmeasured.pop(digest, None) or self._measured.pop(digest, None)
        if full_value is None:
            raise OpError(
                "the value behind a sketch is gone, so that the exact consensus error is unknown; "
                "raise fog_sim.exact_consensus.MEASURED_BYTES"
            )
        self._measured[digest] = full_value
        # Keep at least one value for each node with data (`roster_size`).
        max_values = max(self.roster_size, MEASURED_BYTES // max(1, full_value["sketch"].nbytes))
        drop_oldest(self._measured, keep=max_values)
        return full_value

    def _sketch_digest(self, sketch: Any) -> bytes:
        return blake2b(sketch["sketch"].numpy().tobytes(), digest_size=16).digest()
