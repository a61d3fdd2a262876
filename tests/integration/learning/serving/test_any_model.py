"""Any kind of model, cut in two and in four, answers as its whole file does. The real tasks and ops run it."""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Callable, Sequence
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
import torch
from msgspec.structs import replace
from torch import nn

import foglearn
from fog_common.errors import ConfigError
from fog_common.files.folder import FolderFileStore
from fog_common.files.store import stored_file
from fog_common.wire.api.jobs import SourceInputs
from fog_common.wire.data.baselines import MachinePlace
from fog_common.wire.data.inputs import InputColumn, Inputs, Scale
from fog_common.wire.serving.deployment import Release
from fog_learning.core.backend import open_backend
from fog_learning.core.model_card import read_card
from fog_learning.job.pretrained import pretrained_of
from fog_learning.serving.export import blocks
from fog_learning.serving.export.files import ExportFiles, build_export_files, with_blocks
from fog_learning.serving.export.learner import write_and_check_export
from fog_learning.serving.export.module import write_pretrained
from fog_learning.serving.export.precision import with_int8
from fog_learning.serving.export.result import build_result_model
from fog_learning.serving.export.source import export_source
from fog_learning.serving.export.writing import write
from fog_learning.serving.inference import split_settings
from fog_learning.serving.inference.arrays import array_tensor, tensor_array
from fog_learning.serving.inference.messages import InferAnswer, InferRequest, InferTensor, pack_bytes, pack_texts
from fog_learning.serving.inference.onnx_sessions import CpuGraph
from fog_learning.serving.inference.op_table import ShadowRequest
from fog_learning.serving.inference.session import ModelSession
from fog_learning.serving.inference.split_messages import ForwardedRows
from fog_learning.serving.inference.split_settings import CutKeys, block_flops, crossing_before
from fog_learning.validation.job_reader import job_from
from support import detectors
from support.box_photos import draw_photos, write_box_photos
from support.chain import cut_evenly, served_whole
from support.exported import small_export, small_result
from support.exported_learners import Given
from support.machines import Trained, as_recording, cycling, hall, pump
from support.pretrained import checkpoint, write_photos, write_texts
from support.serving import serving_job
from support.source_results import write_result

Case = tuple[ExportFiles, list[InferRequest]]
DEEP = {"name": "mlp", "hidden": [8, 8, 8, 8]}
SCALE = Scale((1.0,), (3.0,))


def request(files: ExportFiles, *arrays: Any) -> InferRequest:
    kinds = {"FP32": np.float32, "FP64": np.float64, "INT64": np.int64, "BYTES": object}
    pairs = zip(files.export.signature.inputs, arrays, strict=True)
    return InferRequest(tuple(array_tensor(spec, np.asarray(each, kinds[spec.datatype])) for spec, each in pairs))


def with_random_rows(files: ExportFiles) -> Case:
    rng, specs = np.random.default_rng(0), files.export.signature.inputs
    return files, [
        request(files, *(rng.normal(size=(rows, *spec.shape[1:])) for spec in specs)) for rows in (1, 2, 3, 70)
    ]


def with_media(files: ExportFiles, pack: Callable[[Any], bytes], *groups: Sequence[Any]) -> Case:
    name = files.export.signature.inputs[0].name
    return files, [InferRequest((InferTensor(name, "BYTES", (len(each),), pack(each)),)) for each in groups]


def with_photos(files: ExportFiles) -> Case:
    one, two = (
        detectors.photo(red=(30, 40, 120, 100)),
        detectors.photo((90, 120), blue=(5, 5, 40, 60), green=(50, 70, 80, 99)),
    )
    return with_media(files, pack_bytes, [one], [two, detectors.photo(), one], [two])


def trained(folder: Path, model: dict[str, Any], data: dict[str, Any], **train: Any) -> bytes:
    job = {"name": "j", "method": {"name": "fedavg"}, "model": model, "data": data, "train": train}
    return foglearn.simulate(job, 1, level="message").result().save(folder).read_bytes()


class Logits(nn.Module):
    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, input_ids: Any, attention_mask: Any) -> Any:
        return self.model(input_ids, attention_mask).logits


