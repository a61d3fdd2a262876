"""Requests that newcomers send by mistake are refused with what to do instead."""

import json

import pytest
from PIL import Image

from fog_agent.worker.http.request import media_tensor, parse_request
from fog_agent.worker.request_errors import HttpError
from fog_common.wire.data.media import DeclaredImage
from fog_common.wire.data.windows import Windowing
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_learning.data.errors import DataError
from fog_learning.serving.inference.checks import request_problem
from fog_learning.serving.inference.media import decode_media
from fog_learning.serving.inference.messages import InferRequest, InferTensor
from support.serving import SIGNATURE
from support.spot_detector import encoded

WINDOWS = Signature(
    (TensorSpec("input", "FP32", (-1, 2, 30)),),
    SIGNATURE.outputs,
    features=("current", "heat"),
    windows=Windowing(30, 1),
)


def columns(*shape):
    inputs = [{"name": name, "datatype": "FP32", "shape": shape, "data": [1] * shape[-1]} for name in WINDOWS.features]
    return parse_request(json.dumps({"inputs": inputs}).encode(), signature=WINDOWS)


@pytest.mark.parametrize("shape", [(1,), (1, 1), (1, 29), (1, 1, 31)])
def test_columns_with_another_number_of_readings_are_told_how_many_to_send(shape):
    with pytest.raises(HttpError, match=f"needs the last 30 readings of each column, and you sent {shape[-1]};"):
        columns(*shape)


def test_the_shape_that_the_advice_names_is_taken():
    assert columns(1, 30).inputs[0].shape == (1, 2, 30)


def test_a_tensor_with_one_reading_is_told_the_same():
    problem = request_problem(InferRequest((InferTensor("input", "FP32", (1, 2), bytes(8)),)), WINDOWS)
    assert "needs the last 30 readings of each column, and you sent 1;" in problem and "[1, 2, 30]" in problem


@pytest.mark.parametrize("image_format", ["JPEG", "PNG"])
def test_a_photo_that_curl_has_stripped_names_the_right_option(image_format):
    signature = Signature(
        (TensorSpec("input", "FP32", (-1, 3, 8, 8)),), SIGNATURE.outputs, declared_image=DeclaredImage((8, 8))
    )
    content = encoded(Image.radial_gradient("L").convert("RGB"), image_format)
    with pytest.raises(DataError, match="the image is damaged; with curl, use --data-binary"):
        decode_media(media_tensor(content.translate(None, b"\r\n\0"), signature), signature, None)
    with pytest.raises(DataError, match="the image is truncated"):
        decode_media(media_tensor(content[:-400], signature), signature, None)
