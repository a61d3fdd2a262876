"""`cut: input` for the models that have no cut points, on simulated nodes with real sessions."""

from __future__ import annotations

from contextlib import nullcontext
from functools import cache
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace
from onnx import TensorProto

from fog_agent.sources.image_rows import model_inputs
from fog_common.errors import Refused
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.data.baselines import MachinePlace
from fog_common.wire.data.consent import NodeAllowList, RowPolicies
from fog_common.wire.data.inputs import InputColumn, Inputs, Scale
from fog_common.wire.data.media import ImageInput, SoundInput
from fog_coordinator.serving.rollout_candidate import check_label_gate
from fog_learning.core.costs.demands import SERVING_WORKER_BYTES
from fog_learning.data.images.pixels import decode_image
from fog_learning.methods.serve.segment import HelperTask
from fog_learning.serving.export.files import ExportFiles
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.source import export_source
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.boxes import frame_detections
from fog_learning.serving.inference.messages import (
    InferAnswer,
    InferRequest,
    InferTensor,
    SourceRequest,
    pack_bytes,
    pack_texts,
    tensor_bytes,
)
from fog_learning.serving.inference.split_messages import ForwardedRequest
from fog_sim.shape import NodeSpec
from foglearn.answers.local_model import LocalModel
from support.detectors import Graph
from support.exported import small_export
from support.machines import Trained, as_recording, cycling, hall, pump
from support.split import SHAPE, SplitWorld, cnn, picture_request
from support.spot_detector import encoded, spot_files, spots
from support.sums_results import result_bytes, sums_card
from support.wav import tone, wav

CLOUD = {"tier": ["cloud"]}
THERE, HERE = "the whole model on cloud-1", "the whole model on pi-1"


def tensor(name: str, values: Any, datatype: str = "FP32") -> InferTensor:
    array = np.asarray(values, {"FP32": np.float32, "FP64": np.float64, "INT64": np.int64}[datatype])
    return InferTensor(name, datatype, array.shape, array.tobytes())


def texts(name: str, *values: str) -> InferTensor:
    return InferTensor(name, "BYTES", (len(values),), pack_texts(values))


def files_of(*contents: bytes) -> InferTensor:
    return InferTensor("files", "BYTES", (len(contents),), pack_bytes(contents))


def with_signature(files: ExportFiles, **fields: Any) -> ExportFiles:
    return replace(files, export=replace(files.export, signature=replace(files.export.signature, **fields)))


@cache
def kmeans(threshold: float = 1.0) -> ExportFiles:
    return export_source(result_bytes(sums_card("kmeans", Inputs((2,), (1.0, 2.0), (2.0, 1.0)), threshold=threshold)))


ROWS = InferRequest((tensor("input", [[1, 2], [30, 4]]),))


def baseline(folder):
    log = as_recording(hall(big=pump(cycling(1200)), small=pump(600, size=0.5)))
    files = Trained(folder, log, places=[MachinePlace("pi-1", "hall", "pumps", names_machines=True)]).export
    windows = np.tile(pump(cycling(1200))[["current", "flow", "pressure"]].to_numpy().T, (2, 1, 1))
    machines = [files.export.signature.baselines.machine(number).name for number in (1, 2)]
    return files, (tensor("input", windows, "FP64"), texts("machine", *machines))


def two_inputs_of_any_length(_):
    graph = Graph()
    values, counts = graph.input("values", ["N", "L"]), graph.input("counts", ["N", 1], TensorProto.INT64)
    graph.output("sum", graph.Add(values, graph.Cast(counts, to=TensorProto.FLOAT)), ["N", "L"])
    graph.output("same", counts, ["N", 1], TensorProto.INT64)
    return export_source(graph.file()), (tensor("counts", [[1], [2]], "INT64"), tensor("values", np.ones((2, 5))))


def single_rows_of_sound(_):
    graph = Graph()
    graph.output("peak", graph.ReduceMax(graph.input("samples", [1, 800]), keepdims=0), [])
    recordings = files_of(wav(tone(440, 8000), 8000), wav(tone(440, 8000) / 2, 8000))
    return with_signature(export_source(graph.file()), sound=SoundInput(rate=8000, length=800)), (recordings,)


