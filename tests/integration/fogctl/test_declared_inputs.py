"""Models that declare an image or a sound, or have several outputs: from the push to the answers of a node, of `infer`
and of `predict`.
"""

from __future__ import annotations

import base64
import io
import json
import struct
from pathlib import Path
from types import SimpleNamespace

import msgspec
import numpy as np
import onnx
import pytest
import torch
from msgspec import UNSET
from msgspec.structs import replace
from PIL import Image

from fog_agent.worker.devices.formats import detect_format
from fog_agent.worker.http.label_page import _render_declared_media
from fog_agent.worker.monitor.sampling import AnsweredRows
from fog_agent.worker.request_errors import HttpError
from fog_common.errors import ConfigError
from fog_coordinator.serving.rollout_candidate import _breaking_changes
from fog_learning.serving.export.declarations import apply_declarations
from fog_learning.serving.export.files import check_onnx_file
from fog_learning.serving.export.source import export_source
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.messages import InferTensor, pack_bytes
from fog_learning.serving.results.file_inputs import enable_file_inputs
from fogctl.show.answers import print_answers
from fogctl.show.output import Output
from foglearn.answers.local_model import LocalModel
from foglearn.answers.stream import Answers
from foglearn.declaration import Declaration
from foglearn.prediction import input_arrays
from support.answers import answers_of, lines_of, predict
from support.entry import ManualWorker
from support.operated import OperatedFleet
from support.terminal import Terminal
from support.wav import compressed, tone, wav

MEAN, STD = [0.485, 0.456, 0.406], [0.229, 0.224, 0.225]
PLAIN = {"scale": (0, 1), "fit": "stretch"}


def graph(ends: str, nodes: str, **metadata) -> onnx.ModelProto:
    proto = onnx.parser.parse_model(f'<ir_version: 8, opset_import: ["": 18]> g {ends} {{ {nodes} }}')
    onnx.helper.set_model_props(proto, {key: json.dumps(value) for key, value in metadata.items()})
    return proto


def echo(row: str, element: str = "float", **declared) -> onnx.ModelProto:
    """A model that answers with its input."""
    return graph(
        f"({element}[N,{row}] x) => ({element}[N,{row}] y)",
        "y = Identity(x)",
        **{f"foglearn.{key}": keys for key, keys in declared.items()},
    )


def pushed(proto) -> LocalModel:
    return LocalModel.of_export("m", export_source(proto.SerializeToString()))


def ask(model, rows):
    return predict(model, input_arrays(rows, model.signature))


def node(proto, **overrides):
    """Return a function from a device's message to a worker's reply."""
    files, worker = export_source(proto.SerializeToString()), ManualWorker("onnx")
    signature = replace(files.export.signature, **overrides)
    worker.deploy(worker.release(1, files.full_model_bytes, signature))
    return lambda payload: worker.reply_to(detect_format(payload).parse(payload, signature, 1 << 20)[1])


def body(values, datatype="FP32") -> bytes:
    return json.dumps(
        {"inputs": [{"name": "x", "datatype": datatype, "shape": np.shape(values), "data": np.ravel(values).tolist()}]}
    ).encode()


def photo(width=90, height=70, format="JPEG") -> bytes:
    coarse = Image.fromarray(np.random.default_rng(0).integers(0, 256, (5, 6, 3), dtype=np.uint8))
    coarse.resize((width, height), Image.BICUBIC).save(file := io.BytesIO(), format)
    return file.getvalue()


def as_torchvision(content: bytes, resize, size) -> np.ndarray:
    """Resize(resize), CenterCrop(size) and ToTensor(), in the steps of torchvision's code for PIL images."""
    image = Image.open(io.BytesIO(content)).convert("RGB")
    if isinstance(resize, int):
        long = int(resize * max(image.size) / min(image.size))
        resize = (long, resize) if image.width <= image.height else (resize, long)
    image = image.resize(resize[::-1], Image.BILINEAR)
    top, left = round((image.height - size[0]) / 2.0), round((image.width - size[1]) / 2.0)
    return (
        np.asarray(image.crop((left, top, left + size[1], top + size[0]))).transpose(2, 0, 1).astype(np.float32) / 255
    )