def distilbert(folder: Path, dynamo: bool) -> Case:
    import transformers

    config = transformers.DistilBertConfig(
        vocab_size=40, n_layers=2, n_heads=2, dim=64, hidden_dim=128, initializer_range=0.2
    )
    module, names = (
        Logits(transformers.DistilBertForSequenceClassification(config)).eval(),
        ["input_ids", "attention_mask"],
    )
    axes: Any = {"dynamic_axes": {name: {0: "rows", 1: "tokens"} for name in names}}
    if dynamo:
        axes = {"dynamic_shapes": [dict.fromkeys((0, 1), torch.export.Dim.DYNAMIC)] * 2, "external_data": False}
    example = torch.ones(2, 8, dtype=torch.long), torch.tensor([[1] * 8, [1] * 4 + [0] * 4])
    with warnings.catch_warnings(action="ignore"):
        torch.onnx.export(module, example, folder / "m.onnx", input_names=names, dynamo=dynamo, verbose=False, **axes)
    files, rng = export_source((folder / "m.onnx").read_bytes()), np.random.default_rng(0)
    masks = [np.arange(max(lengths)) < np.array(lengths)[:, None] for lengths in ([3], [60, 5, 17], [60] * 32, [9, 2])]
    return files, [request(files, rng.integers(1, 40, mask.shape) * mask, mask) for mask in masks]


def text_model(folder: Path) -> Case:
    write_texts(folder / "texts")
    model = {"name": "pretrained", "source": str(checkpoint(folder / "bert", "bert", layers=3))}
    content = trained(folder, model, {"name": "texts"}, rounds=1)
    writer = partial(write_pretrained, pretrained_of(read_card("j", content)[0].model), {})
    files = build_export_files(build_result_model(content, None, writer))
    return with_media(files, pack_texts, ["leak"], ["fine, fine", "noise " * 40, "unheard of"], ["leak, noise"])


def trained_detector(folder: Path) -> Case:
    photos = draw_photos(60)
    write_box_photos(folder / "shapes", "yolo", train=photos, test=draw_photos(5, seed=1))
    model = {"name": "detector", "source": str(checkpoint(folder / "resnet", "resnet", layers=3))}
    files = export_source(trained(folder, model, {"name": "shapes", "image": {"size": [64, 96]}}, rounds=6))
    contents = [path.read_bytes() for path in sorted((folder / "shapes").rglob("*")) if path.suffix in (".png", ".jpg")]
    return with_media(files, pack_bytes, contents[:1], contents[1:4], contents[4:5])


def pushed_detector(folder: Path) -> Case:
    graph = detectors.Graph()
    pixels = graph.input("images", [1, 3, *detectors.SIZE])
    for _ in range(4):
        pixels = graph.Relu(graph.Conv(pixels, np.eye(3)[..., None, None]))
    _, *parts = graph.suppress(*graph.find_patches(pixels))
    graph.output("output0", graph.padded(graph.Concat(*parts, axis=1)), [1, 10, 6])
    return with_photos(export_source(graph.file(detectors.ULTRALYTICS | {"args": "{'nms': True}"})))


def anomaly_model(folder: Path) -> Case:
    write_photos(folder / "photos", per_class=20)
    model = {"name": "baseline", "source": str(checkpoint(folder / "vit", "vit", layers=3))}
    return with_photos(export_source(trained(folder, model, {"name": "photos"})))


def machines(folder: Path) -> Case:
    log = as_recording(hall(big=pump(cycling(1200)), small=pump(600, size=0.5)))
    files = Trained(folder, log, places=[MachinePlace("pi-1", "hall", "pumps", names_machines=True)]).export
    names = [files.export.signature.baselines.machine(number).name for number in (1, 2)]
    window = pump(cycling(1200))[["current", "flow", "pressure"]].to_numpy().T
    return files, [
        InferRequest(
            (
                *request(files, [window] * len(each)).inputs,
                InferTensor("machine", "BYTES", (len(each),), pack_texts(each)),
            )
        )
        for each in (names[:1], names[1:], names, names[::-1] * 20)
    ]


def learner(folder: Path) -> Case:
    module = nn.Sequential(*(layer for _ in range(4) for layer in (nn.Linear(6, 6), nn.Tanh())))
    files = write_and_check_export(partial(write, Given(module, torch.rand(2, 6)), {}, initial=True))
    return with_random_rows(with_blocks(files, {}))


