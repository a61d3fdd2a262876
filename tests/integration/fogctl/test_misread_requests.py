"""Requests that a model would misread, by each way of asking: codes as numbers, a wrong order, and error codes."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import numpy as np
import pandas as pd
import pytest
import torch
from msgspec.structs import replace

import foglearn
from fog_agent.worker.devices.formats import detect_format
from fog_agent.worker.http.flat_response import AnswerOrigin
from fog_agent.worker.http.request import HttpError
from fog_common.errors import ConfigError
from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.inputs import UNKNOWN_WORD_EFFECT, InputColumn, Inputs
from fog_learning.serving.export.source import export_source
from fog_learning.serving.inference.arrays import array_tensor
from fog_learning.serving.inference.messages import UNKNOWN_WORD, InferRequest, InputWarning
from foglearn.answers.local_model import LocalModel
from foglearn.answers.opening import open_model
from foglearn.prediction import input_arrays, names_its_columns
from support.answers import answers_of, predict
from support.entry import ManualWorker
from support.exported import small_result

pytestmark = pytest.mark.filterwarnings("error::UserWarning")

ERROR_CODES = TableConventions(missing=("-9999", "-99.9"))
CODES = Inputs(
    (3,),
    (0, 0, 20),
    (1, 1, 2),
    features=("code", "level"),
    columns=(InputColumn("code", "word", ("007", "012")), InputColumn("level", fill=21.0)),
    conventions=ERROR_CODES,
)
PUMP = Inputs((3,), (1013, 1450, 61), (4, 30, 1.5), features=("pressure", "speed", "temperature"))


def model_of(folder: Path, inputs: Inputs, **card: Any) -> SimpleNamespace:
    result = folder / "j.safetensors"
    result.write_bytes(small_result(shape=inputs.shape, inputs=inputs, **card))
    served = LocalModel.of_export("m", export_source(result.read_bytes()))
    return SimpleNamespace(result=result, served=served, loaded=foglearn.load(result))


def by_python(model: SimpleNamespace, rows: Any) -> foglearn.Prediction:
    signature = model.served.signature
    return predict(model.served, input_arrays(rows, signature), by_name=names_its_columns(rows, signature))


def by_json(model: SimpleNamespace, datatype: str = "FP64", **inputs: list[Any]) -> dict[str, Any]:
    """Ask as a device does over MQTT, with the request and the answer of HTTP."""
    tensors = [{"name": name, "datatype": datatype, "shape": np.shape(x), "data": x} for name, x in inputs.items()]
    payload = json.dumps({"inputs": tensors}).encode()
    form, request = detect_format(payload).parse(payload, model.served.signature, 1 << 20)
    return json.loads(
        form.encode_answer(AnswerOrigin("pi-1", "m", ""), model.served.signature, model.served.infer(request.inputs)[1])
    )


def by_file(model: SimpleNamespace, name: str, text: str) -> list[dict[str, Any]]:
    """Return what `fogctl predict` and `fogctl infer` answer."""
    file = model.result.with_name(name)
    file.write_text(text)
    return [answers_of(open_model(model.result), file), answers_of(model.served, file)]


@pytest.mark.parametrize("codes", [[7, 12], [7.0, 12.0]])
def test_codes_that_are_sent_as_numbers_get_the_scores_of_their_texts(tmp_path: Path, codes: list[float]) -> None:
    model = model_of(tmp_path, CODES)
    expected = model.loaded({"code": ["007", "012"], "level": [20, 20]}).detach()
    assert not torch.allclose(expected[0], expected[1])
    frame = pd.DataFrame({"code": codes, "level": [20, 20]})
    assert torch.equal(model.loaded(frame), expected)
    assert by_python(model, frame).output == pytest.approx(expected.numpy(), abs=1e-5)
    answer = by_json(model, "INT64" if isinstance(codes[0], int) else "FP64", code=codes, level=[20, 20])
    assert answer["outputs"][0]["data"] == pytest.approx(expected.ravel().tolist(), abs=1e-5)
    assert "parameters" not in answer
    for name, text in (("a.csv", frame.to_csv(index=False)), ("a.json", frame.to_json(orient="records"))):
        for found in by_file(model, name, text):
            scores = np.array([list(row["scores"].values()) for row in found["answers"]])
            assert scores == pytest.approx(expected.softmax(1).numpy(), abs=1e-5)
            assert found["notes"] == []


def test_an_unknown_word_is_reported_with_its_column_and_row(tmp_path: Path) -> None:
    model = model_of(tmp_path, CODES)
    rows = {"code": ["007", None] * 150 + ["pump"] * 300, "level": [20] * 600}
    text = "column 'code', row 301 and 299 more: the model does not know this word, and " + UNKNOWN_WORD_EFFECT
    assert by_python(model, rows).warnings == (text,)
    assert by_json(model, "BYTES", **rows)["parameters"] == {"warning": text}
    assert text in by_file(model, "a.csv", pd.DataFrame(rows).to_csv(index=False))[1]["notes"]
    with pytest.warns(UserWarning, match="column code: the model does not know 'pump'"):
        model.loaded(rows)


def test_a_node_warns_only_the_request_that_deserves_it_and_also_its_retry() -> None:
    files = export_source(small_result(shape=CODES.shape, inputs=CODES))
    signature = files.export.signature
    worker = ManualWorker("onnx")
    worker.deploy(worker.release(1, files.full_model_bytes, signature))
    right, wrong = (
        InferRequest(
            tuple(map(array_tensor, signature.inputs, input_arrays({"code": [code], "level": [20]}, signature))),
            id=code,
        )
        for code in ("007", "pump")
    )
    replies = [*worker.replies_to([right, right, wrong]), worker.reply_to(wrong)]
    assert [reply.warnings or () for reply in replies] == [(), (), *[(InputWarning(UNKNOWN_WORD, "code", 0, 1),)] * 2]


def test_a_number_that_several_words_share_is_reported(tmp_path: Path) -> None:
    model = model_of(tmp_path, replace(CODES, columns=(InputColumn("code", "word", ("007", "7")), CODES.columns[1])))
    assert "column 'code', row 1: several" in by_json(model, code=[7], level=[20])["parameters"]["warning"]
    for found in by_file(model, "a.csv", "code,level\n7,20\n"):
        assert "several of the model's words" in found["notes"][0]


def test_the_signature_has_neither_vocabulary_nor_statistics(tmp_path: Path) -> None:
    assert b"007" not in msgspec.json.encode(model_of(tmp_path, CODES).served.signature)
    assert b"1013" not in msgspec.json.encode(model_of(tmp_path, PUMP).served.signature)


def test_a_model_whose_tables_disagreed_on_their_order_takes_values_only_by_name(tmp_path: Path) -> None:
    model = model_of(tmp_path, replace(PUMP, needs_names=True))
    row, refusal = [1011.0, 1460.0, 61.5], r"only by name.*pressure, speed, temperature.*data\.features"
    np.save(tmp_path / "a.npy", [row])
    (tmp_path / "a.json").write_text(json.dumps([row]))
    (tmp_path / "a.csv").write_text("1011,1460,61.5\n")
    for file in map(str, tmp_path.glob("a.*")):
        with pytest.raises(ConfigError, match=refusal):
            answers_of(open_model(model.result), file)
        with pytest.raises(ConfigError, match=refusal):
            answers_of(model.served, file)
    with pytest.raises(ConfigError, match=refusal):
        by_python(model, np.array([row]))
    with pytest.raises(HttpError, match=refusal):
        by_json(model, input=[row])
    with pytest.raises(ValueError, match=refusal):
        model.loaded(torch.tensor([row]))

    columns = {"temperature": [61.5], "pressure": [1011.0], "speed": [1460.0]}
    expected = model_of(tmp_path, PUMP).loaded(torch.tensor([row])).detach().numpy()
    assert model.loaded(columns).detach().numpy() == pytest.approx(expected)
    assert by_python(model, columns).output == pytest.approx(expected, abs=1e-5)
    assert by_json(model, **columns)["outputs"][0]["data"] == pytest.approx(expected.ravel(), abs=1e-5)
    model = model_of(tmp_path, replace(PUMP, needs_names=True))
    assert [found["notes"] for found in by_file(model, "b.json", json.dumps(columns))] == [[], []]


@pytest.mark.parametrize("mark", [-9999, -99.9, float(np.float32(-99.9))])
def test_a_mark_of_a_missing_value_is_filled_in(tmp_path: Path, mark: float) -> None:
    model = model_of(tmp_path, CODES)
    expected = model.loaded({"code": ["007"], "level": [21]}).detach()
    rows = {"code": ["007"], "level": [mark]}
    assert model.served.signature.conventions == ERROR_CODES
    assert torch.equal(model.loaded(rows), expected)
    assert torch.equal(model.loaded(torch.tensor([[1, 0, mark]])), expected)
    assert by_python(model, rows).output == pytest.approx(expected.numpy(), abs=1e-5)


def test_a_mark_of_a_missing_value_is_refused_if_nothing_can_be_filled_in(tmp_path: Path) -> None:
    model = model_of(tmp_path, replace(PUMP, conventions=ERROR_CODES))
    row = [1011, -9999, 61]
    with pytest.raises(ConfigError, match=r"column 'speed'.*marks of a missing value"):
        by_json(model, input=[row])
    for rows in (torch.tensor([row]), dict(zip(PUMP.features, row, strict=True))):
        with pytest.raises(ValueError, match=r"column speed.*missing"):
            model.loaded(rows)
    with pytest.raises(ConfigError, match=r"column .speed"):
        by_file(model, "a.json", json.dumps([row]))