@pytest.mark.parametrize("sides", [(90, 70), (70, 90), (401, 300), (12, 9)])
@pytest.mark.parametrize(
    ("keys", "resize"), [({"resize": 19}, 19), ({"resize": (23, 20)}, (23, 20)), ({"fit": "stretch"}, (16, 16))]
)
def test_a_photo_is_preprocessed_as_torchvision_does(sides, keys, resize):
    content = photo(*sides)
    actual = ask(pushed(echo("3,16,16", image={"scale": (0, 1), "mean": MEAN, "std": STD, **keys})), [content]).output[
        0
    ]
    expected = (as_torchvision(content, resize, (16, 16)) - np.reshape(MEAN, (3, 1, 1))) / np.reshape(STD, (3, 1, 1))
    assert np.abs(actual - expected).max() < 1.01 / 255 / min(STD)
    assert np.abs(actual - expected).mean() < 1e-3


RGB = np.asarray(Image.open(io.BytesIO(photo(5, 4, "PNG"))))
GREY = np.asarray(Image.fromarray(RGB).convert("L"))


@pytest.mark.parametrize(
    ("row", "element", "keys", "expected"),
    [
        ("4,5,3", "uint8", {}, RGB),
        ("4,5,3", "float", {"scale": (-1, 1)}, RGB / 127.5 - 1),
        (
            "H,W,3",
            "float",
            {"scale": (0, 255), "size": (4, 5), "bgr": True, "mean": [104, 117, 123]},
            RGB[..., ::-1] - np.array([104, 117, 123]),
        ),
        ("C,H,W", "float", {"scale": (0, 255), "size": (4, 5)}, RGB.transpose(2, 0, 1)),
        ("1,4,5", "double", {"scale": (0, 1), "mean": 0.1, "std": [0.5]}, (GREY[None] / 255 - 0.1) / 0.5),
        ("4,5", "float", {"scale": (0, 1)}, GREY / 255),
        ("20", "float", {"scale": (0, 1), "size": (4, 5)}, GREY.ravel() / 255),
    ],
)
def test_the_shape_of_the_input_determines_the_image_layout(row, element, keys, expected):
    actual = tensor_array(node(echo(row, element, image={"fit": "stretch", **keys}))(photo(5, 4, "PNG")).outputs[0])
    np.testing.assert_allclose(actual[0], expected, atol=1e-5)


@pytest.mark.parametrize(
    ("row", "declared", "error"),
    [
        ("3,4,4", {"image": {**PLAIN, "meen": 0.5}}, "image.meen.*did you mean 'mean'"),
        ("3,4,4", {"image": {}}, "image.scale is missing.*image.fit is missing"),
        ("3,4,4", {"image": 4}, "image: expected a dict"),
        ("3,4,4", {"image": {**PLAIN, "scale": 255}}, "image.scale: expected the range"),
        ("3,4,4", {"image": {**PLAIN, "fit": "squash"}}, "image.fit"),
        ("3,4,4", {"image": {**PLAIN, "size": 8}}, r"image.size: \[8, 8\]"),
        ("3,H,W", {"image": PLAIN}, "image.size is missing"),
        ("3,H,W", {"image": {**PLAIN, "size": 60_000}}, "image: one example .* more than"),
        ("3,4,4", {"image": {**PLAIN, "resize": 3}}, "image.resize"),
        ("3,4,4", {"image": {**PLAIN, "channels": 1}}, "image.channels"),
        ("1,4,4", {"image": {**PLAIN, "mean": MEAN}}, "image.mean: expected one number"),
        ("3,4,4", {"image": {**PLAIN, "mean": [123, 116, 103]}}, "image.mean: .* not that of pixels from 0 to 1"),
        (
            "3,4,4",
            {"image": {**PLAIN, "scale": (0, 255), "mean": MEAN, "std": STD}},
            "image.mean: .* not that of pixels from 0 to 255",
        ),
        ("3,4,4", {"image": {**PLAIN, "std": 0}}, "image.std"),
        ("4,8,8", {"image": PLAIN}, "1 or 3 channels"),
        ("3,4,4", {"imgae": PLAIN}, "did you mean 'image'"),
        ("3,4,4", {"image": PLAIN, "sound": {"rate": 8000}}, "both"),
        ("100", {"sound": {"length": 100}}, "sound: key 'rate' is missing"),
        ("100", {"sound": {"rate": 8000, "length": 1}}, "sound.length"),
        ("L", {"sound": {"rate": 8000}}, "sound.length is missing"),
        ("40,100", {"sound": {"rate": 8000}}, "spectrogram"),
    ],
)
def test_a_wrong_declaration_names_its_key(row, declared, error):
    with pytest.raises(ConfigError, match=error):
        pushed(echo(row, **declared))