def words(folder: Path) -> Case:
    columns = (InputColumn("colour", "word", ("red", "blue")), InputColumn("size"))
    inputs = Inputs((3,), (0.0,), (1.0,), classes=("a", "b", "c"), features=("colour", "size"), columns=columns)
    files = small_export(shape=(3,), inputs=inputs, model=DEEP)
    rows = {"BYTES": [["red"], ["pink"]]}
    arrays = [np.array(rows.get(spec.datatype, [[1], [2]]), object) for spec in files.export.signature.inputs]
    return files, [request(files, *(array[part] for array in arrays)) for part in (slice(2), slice(1), slice(1, 2))]


def sources(folder: Path) -> Case:
    views = {"front": SourceInputs(channels=(2, 0)), "back": SourceInputs(), "side": SourceInputs(channels=(1,))}
    return with_random_rows(export_source(write_result(folder, Inputs((3,), (1.0,), (4.0,)), views)[0].read_bytes()))


def int8(folder: Path) -> Case:
    rows = np.random.default_rng(1).normal(size=(20, 4)).astype(np.float32)
    model = with_int8(build_result_model(small_result(model=DEEP)), [{"input": rows}])
    return with_random_rows(export_source(model.proto.SerializeToString()))


def sklearn_mlp(folder: Path) -> Case:
    from skl2onnx import to_onnx
    from sklearn.neural_network import MLPClassifier
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import StandardScaler

    rows = np.random.default_rng(0).normal(size=(30, 4)).astype(np.float32)
    pipeline = make_pipeline(StandardScaler(), MLPClassifier((8, 8, 8), max_iter=20, random_state=0))
    with warnings.catch_warnings(action="ignore"):
        pipeline.fit(rows, np.array(["low", "high"])[(rows[:, 0] > 0) * 1])
    return with_random_rows(export_source(to_onnx(pipeline, rows[:1]).SerializeToString()))


def dense(batch: Any, score: bool = False) -> ExportFiles:
    """Four layers. With `score`, the output is their difference from the input, as in an autoencoder."""
    graph, rng = detectors.Graph(), np.random.default_rng(0)
    value = scaled = graph.Mul(graph.input("x", [batch, 5]), 0.5)
    for _ in range(4):
        value = graph.Tanh(graph.MatMul(value, rng.normal(size=(5, 5))))
    graph.output("y", graph.Sub(value, scaled) if score else value, [batch, 5])
    return export_source(graph.file())


MODELS: dict[str, Callable[[Path], Case]] = {
    "distilbert": partial(distilbert, dynamo=True),
    "distilbert by the old exporter": partial(distilbert, dynamo=False),
    "text": text_model,
    "trained detector": trained_detector,
    "pushed detector": pushed_detector,
    "anomaly": anomaly_model,
    "machines": machines,
    "learner": learner,
    "words": words,
    "sources": sources,
    "int8": int8,
    "sklearn": sklearn_mlp,
    "single rows": lambda _: with_random_rows(dense(1)),
    "own scale": lambda _: with_random_rows(small_export(model=DEEP, scale="per_node", scales={"pi": SCALE})),
}


@pytest.fixture(scope="module")
def case(tmp_path_factory: pytest.TempPathFactory):
    folder = tmp_path_factory.mktemp("models")

    @cache
    def build(name: str) -> Case:
        torch.manual_seed(0)
        return MODELS[name](folder)

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FOGLEARN_DATA", str(folder))
        patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
        yield build


def assert_same(answers: list[Any], expected: list[Any], tolerance: float = 1e-5) -> None:
    for answer, whole in zip(answers, expected, strict=True):
        assert isinstance(whole, InferAnswer) and isinstance(answer, InferAnswer), (whole, answer)
        assert answer.warnings == whole.warnings
        for one, other in zip(answer.outputs, whole.outputs, strict=True):
            assert (one.name, one.datatype, one.shape) == (other.name, other.datatype, other.shape)
            if one.datatype.startswith("FP"):
                np.testing.assert_allclose(tensor_array(one), tensor_array(other), 1e-6, tolerance)
            else:
                assert one == other


@pytest.mark.parametrize("name", MODELS)
def test_a_model_in_two_or_four_stages_or_streamed_answers_as_the_whole_file(case, name):
    files, requests = case(name)
    expected = served_whole(files, scale=SCALE).replies_to(requests)
    assert len({answer.outputs for answer in expected}) > 2
    for stages in (2, 4):
        chain = cut_evenly(files, stages, scale=SCALE, recodes=stages == 4)
        assert_same(chain.replies_to(requests), expected)
        assert len({send.to for send in chain.sent if isinstance(send.message, ForwardedRows)}) == stages - 1
    streamed = cut_evenly(files, 1, scale=SCALE, streams=True)
    assert_same(streamed.replies_to(requests), expected)