def unknown_word(_):
    inputs = Inputs(
        (2,), (0.0,), (1.0,), features=("colour",), columns=(InputColumn("colour", "word", ("red", "blue")),)
    )
    files = export_source(result_bytes(sums_card("ridge", inputs)))
    return files, (replace(texts(files.export.signature.inputs[0].name, "red", "pink"), shape=(2, 1)),)


MODELS = {
    "kmeans": lambda _: (kmeans(), ROWS.inputs),
    "baseline": baseline,
    "detector": lambda _: (spot_files(), (files_of(encoded(spots()), encoded(spots(2))),)),
    "two inputs": two_inputs_of_any_length,
    "sound": single_rows_of_sound,
    "words": unknown_word,
}


@pytest.fixture
def forwarded(monkeypatch) -> list:
    """The messages with inputs that have reached a helper."""
    messages, admit = [], HelperTask._admit
    monkeypatch.setattr(HelperTask, "_admit", lambda *arguments: messages.append(arguments[2]) or admit(*arguments))
    return messages


def answers_as_alone(world: SplitWorld, files: ExportFiles, request: InferRequest = ROWS) -> bool:
    reply, (_, expected) = world.infer("pi-1", request), LocalModel.of_export("m", files).infer(request.inputs)
    assert isinstance(reply, InferAnswer), reply
    return (reply.outputs, reply.warnings) == (expected.outputs, expected.warnings)


def with_profile(node: str, **fields: Any) -> SplitWorld:
    world = SplitWorld()
    world.nodes[node].profile = replace(world.nodes[node].profile, **fields)
    return world


@pytest.mark.parametrize("name", MODELS)
def test_a_helper_gives_the_answers_of_the_node_which_never_fetches_the_model(name, tmp_path):
    files, inputs = MODELS[name](tmp_path)
    world = SplitWorld().split("input", CLOUD, files, fallback=False)
    assert world.cut().taken == THERE and answers_as_alone(world, files, InferRequest(inputs))
    assert bool(world.infer("pi-1", InferRequest(inputs)).warnings) == (name == "words")
    assert files.export.whole.digest not in world.nodes["pi-1"].disk.files.contents


def test_the_models_refusal_reaches_the_client():
    world = SplitWorld().split("input", CLOUD, kmeans())
    refusal = world.infer("pi-1", InferRequest((tensor("input", [[1, np.nan]]),)))
    assert refusal.reason == "bad_input" and "holds NaN or infinity" in refusal.detail


def test_the_helper_scales_the_inputs_as_each_entry_would():
    scales = {"pi-1": Scale((100.0,), (50.0,)), "pi-2": Scale((3.0,), (7.0,))}
    card: Any = {"scale": "per_node", "scales": scales}
    files = small_export(shape=SHAPE, model={"name": "cnn"}, **card)
    world = SplitWorld(tuple(NodeSpec(name, "thing", "home") for name in scales))
    world.coordinator.add_export("m", files.export, files.contents.values(), card=ModelCard(job="a", model={}, **card))
    world.submit(world.job("input", CLOUD, fallback=False))
    world.settle()
    request = picture_request()
    for node, scale in scales.items():
        feed = {
            "input": tensor_array(*request.inputs),
            "shift": np.array(scale.shift),
            "divide": np.array(scale.divide),
        }
        expected = ProbeSession(files.full_model_bytes).run(feed)[0]
        assert tensor_array(*world.infer(node, request).outputs) == pytest.approx(expected, abs=1e-6)


def test_a_frame_travels_compressed_and_once_and_a_clients_tensor_as_it_is(forwarded):
    files = spot_files(image := ImageInput((224, 224), fit="pad"))
    signature, world = files.export.signature, SplitWorld().split("input", CLOUD, files)
    frame = model_inputs(decode_image(encoded(spots()), image), signature)
    first, again = (world.infer("pi-1", SourceRequest(frame, name)).outputs for name in "ab")
    (sent,) = forwarded
    assert first == again and tensor_bytes(sent.inputs) + tensor_bytes(first) < 3 * 224 * 224 / 5
    expected = frame_detections(signature, LocalModel.of_export("m", files).infer(frame)[1].outputs, None)
    assert frame_detections(signature, first, None).boxes == pytest.approx(expected.boxes, abs=0.01)
    assert answers_as_alone(world, files, InferRequest(frame)) and forwarded[1].inputs == frame