def test_the_flags_of_push_declare_the_image_and_the_classes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    onnx.save(graph("(float[N,3,H,W] x) => (float[N,3] y)", "z = GlobalAveragePool(x) y = Flatten(z)"), "m.onnx")
    Image.new("RGB", (30, 20), "lime").save("a.jpg")
    flags = "--image scale=0,1 --image size=8 --image resize=10 --image mean=[0.5,0.4,0.3] --classes red,green,blue"
    terminal = Terminal(monkeypatch, 200, OperatedFleet(1))
    terminal.run_commands(
        f"model push m.onnx {flags}",
        "model show m",
        "model pull m --onnx",
        "predict m.v1.onnx a.jpg",
        request_delay_s=1.0,
    )
    pushing, showing, _, predicting = (screen[1] for screen in terminal.screens)
    assert "takes no files" not in pushing
    assert "8 x 8 from 10 x 10, crop, bilinear; pixels from 0 to 1; mean 0.5, 0.4, 0.3" in showing
    assert "a.jpg  green" in predicting


def test_a_scale_under_the_key_of_plain_pixels_is_refused():
    with pytest.raises(ConfigError, match=r"rename the key to `foglearn\.image`"):
        pushed(
            graph(
                "(float[N,3,4,4] x) => (float[N,3,4,4] y)", "y = Identity(x)", image={"size": [4, 4], "scale": [0, 1]}
            )
        )


REAL = as_torchvision(photo(), (16, 16), (16, 16))[None]
NORMALISED = (REAL - np.reshape(MEAN, (3, 1, 1))) / np.reshape(STD, (3, 1, 1))
NOISE = np.random.default_rng(0).normal(size=REAL.shape)
SCALES = {
    "unit": ({}, REAL),
    "bytes": ({"scale": (0, 255)}, REAL * 255),
    "normalised": ({"mean": MEAN, "std": STD}, NORMALISED),
}


@pytest.mark.parametrize("declared", SCALES)
def test_only_an_example_of_another_scale_contradicts_the_declaration(declared):
    keys, matching = SCALES[declared]
    for example in (matching, matching + 0.05 * NOISE, NOISE, np.zeros_like(matching), NOISE % 1):
        apply_declarations(echo("3,16,16"), image=PLAIN | keys, example=example)
    for example in (example for name, (_, example) in SCALES.items() if name != declared):
        with pytest.raises(ConfigError, match=r"image\.scale: the declaration gives"):
            apply_declarations(echo("3,16,16"), image=PLAIN | keys, example=example)


@pytest.mark.filterwarnings("ignore:`torch.jit.script` is deprecated")
def test_the_loaded_module_of_a_learner_takes_files_and_tensors():
    module = torch.nn.Identity()
    enable_file_inputs(module, SimpleNamespace(image=PLAIN, example_input=lambda: torch.zeros(2, 3, 16, 16)))
    assert np.array_equal(module([photo()]), REAL)
    assert np.array_equal(module(torch.from_numpy(NOISE)), NOISE)
    if hasattr(torch.jit, "script"):  # torch 2.16 has none
        assert np.array_equal(torch.jit.script(module)(torch.from_numpy(NOISE)), NOISE)
    with pytest.raises(ValueError, match="image 2 is truncated"):
        module([photo(), photo()[:-100]])


def test_a_tensor_reaches_the_model_unchanged_unless_it_holds_unscaled_pixels():
    reply = node(echo("3,16,16", image=PLAIN))
    for values in (REAL, 3 * NOISE):
        assert np.array_equal(tensor_array(reply(body(values)).outputs[0]), values.astype(np.float32))
    assert "unscaled whole numbers" in reply(body(np.concatenate([REAL, np.round(REAL * 255)]))).detail