def test_only_the_request_with_an_unknown_word_gets_a_warning(case):
    files, requests = case("words")
    assert [bool(reply.warnings) for reply in cut_evenly(files, 4).replies_to(requests)] == [True, False, True]


@pytest.mark.parametrize("name", ["distilbert", "distilbert by the old exporter", "text"])
@pytest.mark.parametrize(("activations", "tolerance"), [("float16", 0.01), ("int8", 0.2)])
def test_only_the_activations_of_a_transformer_are_rounded(case, name, activations, tolerance):
    files, requests = case(name)
    chain = cut_evenly(files, 4, activations=activations)
    assert_same(chain.replies_to(requests), served_whole(files).replies_to(requests), tolerance)
    runs = [send.message.run for send in chain.sent if isinstance(send.message, ForwardedRows)]
    assert all([tensor.coding for tensor in run.tensors].count(activations) == 1 for run in runs)
    assert any(len(run.tensors) > 1 for run in runs)  # a mask


def test_a_token_beyond_the_vocabulary_fails_only_its_own_request(case):
    files, (good, *_) = case("distilbert")
    first, bad, last = cut_evenly(files, 4).replies_to([good, request(files, [[1, 99, 1]], [[1, 1, 1]]), good])
    assert bad.reason == "failed" and "check their sizes and the range of indices" in bad.detail
    assert_same([first, last], served_whole(files).replies_to([good, good]))


def test_raw_inputs_that_cross_a_later_cut_are_marked_and_not_rounded():
    files, requests = with_random_rows(dense("rows", score=True))
    for block in (1, 2, 3):
        assert sorted(tensor.kind for tensor in crossing_before(files.export, block)) == ["activation", "input"]
    chain = cut_evenly(files, 4, activations="int8")
    assert_same(chain.replies_to(requests), served_whole(files).replies_to(requests), 0.1)
    runs = [send.message.run for send in chain.sent if isinstance(send.message, ForwardedRows)]
    assert {tuple(sorted(tensor.coding for tensor in run.tensors)) for run in runs} == {("int8", "plain")}


@pytest.mark.parametrize(
    ("name", "type", "skip", "is_raw"),
    [
        ("x", onnx.TensorProto.FLOAT, "Identity", True),
        ("x", onnx.TensorProto.FLOAT, "Greater", True),
        ("mask", onnx.TensorProto.INT64, "Identity", True),
        ("ids", onnx.TensorProto.INT64, "Greater", False),
    ],
    ids=["a picture", "a picture in black and white", "the only input", "a padding mask"],
)
def test_an_input_stays_raw_until_a_layer_has_taken_it_in(name, type, skip, is_raw):
    graph, rng = detectors.Graph(), np.random.default_rng(0)
    given = graph.input(name, ["rows", 4], type)
    zero = np.zeros((), onnx.helper.tensor_dtype_to_np_dtype(type))
    late = graph.Cast(graph.Greater(given, zero) if skip == "Greater" else given, to=onnx.TensorProto.FLOAT)
    value = graph.Tanh(graph.MatMul(graph.Cast(given, to=onnx.TensorProto.FLOAT), rng.normal(size=(4, 4))))
    value = graph.Relu(graph.Concat(value, late, axis=1))
    value = graph.Tanh(graph.MatMul(value, rng.normal(size=(8, 4))))
    graph.output("y", graph.MatMul(value, rng.normal(size=(4, 4))), ["rows", 4])
    export = export_source(graph.file()).export
    assert [export.carries_inputs(block) for block in range(export.block_count)] == [
        True,
        is_raw,
        False,
    ]


def test_an_input_stays_raw_if_a_layers_output_is_only_added_to_it():
    graph, rng = detectors.Graph(), np.random.default_rng(0)
    value = graph.input("x", ["rows", 4], onnx.TensorProto.FLOAT)
    for _ in range(2):
        value = graph.Add(value, graph.Tanh(graph.MatMul(value, rng.normal(size=(4, 4)))))
    graph.output("y", graph.MatMul(value, rng.normal(size=(4, 4))), ["rows", 4])
    export = export_source(graph.file()).export
    assert [export.carries_inputs(block) for block in range(export.block_count)] == [True, True, True]


