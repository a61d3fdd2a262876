"""What a request becomes is counted against the memory that the worker has left."""

from __future__ import annotations

import json
from io import BytesIO
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
from PIL import Image, PngImagePlugin

from fog_agent.worker.http.body import require_memory
from fog_agent.worker.http.json_tensors import json_bytes, json_values, to_json
from fog_agent.worker.http.request import parse_request
from fog_agent.worker.http.response import encode_answer
from fog_agent.worker.request_errors import HttpError
from fog_common.system import headroom
from fog_common.wire.data.media import ImageInput, SoundInput
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_learning.data import LoadOptions
from fog_learning.data.images.pixels import BadImage, decode_image
from fog_learning.data.loading import load_dataset
from fog_learning.data.sound import decode_sound
from fog_learning.job.images import ImageSection
from fog_learning.serving.inference.messages import InferAnswer, InferRefusal, InferTensor, pack_texts
from fog_learning.serving.inference.session import feed_of
from fog_learning.serving.runtime.model_ops import make_feeds, run_requests
from support.wav import wav

SMALL = ImageInput((32, 32))


@pytest.fixture(autouse=True)
def little_memory(monkeypatch):
    monkeypatch.setattr(headroom, "available_bytes", lambda: 16_000_000)


def image_file(mode: str, size: tuple[int, int], kind: str, **options) -> bytes:
    file = BytesIO()
    Image.new(mode, size).save(file, kind, **options)
    return file.getvalue()


def request_body(count: int, datatype: str = "FP64", **keys) -> bytes:
    tensor = {"name": "x", "datatype": datatype, "shape": [count], "data": [0] * count}
    return json.dumps({"inputs": [tensor], **keys}, separators=(",", ":")).encode()


@pytest.mark.parametrize(("mode", "kind"), [("RGBA", "PNG"), ("I;16", "PNG"), ("RGB", "TIFF"), ("CMYK", "JPEG")])
def test_an_image_that_does_not_fit_is_refused_with_its_cause(mode, kind):
    with pytest.raises(BadImage, match=r"1600 x 1600 pixels, which take \d+ MB of memory, and 12 MB are free"):
        decode_image(image_file(mode, (1600, 1600), kind, progressive=True), SMALL)


def test_the_photo_of_a_phone_needs_little_memory():
    exif = Image.Exif()
    exif[0x0112] = 6
    assert decode_image(image_file("RGB", (4000, 3000), "JPEG", exif=exif), ImageInput((224, 224))).max() == 0


def test_compressed_texts_of_a_png_are_counted_before_they_are_unpacked():
    texts = PngImagePlugin.PngInfo()
    for number in range(5):
        texts.add_itxt(str(number), "text", zip=True)
    with pytest.raises(BadImage, match="metadata"):
        decode_image(image_file("RGB", (4, 4), "PNG", pnginfo=texts), SMALL)


def test_training_leaves_out_an_image_that_does_not_fit_and_names_it(tmp_path):
    (tmp_path / "a").mkdir()
    for name, side in (("0", 8), ("1", 8), ("2", 8), ("huge", 1600)):
        (tmp_path / f"a/{name}.png").write_bytes(image_file("RGBA", (side, side), "PNG"))
    dataset = load_dataset("set", {"set": str(tmp_path)}, {}, LoadOptions(image=ImageSection(size=8)))
    assert "(a/huge.png), which has 1600 x 1600 pixels" in dataset.notes[0]


def test_a_recording_of_many_channels_is_mixed_in_blocks():
    samples = np.random.default_rng(0).uniform(-0.9, 0.9, (8000, 50))
    assert np.allclose(decode_sound(wav(samples), SoundInput(16_000, 8000)), samples.mean(1), atol=1e-4)


def test_a_short_body_that_becomes_a_large_tensor_is_refused():
    with pytest.raises(HttpError, match="the request takes 16 MB") as refusal:
        parse_request(request_body(1_000_000), require_memory=require_memory)
    assert refusal.value.status == 413


def test_an_answer_that_fits_only_as_binary_data_says_so():
    signature = Signature((TensorSpec("x", "FP64", (1,)),), (TensorSpec("y", "FP32", (500_000,)),))
    answer = InferAnswer((InferTensor("y", "FP32", (500_000,), bytes(2_000_000)),), 1)
    with pytest.raises(HttpError, match="as JSON and not as binary data"):
        encode_answer("model", signature, parse_request(request_body(1)), answer, require_memory=require_memory)
    binary = parse_request(request_body(1, parameters={"binary_data_output": True}))
    assert encode_answer("model", signature, binary, answer, require_memory=require_memory)[1] == [bytes(2_000_000)]


@pytest.mark.parametrize(
    ("datatype", "data"),
    [
        ("FP64", np.full(9, -1.2345678901234567e-5).tobytes()),
        ("FP32", np.full(9, -1.1e-38, np.float32).tobytes()),
        ("BOOL", bytes(9)),
        ("BYTES", pack_texts(["\1" * 50] * 9)),
    ],
)
def test_the_bound_on_an_answer_in_json_holds(datatype, data):
    tensor = InferTensor("y", datatype, (9,), data)
    assert len(to_json(tensor)) <= json_bytes(tensor) + len("[]")


def test_of_a_batch_only_the_request_whose_texts_do_not_fit_is_refused():
    spec = TensorSpec("x", "BYTES", (-1,))
    session = SimpleNamespace(
        signature=Signature((spec,), (spec,)),
        make_feed=lambda request, options: feed_of(request),
        run=lambda feed, options: [feed["x"]],
        finish=lambda feed, outputs: outputs,
    )
    long, short = ((InferTensor("x", "BYTES", (1,), pack_texts([text])),) for text in ("a" * 1_000_000, "a"))
    refusal, answer = run_requests(session, [long, short], None)
    assert (refusal.reason, answer) == ("too_large", short)


def test_of_a_batch_only_the_request_whose_photos_do_not_fit_is_refused():
    spec = TensorSpec("x", "FP32", (-1, 3, 224, 224))
    session = SimpleNamespace(signature=Signature((spec,), (spec,), image=ImageInput((224, 224))), make_feed=Mock())
    requests = [(InferTensor("x", "BYTES", (count,), b""),) for count in (5, 5, 2)]
    feeds, refusals = make_feeds(session, requests, None)
    assert len(feeds) == 2
    assert refusals == {
        1: InferRefusal("too_large", "the images take 16 MB of memory, and 12 MB are free; send fewer at a time")
    }


def test_deeply_nested_arrays_do_not_become_lists():
    text = b"[%b]" % b",".join([b"[" * 31 + b"0" + b"]" * 31] * 20_000)
    with pytest.raises(ValueError, match="one flat array"):
        json_values(text, [20_000] + [1] * 31)
