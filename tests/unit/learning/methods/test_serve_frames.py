"""How a frame travels to the helper that runs the whole model, and what either end refuses to believe."""

from __future__ import annotations

import numpy as np
import pytest
from msgspec.structs import replace
from PIL import Image, ImageFile

from fog_common.runtime.machine import Delivered
from fog_common.wire.data.media import DeclaredImage, ImageInput
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_common.wire.serving.split import Hop, SegmentChain
from fog_learning.data.images.pixels import BadImage
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.frames import compressed_frame, frame_tensors, restored_frame
from fog_learning.serving.inference.messages import InferAnswer, InferRefusal, InferTensor, pack_bytes, tensor_bytes
from fog_learning.serving.inference.split_messages import (
    BatchDeclined,
    ChainResult,
    ForwardedAnswer,
    ForwardedRequest,
    ForwardedRows,
    PackedTensor,
    StageOutput,
)
from support.chain import BLOCKS, ENTRY, FIRST, SPARE, ManualChain, rows_request
from support.pretrained import encode_image

WHOLE = replace(BLOCKS.export, blocks={}, borders={}, exits={}, exit_table=None)
OFFLOAD = SegmentChain(ENTRY, 1, (Hop(FIRST, 0),))
SCORES = InferTensor("output", "FP32", (2, 3), bytes(24))


def model_of(image: ImageInput) -> Signature:
    is_declared = isinstance(image, DeclaredImage)
    shape = (*image.size, image.channels) if is_declared and image.channels_last else image.shape
    specs = (TensorSpec("input", "FP32", (-1, *shape)),), (TensorSpec("output", "FP32", (-1, 2)),)
    return Signature(*specs, **{"declared_image" if is_declared else "image": image})


def scene(image: ImageInput, noise: float) -> np.ndarray:
    rng = np.random.default_rng(0)
    smooth = Image.fromarray(rng.integers(40, 215, (8, 8, 3), np.uint8)).resize(image.size[::-1])
    pixels = np.asarray(smooth).transpose(2, 0, 1)[: image.channels]
    return (pixels + rng.normal(0, noise, image.size)).clip(0, 255).astype(np.uint8)


@pytest.mark.parametrize("channels", [1, 3])
@pytest.mark.parametrize(("noise", "max_error"), [(0, 1), (4, 4), (60, 60)])
def test_a_frame_of_224_pixels_takes_less_than_a_fifth_and_stays_close(channels, noise, max_error):
    signature = model_of(image := ImageInput((224, 224), channels))
    pixels = scene(image, noise)
    sent = compressed_frame(frame_tensors(pixels, signature), signature)
    assert tensor_bytes(sent) < 0.19 * pixels.size
    assert (tensor_array(restored_frame(sent, signature)[0])[0] - pixels).std() < max_error


@pytest.mark.parametrize(
    "image",
    [
        ImageInput((64, 48)),
        ImageInput((32, 32), 1, resize=(40, 40)),
        DeclaredImage((40, 64), fit="pad", scale=(0, 1), mean=(0.5, 0.4, 0.3), std=(0.2, 0.3, 0.4), bgr=True),
        DeclaredImage((40, 64), scale=(-1, 1), channels_last=True),
    ],
)
def test_a_small_frame_arrives_unchanged(image):
    signature = model_of(image)
    frame = frame_tensors(scene(image, 10), signature)
    assert restored_frame(compressed_frame(frame, signature), signature) == frame


def test_a_grey_camera_loses_nothing_if_that_fits():
    signature = model_of(ImageInput((224, 224)))
    frame = frame_tensors(scene(ImageInput((224, 224), 1), 1).repeat(3, 0), signature)
    sent = compressed_frame(frame, signature)
    assert tensor_bytes(sent) < 3 * 224 * 224 / 5 and restored_frame(sent, signature) == frame


@pytest.mark.parametrize(("size", "kind"), [((4000, 4000), "PNG"), ((225, 224), "JPEG"), ((224, 224), "BMP")])
def test_a_frame_that_is_too_large_or_of_another_format_is_not_decoded(size, kind, monkeypatch):
    file = InferTensor("input", "BYTES", (1,), pack_bytes([encode_image(Image.new("L", size), kind)]))
    monkeypatch.setattr(ImageFile.ImageFile, "load", lambda _: pytest.fail("it was decoded"))
    with pytest.raises(BadImage, match="not a JPEG or PNG image of 224 x 224 pixels"):
        restored_frame((file,), model_of(ImageInput((224, 224))))


def request_in_flight() -> tuple[ManualChain, int, ForwardedRequest]:
    chain = ManualChain(WHOLE, OFFLOAD, cut="input")
    (request_id,) = chain.send_requests(rows_request(rows=2))
    (sent,) = chain.deliver_all(ForwardedRequest)
    return chain, request_id, sent


@pytest.mark.parametrize(
    "outputs",
    [
        (),
        (SCORES, SCORES),
        (replace(SCORES, name="other"),),
        (replace(SCORES, datatype="INT32"),),
        (replace(SCORES, shape=(3, 2)),),
        (replace(SCORES, data=bytes(23)),),
    ],
)
def test_the_entry_answers_by_itself_if_the_outputs_do_not_fit(outputs):
    chain, request_id, sent = request_in_flight()
    chain.step(ENTRY, Delivered(FIRST, ForwardedAnswer(sent.batch_id, outputs)))
    reply = chain.replies[request_id]
    assert isinstance(reply, InferAnswer) and reply.outputs != outputs and any(reply.outputs[0].data)
    assert "has sent outputs that do not fit" in chain.machines[ENTRY].serving().split.error


def test_only_the_chains_helper_can_answer_and_its_refusal_is_made_printable():
    chain, request_id, sent = request_in_flight()
    chain.step(ENTRY, Delivered(SPARE, ForwardedAnswer(sent.batch_id, (SCORES,))))
    chain.step(ENTRY, Delivered(FIRST, ChainResult(sent.batch_id, StageOutput())))
    assert not chain.replies
    chain.step(ENTRY, Delivered(FIRST, ForwardedAnswer(sent.batch_id, refusal=InferRefusal("failed", "no\x1b[2J"))))
    assert chain.replies[request_id].reason == "failed" and "\x1b" not in chain.replies[request_id].detail


def test_the_helper_declines_what_the_model_does_not_take():
    chain, _, sent = request_in_flight()
    (rows,) = sent.inputs
    for sender, message in (
        (SPARE, sent),
        (ENTRY, replace(sent, inputs=())),
        (ENTRY, replace(sent, inputs=(replace(rows, shape=(1 << 40, 64)),))),
        (ENTRY, replace(sent, is_frame=True)),
        (ENTRY, ForwardedRows(sent.chain_key, 1, StageOutput((PackedTensor(rows.shape, "plain", rows.data),)))),
    ):
        assert [type(reply) for reply in chain.step(FIRST, Delivered(sender, message))] == [BatchDeclined]
    assert [type(reply) for reply in chain.step(FIRST, Delivered(ENTRY, sent))] == [ForwardedAnswer]
