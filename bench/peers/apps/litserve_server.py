"""The LitServe server of the benchmark: `python -m bench.peers.apps.litserve_server numbers|photo PORT`."""

import sys
from typing import Any

import litserve
import numpy as np
from fastapi import Request, Response

from bench.peers.apps.onnx_model import OnnxModel, photo_tensor


class NumbersApi(litserve.LitAPI):
    """LitServe reads the annotations Request and Response, which are its defaults, as "no schema"."""

    def setup(self, device: str) -> None:
        self.model = OnnxModel()

    def decode_request(self, request: Request) -> Any:
        return np.asarray(request["input"], np.float32)

    def predict(self, x: Any) -> Any:
        return self.model.scores(x)

    def encode_response(self, output: Any) -> Response:
        return output.tolist()


class PhotoApi(NumbersApi):
    def decode_request(self, request: Request) -> Any:
        from PIL import Image  # only this server pays for its memory

        return photo_tensor(Image.open(request["input"].file))


if __name__ == "__main__":
    api = {"numbers": NumbersApi, "photo": PhotoApi}[sys.argv[1]](api_path="/predict")
    # LitServe's documentation recommends `fast_queue` for more than 100 requests a second.
    server = litserve.LitServer(api, accelerator="cpu", devices=1, workers_per_device=1, fast_queue=True)
    server.run(host="127.0.0.1", port=sys.argv[2], log_level="warning", access_log=False, generate_client_file=False)
