"""A model sees what the user gave it: the whole photo, the whole recording, and columns in the order of the file."""

import json

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from PIL import Image

import foglearn
from fog_common.errors import ConfigError
from fog_common.wire.api.requests import SubmitJob
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.data.media import SoundInput
from fog_learning.serving.export.source import export_source
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.media import decode_files
from fog_learning.serving.inference.messages import InferTensor, pack_bytes
from fog_sim.costs import torch_backend
from foglearn.answers.local_model import LocalModel
from support.exported import small_result
from support.operated import OperatedFleet
from support.predicting import predict, predict_error
from support.wav import tone, wav


@pytest.fixture(autouse=True)
def data_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))


def train(folder, model, nodes=1, **data):
    job = {"name": "j", "method": {"name": "fedavg"}, "model": model, "data": {"name": "set", **data}}
    return foglearn.simulate(job, nodes).result().save(folder / "out")


def answers(capsys, *arguments):
    return [row["answer"] for row in predict(capsys, *arguments)["answers"]]


def test_a_mark_at_the_edge_of_a_tall_photo_is_seen_and_a_stack_of_frames_is_refused(tmp_path, capsys):
    rng = np.random.default_rng(0)

    def photo(is_marked):
        pixels = rng.integers(140, 180, (60, 15), np.uint8)
        pixels[-8:] //= 1 + 3 * is_marked
        return Image.fromarray(pixels)

    for number in range(120):
        folder = tmp_path / "set" / ["clean", "marked"][number % 2]
        folder.mkdir(parents=True, exist_ok=True)
        photo(number % 2).save(folder / f"{number}.png")
    result = train(tmp_path, {"name": "ridge"}, image={"size": 8})
    assert predict(capsys, result, tmp_path / "set")["accuracy"] == 1
    photo(False).save(tmp_path / "stack.tif", save_all=True, append_images=[photo(True)])
    assert "several frames" in predict_error(capsys, result, tmp_path / "stack.tif")