def test_a_version_without_a_declaration_refuses_image_files_and_the_client_then_decodes_them():
    with pytest.raises(HttpError, match="--image or --sound"):
        node(echo("3,16,16", image=PLAIN), declared_image=UNSET)(photo())
    model, undeclared = pushed(echo("3,16,16", image=PLAIN)), pushed(echo("3,16,16"))
    assert "image" not in msgspec.to_builtins(model.signature)
    model.infer = undeclared.infer
    assert np.array_equal(ask(model, [photo()]).output, REAL)


def test_a_photo_that_was_decoded_for_another_version_is_sent_again():
    versions = {1: pushed(echo("3,4,4", image=PLAIN)), 2: pushed(echo("3,4,4", image=PLAIN | {"scale": (-1, 1)}))}
    model = SimpleNamespace(
        route=versions[1].route, signature=versions[1].signature, signature_of=lambda number: versions[number].signature
    )
    model.infer = lambda inputs, *_: ("node", replace(versions[2].infer(inputs)[1], version=2))
    assert np.array_equal(ask(model, [photo()]).output, ask(versions[2], [photo()]).output)
    assert [*_breaking_changes(versions[1].signature, versions[2].signature)] == [
        "its tensors hold pixels from -1 to 1, not pixels from 0 to 1"
    ]


@pytest.mark.parametrize(
    ("name", "content"), [("a.jpg", photo()), ("a.wav", wav(tone(440, 16_000)))], ids=["image", "sound"]
)
def test_a_file_sent_to_a_model_without_a_declaration_gives_a_pointer_to_the_docs(tmp_path: Path, name, content):
    (file := tmp_path / name).write_bytes(content)
    proto = echo("3,4,4")
    for asking in (
        lambda: answers_of(pushed(proto), file),
        lambda: ask(pushed(proto), [file]),
        lambda: node(proto)(content),
    ):
        with pytest.raises((ConfigError, HttpError), match="fogctl docs photos-and-sound"):
            asking()


def test_a_fitting_photo_for_a_model_without_a_declaration_gets_a_note_on_scaling(tmp_path: Path):
    (file := tmp_path / "a.png").write_bytes(photo(4, 4, "PNG"))
    assert "unscaled" in answers_of(pushed(echo("3,4,4")), file)["notes"][0]


@pytest.mark.parametrize(
    ("row", "element", "peak"), [("1600", "float", 1), ("1,L", "float", 1), ("1600,1", "int16", 32768)]
)
def test_a_node_takes_a_recording_in_every_form_of_request(row, element, peak):
    reply, content = (
        node(echo(row, element, sound={"rate": 16_000, "length": 1600})),
        wav(tone(440, 48_000), 48_000, 24),
    )
    for payload in (
        content,
        struct.pack("<BBHI", 1, 2, 0, 7) + content,
        body([base64.b64encode(content).decode()], "BYTES"),
        compressed(tone(440, 48_000), rate=48_000),
    ):
        assert np.abs(tensor_array(reply(payload).outputs[0]).ravel() / peak - tone(440, 16_000))[100:-100].max() < 1e-3
    assert reply(content[:-10]).detail.startswith("the recording is truncated")
    assert reply(photo()).detail.startswith("the recording is not a WAV, FLAC or Ogg file")


def test_infer_takes_a_folder_of_recordings_by_class(tmp_path: Path):
    for name, samples in (("first/a.wav", [0.5, 0]), ("second/b.WAV", [0, 0.5, 0.9, 0.9]), ("second/c.wav", [0.5])):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(wav(samples, 100))
    proto = echo("2")
    apply_declarations(proto, classes={"y": ["first", "second"]}, sound={"rate": 100})
    found = answers_of(pushed(proto), tmp_path)
    assert [each["answer"] for each in found["answers"]] == ["first", "second", "first"]
    assert found["accuracy"] == pytest.approx(2 / 3)
    assert found["notes"] == []


def test_a_captured_file_is_stored_as_model_input_and_rendered_as_the_original():
    for declared, row, content in (
        ({"image": PLAIN | {"mean": MEAN, "bgr": True}}, "4,5,3", photo(5, 4, "PNG")),
        ({"sound": {"rate": 100}}, "2", wav([0.5, -0.25], 100)),
    ):
        model = pushed(echo(row, **declared))
        inputs = (InferTensor("x", "BYTES", (1,), pack_bytes([content])),)
        request = SimpleNamespace(inputs=inputs, outputs=model.infer(inputs)[1].outputs)
        captured = AnsweredRows([request], model.signature).inputs(request, [0])["x"]
        assert np.array_equal(captured, tensor_array(request.outputs[0]))
        shown = _render_declared_media(captured[0], model.signature.declared_input)
        assert shown == ({"wav": content} if "sound" in declared else {"height": 4, "width": 5, "rgb": RGB.tobytes()})


