"""Results of every format version are read without loss, and answer as the release that wrote them did.

Real fleets wrote the files in results/: commit d161d3f (v1), 12d71a1 (v2) and release 0.1.0 (v2-0.1.0). `answers.json`
has the outputs of those commits' own models, and v1/scales.json what d161d3f measured on the synthetic sets in
results/data. Never write them again with a later release. The journal in v1/coordinator is cut down to four jobs.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import onnxruntime
import pytest
import torch
from PIL import Image

import fog_learning
from fog_common.compat.formats import FORMAT, FormatError
from fog_common.errors import ConfigError
from fog_common.wire import tensors
from fog_common.wire.api.jobs import JobResult
from fog_common.wire.control.messages import Request
from fog_coordinator.core import Core
from fog_coordinator.messaging import request_dispatch
from fog_coordinator.shell.journal import Journal
from fog_coordinator.shell.result_folder import ResultFolder
from fog_coordinator.state.effects import SendReply
from fog_learning.core import model_card_v1
from fog_learning.data.base import stratified_split
from fog_learning.data.inputs_v1 import measure_v1_inputs
from fog_learning.models import resolve_model
from fog_learning.serving.export.source import export_source
from fog_learning.serving.results.loaded import LoadedModel
from fog_learning.training.backends.base_weights import load_weights
from fogctl.app import run
from foglearn.result import write_result

RECORDED = Path(__file__).parent / "results"
V1, V2, DATA = RECORDED / "v1", RECORDED / "v2", RECORDED / "data"
ANSWERS = json.loads((V1 / "answers.json").read_text())
UNKNOWN = rf"format version {FORMAT + 1}, and this foglearn reads versions 1 to {FORMAT}"
CUSTOM_MODEL = """
from math import prod
from torch import nn

def Net(input_shape, classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(prod(input_shape), classes))
"""


def assert_answers(model: LoadedModel, recorded: dict[str, Any]) -> None:
    outputs = model(torch.tensor(recorded["rows"], dtype=torch.float64).reshape(-1, *model.shape))
    np.testing.assert_allclose(outputs.detach(), recorded["outputs"], rtol=1e-5, atol=1e-5)


def trained_on(job: str) -> str:
    data = ANSWERS[job]["data"]
    return f"{data}={DATA / data}" if (DATA / data).is_dir() else data


def fetched(job: str, folder: Path) -> Path:
    """What `fogctl job result` writes when today's coordinator has the journal of version 1."""
    shutil.copyfile(V1 / "coordinator/journal.sqlite", folder / "journal.sqlite")
    journal = Journal.in_folder(folder)
    core = Core("c", journal.load())
    journal.close()
    request_dispatch.handle_request(core, 0.0, "operator", "s", Request("r", "job.result", {"job": job}))
    (reply,) = (effect.reply for effect in core.take_effects() if isinstance(effect, SendReply))
    body = msgspec.convert(msgspec.to_builtins(reply.body), JobResult)
    return Path(
        write_result(body, lambda digest: memoryview((V1 / f"{job}.safetensors").read_bytes()), folder)["weights"]
    )


def predict(capsys: pytest.CaptureFixture[str], *words: object) -> tuple[dict[str, Any], str]:
    """(the data of --json, the notes of the same command without it)."""
    run(["predict", *map(str, words)])
    notes = " ".join(capsys.readouterr().err.split())
    run(["predict", *map(str, words), "--json"])
    return json.loads(capsys.readouterr().out)["data"], notes


# -- version 1 -----------------------------------------------------------------------------


@pytest.mark.parametrize("job", [job for job in ANSWERS if job != "own"])
def test_a_file_of_version_1_asks_for_its_scale_and_then_answers_as_before(job: str, tmp_path: Path):
    with pytest.raises(ConfigError, match=r"scale of its inputs was never stored .* --trained-on .* --scale"):
        fog_learning.load(V1 / f"{job}.safetensors")
    model = fog_learning.load(V1 / f"{job}.safetensors", trained_on=trained_on(job))
    assert_answers(model, ANSWERS[job])
    model.save(tmp_path / "whole.safetensors")
    assert_answers(fog_learning.load(tmp_path / "whole.safetensors"), ANSWERS[job])
    graph = export_source((tmp_path / "whole.safetensors").read_bytes())
    graph.write(tmp_path / "export")
    session = onnxruntime.InferenceSession(str(tmp_path / "export" / graph.export.whole.digest))
    np.testing.assert_allclose(
        session.run(None, {"input": np.float32(ANSWERS[job]["rows"])})[0], ANSWERS[job]["outputs"], atol=1e-4
    )