def recording(rng, whines, rate=16_000):
    """Return a WAV file with a quarter of a second for each of `whines`."""
    parts = [0.3 * tone(100, rate, 0.25) + 0.1 * each * tone(3000, rate, 0.25) for each in whines]
    return wav(np.concatenate(parts) + rng.normal(0, 0.01, len(whines) * rate // 4), rate)


@pytest.mark.parametrize("name", ["ridge", "kmeans"])
def test_every_way_of_asking_hears_the_end_of_a_recording(tmp_path, capsys, name):
    rng = np.random.default_rng(0)
    for kind in ("hum", "whine") if name == "ridge" else ("hum",):
        (tmp_path / "set" / kind).mkdir(parents=True)
        for number in range(30):
            (tmp_path / "set" / kind / f"{number}.wav").write_bytes(recording(rng, [kind == "whine"] * 8))
    result = train(tmp_path, {"name": name, "input_shape": [1, 4000]})
    files = [recording(rng, whines) for whines in ([0], [0, 1, 1, 1] if name == "ridge" else [0, 0, 0, 1], [0])]
    served = LocalModel.of_export("m", export_source(result.read_bytes()))
    reply = served.infer([InferTensor(served.signature.inputs[0].name, "BYTES", (3,), pack_bytes(files))])[1]
    on_node, in_python = tensor_array(reply.outputs[0]), foglearn.load(result)(files).detach().numpy()
    assert on_node == pytest.approx(in_python, rel=1e-2, abs=1e-2)
    (file := tmp_path / "long.wav").write_bytes(files[1])
    (found,) = predict(capsys, result, file)["answers"]
    if name == "ridge":
        assert on_node.argmax(1).tolist() == [0, 1, 0]
        assert found["scores"] == pytest.approx({"hum": 0.25, "whine": 0.75}, abs=0.02)
    else:
        assert on_node[1] > 3 * max(on_node[0], on_node[2])
        assert found["anomaly"]
        assert found["score"] == pytest.approx(on_node[1], rel=1e-3)


@pytest.mark.parametrize("trained_quarters", [2, 4])
def test_a_short_recording_is_answered_only_by_a_model_that_has_learned_such(tmp_path, capsys, trained_quarters):
    rng = np.random.default_rng(0)
    (tmp_path / "set").mkdir()
    for number in range(60):
        (tmp_path / "set" / f"{number}.wav").write_bytes(recording(rng, [0] * trained_quarters))
    result = train(tmp_path, {"name": "kmeans"})
    assert sum(row["anomaly"] for row in predict(capsys, result, tmp_path / "set")["answers"]) <= 3
    (file := tmp_path / "short.wav").write_bytes(short := recording(rng, [0] * (trained_quarters - 1)))
    assert "short.wav is too short: the model takes 1 s" in predict_error(capsys, result, file)
    served = LocalModel.of_export("m", export_source(result.read_bytes()))
    with pytest.raises(ConfigError, match="is too short"):
        served.infer([InferTensor(served.signature.inputs[0].name, "BYTES", (1,), pack_bytes([short]))])
    with pytest.raises(ValueError, match="is too short"):
        foglearn.load(result)([short])


def test_a_regression_averages_the_pieces_of_a_long_recording_and_other_outputs_refuse_it(tmp_path):
    inputs = Inputs((1, 4000), (0.0,), (0.1,), (0.0,) * 3, (1.0,) * 3, sound=SoundInput(16_000, 4000))
    (result := tmp_path / "j.safetensors").write_bytes(small_result(shape=inputs.shape, inputs=inputs, loss="mse"))
    served = LocalModel.of_export("m", export_source(result.read_bytes()))
    long = recording(np.random.default_rng(0), [0, 1])
    request = [InferTensor(served.signature.inputs[0].name, "BYTES", (1,), pack_bytes([long]))]
    expected = foglearn.load(result)([long]).detach().numpy()
    assert tensor_array(served.infer(request)[1].outputs[0]) == pytest.approx(expected, abs=1e-4)
    embedding = replace(served.signature, outputs=(replace(served.signature.outputs[0], name="embedding"),))
    with pytest.raises(ConfigError, match=r"takes 0\.25 s at a time"):
        decode_files([long], embedding)


def write_table(file, *names):
    """The label says whether `top` is above `bottom`. Both have one range, so no order of them looks wrong."""
    top, bottom = np.random.default_rng(0).normal(20, 3, (2, 400)).round(2)
    columns = {"top": top, "bottom": bottom, "label": np.where(top > bottom, "up", "down"), "time": np.arange(400)}
    file.parent.mkdir(exist_ok=True)
    rows = zip(*(columns[name] for name in names), strict=True)
    file.write_text("\n".join(",".join(map(str, row)) for row in (names, *rows)))


def test_values_without_names_are_taken_in_the_order_of_the_training_file(tmp_path, capsys):
    write_table(tmp_path / "set" / "train.csv", "top", "label", "bottom")
    write_table(tmp_path / "set" / "test.csv", "bottom", "top", "label")
    result = train(tmp_path, {"name": "ridge"}, nodes=2)
    rows = [[25.0, 18.0], [18.0, 25.0]]
    (tmp_path / "a.json").write_text(json.dumps(rows))
    np.savetxt(tmp_path / "a.csv", rows, delimiter=",")
    np.save(tmp_path / "a.npy", rows)
    assert [answers(capsys, result, file) for file in tmp_path.glob("a.*")] == [["up", "down"]] * 3
    model = foglearn.load(result)
    assert [model.classes[index] for index in model(torch.tensor(rows)).argmax(1)] == ["up", "down"]


@pytest.mark.parametrize("name", ["kmeans", "baseline"])
def test_windows_have_the_order_of_the_training_file(tmp_path, name):
    write_table(tmp_path / "set" / "log.csv", "time", "top", "bottom")
    result = train(tmp_path, {"name": name}, windows={"length": 4, "time": "time"})
    assert export_source(result.read_bytes()).export.signature.features == ("top", "bottom")


@pytest.mark.parametrize(
    ("name", "left_out"), [("ridge", "column id is taken as"), ("kmeans", "column label is left out")]
)
def test_what_is_left_out_is_named_although_the_columns_were_filled_in(tmp_path, name, left_out):
    write_table(file := tmp_path / "set" / "all.csv", "time", "top", "bottom", "label")
    file.write_text(file.read_text().replace("time", "id"))
    world = OperatedFleet(2, torch_backend)
    spec = {"name": "a", "method": {"name": "fedavg"}, "model": {"name": name}, "data": {"name": "set"}}
    world.submit(spec | {"nodes": {"count": 2}})
    status = world.run_to_finish("a")
    assert world.coordinator.core.job_table["a"].file.data.features == ["top", "bottom"]
    assert any(left_out in note for note in status["notes"])


def test_a_fixed_scale_keeps_the_order_of_the_names_and_so_needs_them(tmp_path, capsys):
    write_table(tmp_path / "set" / "all.csv", "top", "bottom", "label")
    result = train(tmp_path, {"name": "mlp"}, scale={"shift": [20, 20], "divide": [3, 3]})
    (file := tmp_path / "a.json").write_text("[[25, 18]]")
    assert "only by name" in predict_error(capsys, result, file)


def test_a_repeated_submission_finds_the_job_whose_columns_were_filled_in(tmp_path):
    write_table(tmp_path / "set" / "all.csv", "top", "bottom", "label")
    world = OperatedFleet(2, torch_backend)
    spec = {"name": "a", "method": {"name": "fedavg"}, "model": {"name": "ridge"}, "data": {"name": "set"}}
    spec |= {"nodes": {"count": 2}}
    world.coordinator.ask(SubmitJob(spec, "once"))
    world.wait_until(lambda: world.coordinator.core.job_table["a"].file.data.features == ["top", "bottom"])
    assert world.coordinator.ask(SubmitJob(spec, "once")).repeated
