"""The ONNX models that foglearn, LitServe and BentoML serve in their comparison, each with the input that is sent.

The weights are random, because only speed and memory are measured.
"""

from __future__ import annotations

import io
import json
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray
from onnx import TensorProto, helper, numpy_helper
from PIL import Image

from bench.lazy_data import make_jpeg
from bench.peers.apps.onnx_model import PHOTO_SIDE, photo_tensor

CLASSES: Final = 10


class Model(NamedTuple):
    onnx: bytes
    tensor: NDArray[Any]
    """The input of the graph for the benchmark's request."""
    jpeg: bytes | None = None
    """The photo from which the server must make that tensor. Without one, the tensor itself is sent as JSON."""


class _Graph:
    """Builds an ONNX graph layer by layer. Each layer takes the name of its input and returns that of its output."""

    def __init__(self) -> None:
        self._nodes: list[Any] = []
        self._weights: list[Any] = []
        self._rng = np.random.default_rng(0)

    def add(self, operator: str, *inputs: str, **attributes: Any) -> str:
        output = f"{operator}_{len(self._nodes)}"
        self._nodes.append(helper.make_node(operator, inputs, [output], **attributes))
        return output

    def linear(self, x: str, inputs: int, outputs: int) -> str:
        return self.add("Gemm", x, self._weight(outputs, inputs), self._weight(outputs), transB=1)

    def conv(self, x: str, inputs: int, outputs: int, size: int, stride: int = 1) -> str:
        """Add a convolution with a bias, which is what an export makes of a convolution and its batch norm."""
        kernel = self._weight(outputs, inputs, size, size)
        return self.add("Conv", x, kernel, self._weight(outputs), strides=[stride] * 2, pads=[size // 2] * 4)

    def file(self, shape: tuple[int, ...], metadata: dict[str, str]) -> bytes:
        """Return the ONNX file, whose output is that of the last layer. `shape` is that of one example."""
        self._nodes[-1].output[0] = "output"
        graph = helper.make_graph(
            self._nodes,
            "bench",
            [helper.make_tensor_value_info("input", TensorProto.FLOAT, ["batch", *shape])],
            [helper.make_tensor_value_info("output", TensorProto.FLOAT, ["batch", CLASSES])],
            self._weights,
        )
        model = helper.make_model(graph, ir_version=8, opset_imports=[helper.make_opsetid("", 17)])
        helper.set_model_props(model, metadata)
        return bytes(model.SerializeToString())

    def _weight(self, *shape: int) -> str:
        # This scale keeps the activations near 1. Values that shrink to denormal numbers would slow the CPU down.
        scale = np.prod(shape[1:]) ** -0.5 if len(shape) > 1 else 0.01
        name = f"weight_{len(self._weights)}"
        self._weights.append(numpy_helper.from_array(self._rng.normal(0, scale, shape).astype(np.float32), name))
        return name


def tiny() -> Model:
    """Return an MLP 64-32-10, whose cost is negligible beside that of a request."""
    graph = _Graph()
    graph.linear(graph.add("Relu", graph.linear("input", 64, 32)), 32, CLASSES)
    return Model(graph.file((64,), {}), np.random.default_rng(0).random((1, 64), np.float32))


def resnet() -> Model:
    """Return a ResNet-18 for 224 x 224 pixels, and a JPEG of 640 x 480."""
    graph = _Graph()
    x = graph.add("Relu", graph.conv("input", 3, 64, size=7, stride=2))
    x = graph.add("MaxPool", x, kernel_shape=[3, 3], strides=[2, 2], pads=[1] * 4)
    channels = 64
    for width in (64, 64, 128, 128, 256, 256, 512, 512):
        stride = 1 if width == channels else 2
        shortcut = x if width == channels else graph.conv(x, channels, width, size=1, stride=stride)
        x = graph.add("Relu", graph.conv(x, channels, width, size=3, stride=stride))
        x = graph.add("Relu", graph.add("Add", graph.conv(x, width, width, size=3), shortcut))
        channels = width
    graph.linear(graph.add("Flatten", graph.add("GlobalAveragePool", x)), channels, CLASSES)
    # This tells foglearn to do what `photo_tensor` does for the peers.
    metadata = {"foglearn.image": json.dumps({"scale": [0, 1], "fit": "stretch"})}
    jpeg = make_jpeg(640, 480)
    return Model(graph.file((3, PHOTO_SIDE, PHOTO_SIDE), metadata), photo_tensor(Image.open(io.BytesIO(jpeg))), jpeg)


MODELS: Final[dict[str, Callable[[], Model]]] = {"tiny": tiny, "resnet": resnet}