HEADS = "(float[N,2] x) => (float[N,2] position, float[N,2] fault)", "position = Neg(x) fault = Identity(x)"
ROWS = np.array([[3, -3], [-3, 3]], "f4")


def test_classes_that_fit_two_outputs_are_assigned_to_neither():
    proto = graph(*HEADS, classes=["fine", "fault"])
    assert ask(pushed(proto), ROWS).labels is None
    assert "does not say which output" in pushed(proto).notes[0]
    assert check_onnx_file(proto.SerializeToString()).export.signature.classes == ()


def test_the_named_output_gives_the_class_and_all_outputs_are_shown(tmp_path: Path):
    content = Declaration(classes={"fault": ["fine", "fault"]}).apply_to(
        Path("m.onnx"), graph(*HEADS).SerializeToString()
    )
    np.save(tmp_path / "rows.npy", ROWS)
    assert [
        line.split() for line in lines_of(LocalModel.of_export("m", export_source(content)), tmp_path / "rows.npy")
    ] == [
        ["row", "answer", "probability"],
        ["1", "fine", "0.9975"],
        ["2", "fault", "0.9975"],
        [],
        ["row", "output", "shape", "values"],
        ["1", "fault", "[2]", "3,", "-3"],
        ["1", "position", "[2]", "-3,", "3"],
        ["2", "fault", "[2]", "-3,", "3"],
        ["2", "position", "[2]", "3,", "-3"],
    ]


@pytest.mark.parametrize(
    ("classes", "error"),
    [({"fualt": ["a", "b"]}, "no output 'fualt'"), ({"fault": ["a"]}, "1 names"), ("ab", "a list")],
)
def test_wrong_classes_are_refused_before_the_push(classes, error):
    with pytest.raises(ConfigError, match=f"classes: .*{error}"):
        Declaration(classes=classes).apply_to(Path("m.onnx"), graph(*HEADS).SerializeToString())


def test_the_argmax_of_one_head_is_not_the_label_of_another():
    ends, nodes = (
        "(float[N,2] x) => (float[N,2] position, int64[N] best)",
        "position = Neg(x) best = ArgMax<axis=1, keepdims=0>(x)",
    )
    assert pushed(graph(ends, nodes)).signature.label is UNSET


@pytest.mark.parametrize("batch", ["1", "B"])
def test_a_time_first_transformer_gets_all_its_tokens_in_one_request(batch):
    model = pushed(
        graph(f"(int64[T,{batch}] x) => (float[T,{batch}] y)", "scores = Cast<to=1>(x) y = Softmax<axis=0>(scores)")
    )
    assert np.ravel(ask(model, np.ones((4, 1), np.int64)).output) == pytest.approx([0.25] * 4)


def test_a_large_output_is_summarised_and_complete_in_json(tmp_path: Path):
    np.save(tmp_path / "rows.npy", np.arange(400, dtype="f4").reshape(1, 20, 20))
    found = answers_of(pushed(echo("20,20")), tmp_path / "rows.npy")
    assert lines_of(pushed(echo("20,20")), tmp_path / "rows.npy")[1:] == [
        "1    y       [20, 20]  0, 1, 2, 3, … (min 0, max 399)",
        "--json gives all values",
    ]
    assert np.shape(found["outputs"]["y"]) == (1, 20, 20)


SELECT = """zero = Constant<value = float {0}>() axes = Constant<value = int64[1] {0}>() row = Squeeze(x, axes) mask = Greater(row, zero)
    found = NonZero(mask) places = Transpose(found) picked = GatherND(row, places) count = Shape(picked)"""
SOME = np.array([[1, -1, 2], [-1, -1, -1], [0, 5, 0]], "f4")


def selecting(ending: str = "kept = Unsqueeze(picked, axes)") -> onnx.ModelProto:
    proto = graph("(float[1,3] x) => (float[1,K] kept)", f"{SELECT} {ending}")
    apply_declarations(proto)
    return proto