@pytest.mark.parametrize("op", ["load", "load_blocks"])
def test_damage_to_a_file_does_not_change_the_model_that_was_loaded_from_it(tmp_path, op):
    graph, rng = detectors.Graph(), np.random.default_rng(0)
    words = graph.Gather(rng.normal(size=(10_000, 64)), graph.input("ids", ["rows"], onnx.TensorProto.INT64))
    graph.output("y", graph.MatMul(words, rng.normal(size=(64, 4))), ["rows", 4])
    files, store = export_source(graph.file()), FolderFileStore(tmp_path)
    files.write(tmp_path)
    params = {"first": 0, "end": 1, "max_batch": 1, "run_bytes": 1 << 28}
    backend = open_backend("onnx", job_from(serving_job()), {}, 1)
    session = backend.run(op, "t", {"argument": Release(1, files.export), "files": store}, params)[0]["session"]

    def answer():
        (output,) = session.graph.advance(feed)[0].values() if op == "load_blocks" else session.run(feed)
        return output.copy()

    feed = {"ids": np.array([5000])}
    before = answer()
    for digest, content in files.contents.items():
        with store.path(digest).open("r+b") as file:
            file.write(bytes(len(content)))
    assert before.any() and np.array_equal(answer(), before)


def test_the_runs_of_a_large_request_overlap_and_may_return_in_any_order():
    files, (*_, large) = with_random_rows(dense("rows"))
    chain = cut_evenly(files, 4, max_batch=8, recodes=True)
    (request_id,) = chain.send_requests(large)
    assert [send.message.run.tensors[0].shape[0] for _, send in chain.pending_messages] == [8] * 8 + [6]
    chain.pending_messages.reverse()
    chain.deliver_all()
    assert_same([chain.replies[request_id]], served_whole(files).replies_to([large]))


def test_a_streamed_session_holds_no_block_between_runs(monkeypatch):
    files, requests = with_random_rows(dense("rows"))
    graphs, create = weakref.WeakSet(), CpuGraph.__init__
    monkeypatch.setattr(CpuGraph, "__init__", lambda self, *arguments: graphs.add(self) or create(self, *arguments))
    for streams in (True, False):
        chain = cut_evenly(files, 1, streams=streams)
        assert all(isinstance(reply, InferAnswer) for reply in chain.replies_to(requests))
        assert bool(graphs) != streams


def with_hidden_weight(place: str) -> onnx.ModelProto:
    weight = onnx.TensorProto(name="w", data_type=onnx.TensorProto.FLOAT, dims=[5], data_location=1)
    weight.external_data.add(key="location", value="other")
    nodes = [onnx.helper.make_node("Constant", [], ["w"], value=weight)]
    model = onnx.load_from_string(dense("rows").full_model_bytes)
    if place == "function":
        model.functions.append(onnx.helper.make_function("f", "f", [], ["w"], nodes, model.opset_import))
    else:
        branch = onnx.GraphProto(node=nodes) if place == "subgraph's node" else onnx.GraphProto(initializer=[weight])
        model.graph.node.append(onnx.helper.make_node("If", ["x"], ["z"], then_branch=branch, else_branch=branch))
    return model


@pytest.mark.parametrize("place", ["subgraph's node", "subgraph's weight", "function"])
@pytest.mark.parametrize("op", ["load", "load_blocks"])
def test_a_node_refuses_a_file_that_names_another_file(tmp_path, place, op):
    files, store = dense("rows"), FolderFileStore(tmp_path)
    files.write(tmp_path)
    content = with_hidden_weight(place).SerializeToString()
    store.put(content)
    export = replace(
        files.export, whole=stored_file(content), blocks=files.export.blocks | {"b2": stored_file(content)}
    )
    numbers = {"first": 1, "end": 3, "max_batch": 8, "run_bytes": 1 << 26}
    outputs, _ = served_whole(files).backend.run(op, "t", {"argument": Release(1, export), "files": store}, numbers)
    assert "it has weights in other files" in outputs["result"]


def layers_graph(count: int, join: Callable[[detectors.Graph, list[str]], str]) -> ExportFiles:
    """`join` makes the output from the results of all layers."""
    graph = detectors.Graph()
    values = [graph.input("x", ["rows", 4])]
    for _ in range(count):
        values.append(graph.Sin(graph.MatMul(values[-1], np.eye(4))))
    graph.output("y", join(graph, values[1:]), ["rows", 4])
    return export_source(graph.file())