@pytest.mark.parametrize(
    ("job", "shape"), [("fedavg", None), ("plants2", None), ("waves", [2, 4]), ("marks", [1, 4, 4])]
)
def test_the_scale_of_a_version_1_file_may_be_given_as_numbers(job: str, shape: list[int] | None):
    file, scale = V1 / f"{job}.safetensors", {key: ANSWERS[job][key] for key in ("shift", "divide")}
    if shape:
        with pytest.raises(ConfigError, match="input_shape"):
            fog_learning.load(file, scale=scale)
    assert_answers(fog_learning.load(file, scale=scale, model=shape and {"input_shape": shape}), ANSWERS[job])


def test_a_version_1_file_of_a_custom_model_loads_once_the_user_names_the_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    (tmp_path / "ours_of_version1.py").write_text(CUSTOM_MODEL)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ConfigError, match=r"does not describe its model.* --model"):
        fog_learning.load(V1 / "own.safetensors", trained_on="digits")
    model = fog_learning.load(
        V1 / "own.safetensors", "", ["ours_of_version1"], trained_on="digits", model={"import": "ours_of_version1:Net"}
    )
    assert_answers(model, ANSWERS["own"])


@pytest.mark.parametrize(
    "model",
    [
        {"name": "mlp", "hidden": []},
        {"name": "mlp", "hidden": [*range(2, 14)]},
        {"name": "cnn", "channels": [3, 5], "kernel": 5, "hidden": 7},
        {"name": "lenet5"},
        {"name": "leaf_cnn", "hidden": 9},
        {"name": "vgg16", "norm": "group"},
        {"name": "vgg16", "norm": "none"},
    ],
)
def test_each_model_of_version_1_is_recognised_by_its_tensor_shapes(model: dict[str, Any]):
    card = model_card_v1.infer_card_from_shapes("j", resolve_model(model, (3, 32, 32), 6).parameter_shapes())
    assert card is not None
    assert (card.model, card.outputs) == (model, 6)


@pytest.mark.parametrize(("name", "recorded"), json.loads((V1 / "scales.json").read_text()).items())
def test_data_is_measured_as_version_1_read_it(name: str, recorded: dict[str, Any]):
    """Ids, a column without a name, two label columns, labels that are sorted as text, and a separate test file."""
    inputs, classes = measure_v1_inputs(name, DATA / name)
    np.testing.assert_allclose([inputs.shift, inputs.divide], [recorded["shift"], recorded["divide"]], rtol=1e-9)
    assert classes == recorded["classes"]
    assert [*map(float, inputs.classes)] in ([], [*map(float, recorded["names"])])