def test_a_model_with_blocks_gets_whole_frames_too(forwarded):
    files = with_signature(cnn(), image=ImageInput(SHAPE[1:], 1))
    world = SplitWorld().split("input", CLOUD, files)
    reply = world.infer("pi-1", SourceRequest(picture_request().inputs, "a"))
    assert [type(message) for message in forwarded] == [ForwardedRequest]
    expected = world.infer("pi-1", picture_request()).outputs
    assert tensor_array(*reply.outputs) == pytest.approx(tensor_array(*expected))


def test_the_node_answers_while_its_helper_is_gone_and_then_goes_back():
    world = SplitWorld().split("input", {"names": ["cloud-1"]}, kmeans())
    world.inject_fault("power_loss", "cloud-1", 30.0)
    assert answers_as_alone(world, kmeans())
    world.wait_until(lambda: world.cut().taken == HERE)
    world.wait_until(lambda: world.cut().taken == THERE)
    assert answers_as_alone(world, kmeans())


def test_a_node_that_is_too_small_has_no_fallback():
    memory = SERVING_WORKER_BYTES + 1000
    world = with_profile("pi-1", memory_bytes=memory, memory_free_bytes=memory).split("input", CLOUD, kmeans())
    assert answers_as_alone(world, kmeans())
    assert kmeans().export.whole.digest not in world.nodes["pi-1"].disk.files.contents


@pytest.mark.parametrize(
    ("node", "fields", "text"),
    [
        (
            "pi-1",
            {"rows": RowPolicies(rows_to=NodeAllowList(), activations_to=NodeAllowList(nodes=("cloud-1",)))},
            "rows_to",
        ),
        (
            "cloud-1",
            {"memory_bytes": SERVING_WORKER_BYTES + 1000, "memory_free_bytes": SERVING_WORKER_BYTES + 1000},
            "a stage lacks",
        ),
    ],
)
def test_a_helper_that_may_not_or_cannot_gets_no_input(node, fields, text, forwarded):
    world = with_profile(node, **fields)
    world.add_export(kmeans())
    world.submit(world.job("input", CLOUD))
    world.wait_until(lambda: text in getattr(world.servers().get("pi-1"), "note", ""))
    world.wait_until(lambda: world.cut().taken == HERE)
    assert answers_as_alone(world, kmeans()) and not forwarded


@pytest.mark.parametrize("fallback", [True, False])
def test_a_rollout_compares_on_the_node_and_moves_the_helper(fallback):
    world = SplitWorld().split("input", CLOUD, kmeans(), fallback=fallback)
    world.request("rollout.start", job="s", model=world.add_export(kmeans(2.0)), policy={"min_requests": 5})
    for _ in range(100):
        assert isinstance(world.infer("pi-1", ROWS), InferAnswer)
        world.wait(1.0)
        if (phase := world.request("rollout.status", job="s")["phase"]) == "done":
            break
    assert phase == "done" and world.settle().cut().taken == THERE and answers_as_alone(world, kmeans(2.0))


@pytest.mark.parametrize("room_bytes", [10**9, 1000])
def test_the_gate_on_labels_needs_room_for_a_model_without_blocks(room_bytes):
    files = small_export()
    files = replace(files, export=replace(files.export, blocks={}, borders={}))
    memory = SERVING_WORKER_BYTES + room_bytes
    world = with_profile("pi-1", memory_bytes=memory, memory_free_bytes=memory).split("input", CLOUD, files)
    serving = world.coordinator.core.job_table["s"].job.serving
    with nullcontext() if room_bytes > 1000 else pytest.raises(Refused, match="lacks the memory"):
        check_label_gate(serving)


def test_a_coordinator_without_its_journal_leaves_the_helper_at_work():
    world = SplitWorld().split("input", CLOUD, kmeans(), fallback=False)
    world.coordinator.kill()
    world.coordinator.rows.clear()
    world.coordinator.boot()
    for _ in range(9):
        world.wait(10.0)
        assert answers_as_alone(world, kmeans())
    assert world.cut().taken == THERE and world.cut().settled