def test_a_model_with_nested_skip_connections_is_cut_in_its_middle_too():
    files, requests = with_random_rows(layers_graph(12, lambda graph, values: graph.Sum(*values)))
    assert max(block_flops(files.export)) <= files.export.flops / 4
    assert_same(cut_evenly(files, 4).replies_to(requests), served_whole(files).replies_to(requests))


def test_a_residual_network_with_large_outputs_is_cut_after_each_sum_without_changing_a_bit():
    graph, rng = detectors.Graph(), np.random.default_rng(0)

    def convolved(value: str) -> str:
        return graph.Conv(value, rng.normal(size=(32, 32, 3, 3)) / 8, rng.normal(size=32), pads=[1] * 4)

    value = graph.Relu(convolved(graph.input("x", ["rows", 32, 6, 6])))
    for _ in range(5):
        value = graph.Relu(graph.Add(convolved(graph.Relu(convolved(value))), value))
    graph.output("y", value, ["rows", 32, 6, 6])
    files, requests = with_random_rows(export_source(graph.file()))
    assert files.export.block_count == 6
    answers, expected = (each.replies_to(requests) for each in (cut_evenly(files, 4), served_whole(files)))
    assert [answer.outputs for answer in answers] == [answer.outputs for answer in expected]


def test_the_cutter_opens_a_bounded_number_of_sessions_for_a_deep_model(monkeypatch):
    opened, open_session = [], blocks.runtime_session
    monkeypatch.setattr(blocks, "runtime_session", lambda block: opened.append(1) or open_session(block))
    assert 30 <= layers_graph(600, lambda _, values: values[-1]).export.block_count <= 34 and len(opened) < 400


@pytest.mark.parametrize(
    ("count", "reason"), [(1, "it has fewer than two layers"), (400, "its layers are joined by too many tensors")]
)
def test_a_model_without_blocks_is_served_whole_and_says_why(count, reason):
    files, requests = with_random_rows(layers_graph(count, lambda graph, values: graph.Sum(*values)))
    assert all(isinstance(reply, InferAnswer) for reply in served_whole(files).replies_to(requests))
    with pytest.raises(ConfigError, match=f"no place to cut, since {reason}"):
        CutKeys(cut="b1").segment_starts(files.export)


@pytest.mark.parametrize(("rows", "tokens", "runs"), [(32, 60, 32), (2, 9, 1)])
def test_long_texts_travel_one_by_one(case, monkeypatch, rows, tokens, runs):
    files, _ = case("distilbert")
    monkeypatch.setattr(split_settings, "RUN_FLOPS", 100 * sum(block_flops(files.export)))  # of 100 tokens
    texts = request(files, np.random.default_rng(0).integers(1, 40, (rows, tokens)), np.ones((rows, tokens)))
    chain = cut_evenly(files, 2)
    assert_same(chain.replies_to([texts]), served_whole(files).replies_to([texts]), 1e-5)
    assert sum(isinstance(send.message, ForwardedRows) for send in chain.sent) == runs


def test_a_stage_keeps_room_for_long_inputs(case):
    export = case("distilbert")[0].export
    stage = [(export, range(export.block_count))]
    kept_bytes = split_settings.joint_memory_bytes(stage) - split_settings.joint_memory_bytes(stage, long_inputs=False)
    assert kept_bytes == pytest.approx(export.whole.size_bytes, rel=0.2)


@pytest.mark.parametrize("name", ["distilbert", "text"])
def test_a_streaming_entry_compares_two_versions_on_the_first_row(case, monkeypatch, name):
    files, (_, several, *_) = case(name)
    chain, rows, make_feed = cut_evenly(files, 1, streams=True), [], ModelSession.make_feed
    monkeypatch.setattr(ModelSession, "make_feed", lambda self, x: rows.append(x[0].shape[0]) or make_feed(self, x))
    session = chain.backend.sessions[1]
    inputs = {"active": session, "standby": session, "argument": ShadowRequest(several.inputs, "auto", 0, 0)}
    result = chain.backend.run("shadow", "entry", inputs, {})[0]["result"]
    assert rows == [1, 1] and result.agreed == 1 and result.standby_s > 0