def test_a_node_pads_the_outputs_of_several_rows_and_gives_their_lengths():
    outputs = {each.name: tensor_array(each).tolist() for each in node(selecting())(body(SOME)).outputs}
    assert outputs == {"kept": [[1, 2], [0, 0], [5, 0]], "kept.length": [2, 0, 1]}


@pytest.mark.parametrize(
    ("rows", "expected"), [(SOME, [[1, 2], [], [5]]), (SOME[1:2], [[]]), (SOME[[2, 2]], [[5], [5]])]
)
def test_clients_give_each_row_its_own_selection(tmp_path: Path, rows, expected):
    model = pushed(selecting())
    assert [row.tolist() for row in ask(model, rows).output] == expected
    np.save(tmp_path / "rows.npy", rows)
    found = answers_of(model, tmp_path / "rows.npy")
    assert found["outputs"] == {"kept": expected}
    assert [each["answer"] for each in found["answers"]] == expected


def test_the_count_of_a_selection_may_size_a_tensor():
    model = pushed(selecting("zeros = ConstantOfShape(count) kept = Unsqueeze(zeros, axes)"))
    assert [len(row) for row in ask(model, SOME).output] == [2, 0, 1]


@pytest.mark.parametrize(
    "size",
    ["many = Constant<value = int64[1] {9}>() size = Sub(many, count)", "size = Cast<to=7>(picked)"],
    ids=["falls", "values"],
)
def test_a_size_that_the_largest_selection_does_not_bound_is_refused(size):
    with pytest.raises(ConfigError, match="values of a request decide"):
        pushed(selecting(f"{size} zeros = ConstantOfShape(size) kept = Unsqueeze(zeros, axes)"))


def test_a_selection_is_refused_where_no_node_would_limit_its_memory():
    with pytest.raises(ConfigError, match="although its outputs have fixed sizes"):
        pushed(
            graph(
                "(float[1,3] x) => (float[1,1] total)", f"{SELECT} sum = ReduceSum(picked) total = Unsqueeze(sum, axes)"
            )
        )


def test_a_model_that_fails_when_every_element_is_selected_is_refused():
    nothing = SELECT.replace("Greater", "Less")
    ending = (
        "none = Constant<value = float[2] {0, 0}>() at = Squeeze(found, axes) some = Gather(none, "
        "at) kept = Unsqueeze(some, axes)"
    )
    with pytest.raises(ConfigError, match="must also run if that selects everything"):
        pushed(graph("(float[1,3] x) => (float[1,K] kept)", f"{nothing} {ending}"))


READING_X = {
    "If": """row = If(yes) <then_branch = a () => (float[3] v) { v = Squeeze(x, axes) },
        else_branch = b () => (float[3] w) { w = Squeeze(x, axes) }>""",
    "Loop": """row = Loop(one, yes, start) <body = b (int64 i, bool c, float[3] v) => (bool d, float[3] w)
        { d = Identity(c) w = Squeeze(x, axes) }>""",
    "Scan": """row = Scan(start, start) <num_scan_inputs = 1, body = b (float[3] v, float each) => (float[3] w)
        { w = Squeeze(x, axes) }>""",
}


@pytest.mark.parametrize("operator", READING_X)
def test_a_mask_from_a_subgraph_that_reads_the_request_is_also_tried_with_every_element(operator):
    constants = """yes = Constant<value = bool {1}>() one = Constant<value = int64 {1}>()
        start = Constant<value = float[3] {0, 0, 0}>() none = Constant<value = float[2] {0, 0}>()"""
    nothing = SELECT.replace("Greater", "Less").replace("row = Squeeze(x, axes)", READING_X[operator])
    ending = "at = Squeeze(found, axes) some = Gather(none, at) kept = Unsqueeze(some, axes)"
    with pytest.raises(ConfigError, match="must also run if that selects everything"):
        pushed(graph("(float[1,3] x) => (float[1,K] kept)", f"{constants} {nothing} {ending}"))


def test_csv_is_refused_where_it_would_hide_an_output(tmp_path: Path):
    np.save(tmp_path / "rows.npy", ROWS)
    answers = Answers(pushed(graph(*HEADS)), [str(tmp_path / "rows.npy")])
    with pytest.raises(ConfigError, match="has several; use --json"):
        print_answers(Output(), answers, as_csv=True)
