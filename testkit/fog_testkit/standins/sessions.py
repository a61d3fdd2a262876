"""Stand-ins for onnxruntime's inference sessions, for testing model serving without real models.

An answer is derived from digests of the model file and the row (one input example), so a test can check each one. Any
file counts as a model. All models agree on a row's class, and on its values to within 1 %, unless the file contains one
of these markers:

    standin:broken    it does not load
    standin:contrary  it predicts another class
    standin:slow      it is timed as taking twice as long
    standin:failing   it passes its first run, which is the self-test, and fails on requests
"""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from types import SimpleNamespace
from typing import Any, Final

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from fog_common.errors import OpError
from fog_common.wire.serving.deployment import Export, Signature, TensorSpec
from fog_learning.serving.inference.checks import DTYPES
from fog_learning.serving.inference.messages import InferTensor, InferTensors
from fog_learning.serving.inference.session import Feed, Runnable, Terminable, feed_of
from fog_learning.serving.runtime.backend import SessionBackend

RUN_S: Final = 0.001
"""The seconds that one inference is reported to take."""


class StandinSessions(SessionBackend):
    def open(self, content: bytes, export: Export, run_bytes: int) -> Runnable:
        """Load a model file. `run_bytes`, the memory limit of one run, is ignored."""
        if b"standin:broken" in content:
            raise OpError("it is not a model")
        return _StandinSession(content, export.signature)


def standin_outputs(content: bytes, signature: Signature, inputs: Sequence[InferTensor]) -> InferTensors:
    """Return the outputs that a model file with this content is expected to give."""
    arrays = _StandinSession(content, signature).run([], feed_of(inputs))
    return tuple(
        InferTensor(spec.name, spec.datatype, array.shape, array.tobytes())
        for spec, array in zip(signature.outputs, arrays, strict=True)
    )


class _StandinSession:
    def __init__(self, content: bytes, signature: Signature) -> None:
        self._digest = blake3(content).digest()
        self._signature = signature
        self._runs = 0
        self._disagrees = b"standin:contrary" in content
        self._slow = b"standin:slow" in content
        self._failing = b"standin:failing" in content

    def options(self) -> Terminable:
        """Return the options through which a real run can be aborted. A stand-in ignores them."""
        return SimpleNamespace(terminate=False)

    def run(self, outputs: list[str], feed: Feed, options: Terminable | None = None) -> list[NDArray[Any]]:
        self._runs += 1
        if self._failing and self._runs > 1:
            raise OpError("it fails")
        rows = [
            b"".join(part.tobytes() for part in parts)
            for parts in zip(*(feed[spec.name] for spec in self._signature.inputs), strict=True)
        ]
        return [
            np.array([self._output(spec, row) for row in rows], DTYPES[spec.datatype])
            for spec in self._signature.outputs
        ]

    def seconds(self, outputs: list[str], feed: Feed) -> float:
        return 2 * RUN_S if self._slow else RUN_S

    def _output(self, spec: TensorSpec, row: bytes) -> NDArray[Any]:
        """Return values near 1, with a peak at the predicted class. The file's digest decides only the noise."""
        shape = [abs(size) for size in spec.shape[1:]]  # an axis of any length (-1) gets the length 1
        # 16-bit noise divided by 2^23 stays below 1 %.
        values = 1.0 + np.frombuffer(blake3(self._digest + row).digest(2 * prod(shape)), "<u2") / (1 << 23)
        class_shift = 1 if self._disagrees else 0
        predicted_class = (blake3(row).digest()[0] + class_shift) % len(values)
        values[predicted_class] += 1 + class_shift
        return values.reshape(shape)
