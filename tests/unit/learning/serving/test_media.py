"""Image files and texts in requests, with models that answer with their own input."""

from __future__ import annotations

import json
import struct

import numpy as np
import pytest
from onnx import TensorProto
from PIL import Image

from fog_agent.worker import hosting
from fog_agent.worker.devices.formats import detect_format
from fog_agent.worker.request_errors import HttpError
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.data.media import DeclaredImage, ImageInput
from fog_learning.core.model_card import served_model
from fog_learning.serving.export.files import check_onnx_file
from fog_learning.serving.export.graph import GraphWriter, batched_value_info
from fog_learning.serving.export.screening import screen_model
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.media import scaled_pixels
from fog_learning.serving.inference.messages import InferRequest, InferTensor, pack_bytes
from support.entry import SIGNATURE, ManualWorker
from support.pretrained import bad_images, encode_image

GREY = encode_image(Image.new("RGB", (40, 30), (90,) * 3))
IMAGE = {"image": {"size": [1, 2], "channels": 1}}
TOKENIZER = {
    "pre_tokenizer": {"type": "Whitespace"},
    "model": {"type": "WordLevel", "vocab": {"?": 0, "pump": 1, "läuft": 2}, "unk_token": "?"},
}


def echo(shape, depth=1, **metadata):
    writer, value = GraphWriter(), "input"
    writer.graph.input.append(batched_value_info(value, TensorProto.FLOAT, shape))
    for at in range(depth):
        value = writer.node("Identity", [value], f"copy{at}")
    writer.graph.output.append(batched_value_info(value, TensorProto.FLOAT, shape))
    for key, noted in metadata.items():
        writer.proto.metadata_props.add(key=key, value=json.dumps(noted))
    return writer.proto.SerializeToString()


def serving(content, **deployment):
    """(a worker, a function from a device's message to its request)."""
    worker, signature = ManualWorker("onnx"), check_onnx_file(content).export.signature
    worker.deploy(worker.release(1, content, signature), worker.release(2, content, signature), **deployment)
    return worker, lambda payload: detect_format(payload or b" ").parse(payload, signature, 1 << 20)[1]


def values(reply):
    return tensor_array(reply.outputs[0]).ravel().tolist()


def test_each_bad_image_gets_an_error_and_the_rest_of_its_batch_is_answered():
    worker, request = serving(echo((1, 1, 2), **IMAGE))
    bad = [*bad_images().values(), (encode_image(Image.new("L", (2, 2)), "TIFF"), "is not a JPEG or PNG")]
    first, second, *refused, last = worker.replies_to(
        [*map(request, [GREY, GREY, *dict(bad), struct.pack("<BBHI", 1, 2, 0, 7) + GREY])]
    )
    assert values(first) == values(second) == values(last) == [90, 90] and last.id == "7"
    assert all(
        reply.reason == "bad_input" and reply.detail.startswith(f"the image {reason}")
        for reply, (_, reason) in zip(refused, bad, strict=True)
    )


def test_a_canary_compares_its_versions_on_an_image():
    worker, request = serving(echo((1, 1, 2), **IMAGE), shadow=True)
    worker.reply_to(request(GREY))
    (compute,) = worker.pending_ops
    result = hosting.run_op(worker.host, worker.job, worker.backend, compute, worker.files)[0]["result"]
    assert result.agreed == 1 and None not in (result.active_s, result.standby_s)


def test_max_batch_splits_a_request_and_too_many_images_are_refused():
    worker, _ = serving(echo((1, 1, 2), **IMAGE), max_batch=3)
    some, many = (
        worker.reply_to(InferRequest((InferTensor("any", "BYTES", (count,), pack_bytes([GREY] * count)),)))
        for count in (7, 257)
    )
    assert (
        values(some) == [90] * 14 and worker.backend.peak_rows == 3 and "the limit for this model is 256" in many.detail
    )


def test_a_text_is_tokenised_and_a_long_one_is_refused_by_a_model_without_classes():
    worker, request = serving(echo((4,), text={"max_tokens": 4}, tokenizer=TOKENIZER))
    short, long, empty, latin = worker.replies_to(
        [*map(request, ["pump la\u0308uft laut".encode(), b"pump " * 9, b" ", "läuft".encode("latin-1")])]
    )
    assert (values(short), long.detail, empty.detail) == (
        [1, 2, 0, -1],
        "the model takes 4 tokens at a time, and a text is longer; divide it",
        "text 1 is empty",
    ) and "not UTF-8" in latin.detail


def test_a_json_list_is_not_taken_for_one_text():
    worker, request = serving(echo((4,), text={"max_tokens": 4}, tokenizer=TOKENIZER))
    assert values(worker.reply_to(request(b"[pump]"))) == [0, 1, 0, -1]
    with pytest.raises(HttpError, match="a JSON list"):
        request(b'["pump", "pump"]\n')


def test_a_model_with_numeric_inputs_refuses_an_image_file():
    assert not check_onnx_file(echo((3,), **IMAGE)).export.signature.takes_media
    with pytest.raises(HttpError, match="not trained on image files"):
        detect_format(GREY).parse(GREY, SIGNATURE, 1 << 20)


def test_the_memory_of_a_row_does_not_grow_with_the_depth_of_a_chain():
    assert screen_model(echo((100,), depth=2))[1] == screen_model(echo((100,), depth=50))[1] == 2 * 400


@pytest.mark.parametrize(("channels", "takes_files"), [(3, True), (1, False)])
def test_a_model_that_saw_one_channel_of_colour_photos_takes_no_files(channels, takes_files):
    inputs = Inputs((channels, 4, 4), image=ImageInput((4, 4)))
    assert bool(served_model(ModelCard(job="a", model={"name": "mlp"}, outputs=2), inputs)[1].image) == takes_files


def test_interleaved_pixels_are_scaled_into_a_contiguous_row():
    mean, std = (0.1, 0.2, 0.3), (0.5, 1.0, 2.0)
    image = DeclaredImage(size=(2, 4), channels=3, scale=(-1.0, 1.0), mean=mean, std=std)
    interleaved = np.arange(24, dtype=np.uint8).reshape(2, 4, 3)
    row = scaled_pixels(interleaved.transpose(2, 0, 1), image)
    assert row.flags.c_contiguous and row.dtype == np.float32
    np.testing.assert_allclose(row.transpose(1, 2, 0), (interleaved / 127.5 - 1 - mean) / std, rtol=1e-6)
