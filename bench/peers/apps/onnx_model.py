"""Runs the ONNX file that LitServe and BentoML serve in the benchmark, and that every answer is checked against."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import numpy as np
import onnxruntime
from numpy.typing import NDArray

if TYPE_CHECKING:
    from PIL.Image import Image

MODEL_FILE: Final = "model.onnx"
"""The name of the model in a server's working directory."""
PHOTO_SIDE: Final = 224


class OnnxModel:
    """A session with one thread, which is foglearn's default."""

    def __init__(self, file: Path | str = MODEL_FILE) -> None:
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        options.inter_op_num_threads = 1
        self._session = onnxruntime.InferenceSession(file, options, ["CPUExecutionProvider"])

    def scores(self, rows: NDArray[Any]) -> NDArray[Any]:
        scores: NDArray[Any] = self._session.run(None, {"input": rows})[0]
        return scores


def photo_tensor(photo: Image) -> NDArray[Any]:
    """Stretch a photo to the model's size, and return it as a batch of one with values from 0 to 1."""
    if photo.mode != "RGB":
        photo = photo.convert("RGB")
    resized = photo.resize((PHOTO_SIDE, PHOTO_SIDE), 2)  # 2 is Pillow's number for bilinear
    return np.asarray(resized).transpose(2, 0, 1)[None].astype(np.float32, order="C") / 255