def test_numbers_in_the_names_of_images_do_not_choose_the_held_out_ones(tmp_path: Path):
    for number in range(10, 30):
        (tmp_path / "ab"[number // 20]).mkdir(exist_ok=True)
        Image.new("L", (2, 2), number).save(tmp_path / "ab"[number // 20] / f"{number}.png")
    rows = stratified_split(np.arange(20) // 10, 0.2, "split", "pictures")[0]
    assert measure_v1_inputs("pictures", tmp_path)[0].shift == pytest.approx((10 + rows.mean(),))


def test_a_coordinator_describes_the_results_of_version_1(tmp_path: Path):
    assert_answers(fog_learning.load(fetched("fedavg", tmp_path)), ANSWERS["fedavg"])
    with pytest.warns(UserWarning, match="stored no scale, so it gets that of the usual files of mnist"):
        assert_answers(fog_learning.load(fetched("mnist", tmp_path)), ANSWERS["mnist"])
    with pytest.raises(ConfigError, match=r"lacks blocks of model mlp: head\. With method\.layers"):
        fog_learning.load(fetched("layers", tmp_path))
    plants = fetched("plants2", tmp_path)
    for opening in (fog_learning.load, lambda file: export_source(file.read_bytes())):
        with pytest.raises(ConfigError, match=r"never stored .* --trained-on PATH \(the files of data set plants\)"):
            opening(plants)
    assert_answers(fog_learning.load(plants, trained_on=DATA / "plants"), ANSWERS["plants2"])
    assert fog_learning.load(plants, scale="none").classes == ("fern", "oak", "rose")


def test_weights_in_a_state_folder_are_described_by_the_file_beside_them(tmp_path: Path):
    shutil.copytree(V1 / "coordinator", tmp_path, dirs_exist_ok=True)
    for job in ("fedavg", "plants2"):
        shutil.copyfile(V1 / f"{job}.safetensors", tmp_path / f"{job}.safetensors")
    assert_answers(fog_learning.load(tmp_path / "fedavg.safetensors"), ANSWERS["fedavg"])
    assert_answers(fog_learning.load(tmp_path / "plants2.safetensors", trained_on=DATA / "plants"), ANSWERS["plants2"])
    assert_answers(
        fog_learning.load(V2 / "coordinator/plants.safetensors"),
        json.loads((V2 / "answers.json").read_text())["plants.safetensors"],
    )
    shutil.copyfile(V1 / "fcddt.safetensors", tmp_path / "fedavg.safetensors")
    with pytest.raises(ConfigError, match="never stored"):
        fog_learning.load(tmp_path / "fedavg.safetensors")


def test_predict_takes_a_table_as_version_1_did_and_says_what_it_lacks(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    recorded, file = ANSWERS["plants2"], V1 / "plants2.safetensors"
    scores = torch.tensor(recorded["outputs"]).softmax(1)
    (tmp_path / "same.csv").write_text(
        "width,label,height,age\n" + "".join(f"{w},oak,{h},{a}\n" for w, h, a in recorded["rows"])
    )
    (tmp_path / "other.csv").write_text(
        "age,width,height\n" + "".join(f"{a},{w},{h}\n" for w, h, a in recorded["rows"])
    )
    found, notes = predict(capsys, file, tmp_path / "other.csv", "--trained-on", trained_on("plants2"))
    assert (list(found["answers"][0]["scores"]), notes) == (recorded["classes"], "")
    np.testing.assert_allclose([[*row["scores"].values()] for row in found["answers"]], scores, atol=1e-5)
    found, notes = predict(
        capsys, file, tmp_path / "same.csv", "--scale", f"{{shift: {recorded['shift']}, divide: {recorded['divide']}}}"
    )
    np.testing.assert_allclose([[*row["scores"].values()] for row in found["answers"]], scores, atol=1e-5)
    assert found["accuracy"] is None
    assert "does not name its columns" in notes
    assert "no class names" in notes


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--trained-on", "plants"], "NAME=PATH"),
        (["--trained-on", "plants="], "path of the data set is missing"),
        (["--trained-on", "plants=nowhere"], "nowhere does not exist"),
        (["--trained-on", "digits"], "do not fit"),
        (["--trained-on", f"floats={DATA / 'floats'}"], "has 11 classes"),
        (["--trained-on", "digits", "--scale", "none"], "leave one out"),
        (["--scale", "digits"], "expected none or"),
        (["--scale", "{shift: [0], divide: [0]}"], "scale.divide"),
        (["--scale", "{shift: [0, 1], divide: [1]}"], "one for each of the 3"),
        (["--scale", "none", "--model", "mlp"], "expected keys"),
        (["--scale", "none", "--model", "{hiden: [4]}"], "model.hiden is unknown"),
    ],
)
def test_predict_explains_wrong_arguments_for_a_version_1_file(
    options: list[str], message: str, capsys: pytest.CaptureFixture[str]
):
    assert (
        run(["predict", str(V1 / "plants2.safetensors"), str(DATA / "plants/plants.csv"), *options])
        == ConfigError.exit_code
    )
    assert message in " ".join(capsys.readouterr().err.split())


def test_a_table_with_tabs_is_measured_like_one_with_commas(tmp_path: Path):
    (tmp_path / "plants.csv").write_text((DATA / "plants/plants.csv").read_text().replace(",", "\t"))
    assert measure_v1_inputs("plants", tmp_path) == measure_v1_inputs("plants", DATA / "plants")


def test_a_result_of_version_1_still_loads_as_initial_weights():
    stored = load_weights("old", {"old": str(V1 / "layers.safetensors")}, {})
    assert {name: array.shape for name, array in stored.arrays.items()} == {
        "fc1.linear.weight": (4, 64),
        "fc1.linear.bias": (4,),
    }


# -- version 2 -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("file", "recorded"),
    [
        pytest.param(folder / name, recorded, id=f"{folder.name}/{name}")
        for folder in (V2, RECORDED / "v2-0.1.0")
        for name, recorded in json.loads((folder / "answers.json").read_text()).items()
    ],
)
def test_a_file_of_version_2_gives_the_recorded_outputs_and_loses_no_field(
    file: Path, recorded: dict[str, Any], tmp_path: Path
):
    model = fog_learning.load(file, recorded["node"])
    assert_answers(model, recorded)
    assert (list(model.classes), list(model.features)) == (recorded["classes"], recorded["features"])
    model.save(tmp_path / "again.safetensors")
    before, after = (tensors.metadata(path.read_bytes()) for path in (file, tmp_path / "again.safetensors"))
    stored, card = json.loads(before["foglearn"]), json.loads(after["foglearn"])
    assert {key: card.get(key, "lost") for key in stored} == stored
    assert after["foglearn_format"] == str(FORMAT)


def test_a_personalised_model_of_version_2_is_found_by_its_node():
    recorded = json.loads((V2 / "answers.json").read_text())["personal.nodes/agent-2.safetensors"]
    assert_answers(fog_learning.load(V2 / "personal.safetensors", "agent-2"), recorded)


def test_a_stored_scale_cannot_be_replaced():
    with pytest.raises(ConfigError, match="describes its model and its scale itself"):
        fog_learning.load(V2 / "plants.safetensors", scale="none")


# -- later versions ------------------------------------------------------------------------


def write_newer_file(file: Path, format_version: str = str(FORMAT + 1)) -> bytes:
    file.write_bytes(
        content := b"".join(
            tensors.replace_metadata(
                (V1 / "fedavg.safetensors").read_bytes(), {"foglearn_format": format_version, "foglearn": "[]"}
            )
        )
    )
    return content


def test_a_file_of_a_newer_format_is_refused_with_an_error_that_names_both_versions(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    content = write_newer_file(file := tmp_path / "new.safetensors")
    for opening in (
        lambda: fog_learning.load(file, trained_on="digits"),
        lambda: export_source(content),
        lambda: load_weights("new", {"new": str(file)}, {}),
        lambda: fog_learning.load(V2 / "plants.safetensors").save(file),
    ):
        with pytest.raises(FormatError, match=UNKNOWN):
            opening()
    assert run(["model", "push", str(file)]) == ConfigError.exit_code
    assert UNKNOWN in " ".join(capsys.readouterr().err.split())
    assert file.read_bytes() == content


@pytest.mark.parametrize(
    "format_version", ["", "0", "3.1", "next", "9" * 5000], ids=lambda format_version: format_version[:5]
)
def test_an_invalid_format_version_is_refused(format_version: str, tmp_path: Path):
    write_newer_file(tmp_path / "new.safetensors", format_version)
    with pytest.raises(FormatError):
        fog_learning.load(tmp_path / "new.safetensors")


@pytest.mark.parametrize("name", ["fedavg.safetensors", "fedavg.json"])
def test_job_result_writes_the_format_version_and_overwrites_no_newer_file(name: str, tmp_path: Path):
    weights = fetched("fedavg", tmp_path)
    assert (
        tensors.metadata(weights.read_bytes())["foglearn_format"],
        json.loads((tmp_path / "fedavg.json").read_text())["format"],
    ) == ("3", 3)
    if name.endswith(".json"):
        (tmp_path / name).write_text(json.dumps({"format": FORMAT + 1}))
    else:
        write_newer_file(weights)
    before = {path: path.read_bytes() for path in tmp_path.glob("fedavg.*")}
    with pytest.raises(FormatError, match=UNKNOWN):
        fetched("fedavg", tmp_path)
    assert {path: path.read_bytes() for path in tmp_path.glob("fedavg.*")} == before


def test_a_coordinator_neither_deletes_nor_overwrites_a_newer_result(tmp_path: Path):
    results = ResultFolder(tmp_path / "results")
    files = {
        "j.json": json.dumps({"format": FORMAT + 1}).encode(),
        "j.safetensors": b"last",
        "j.1.safetensors": b"first",
    }
    for name, content in files.items():
        (results.folder / name).write_bytes(content)
    results.delete("j")
    results.save_round("j", 1, b"other")
    results.save("j", b"other", {})
    assert json.loads((results.folder / "j.json").read_text()) == {"format": FORMAT}
    results.delete("j")
    assert {path.name: path.read_bytes() for path in results.folder.rglob("*") if path.is_file()} == files
