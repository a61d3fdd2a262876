"""The BentoML services of the benchmark: `bentoml serve bench.peers.apps.bentoml_service:Numbers`, or `:Photo`."""

from typing import Annotated

import bentoml
import numpy as np
from bentoml.validators import DType
from PIL.Image import Image

from bench.peers.apps.onnx_model import OnnxModel, photo_tensor

service = bentoml.service(workers=1, logging={"access": {"enabled": False}})


@service
class Numbers:
    def __init__(self) -> None:
        self.model = OnnxModel()

    @bentoml.api
    def predict(self, input: Annotated[np.ndarray, DType("float32")]) -> np.ndarray:
        return self.model.scores(input)


@service
class Photo:
    def __init__(self) -> None:
        self.model = OnnxModel()

    @bentoml.api
    def predict(self, input: Image) -> np.ndarray:
        return self.model.scores(photo_tensor(input))
