"""A result with words, booleans, times and missing values: its graph, and requests to it by each way."""

from __future__ import annotations

import json
import struct
from datetime import UTC, datetime
from functools import cache
from typing import Any

import numpy as np
import onnx
import onnxruntime
import pytest
from msgspec.structs import replace

from fog_agent.worker.devices.formats import detect_format
from fog_agent.worker.http.flat_response import AnswerOrigin
from fog_agent.worker.http.request import parse_request
from fog_agent.worker.request_errors import HttpError
from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.data.inputs import InputColumn, Inputs, Scale
from fog_common.wire.serving.deployment import Release, ServedColumn
from fog_learning.data import Dataset
from fog_learning.data.tables.encoding import encode_raw_rows
from fog_learning.serving.export.evaluation import compute_outputs
from fog_learning.serving.export.files import ExportFiles, build_export_files
from fog_learning.serving.export.plan import ExportPlan
from fog_learning.serving.export.precision import with_float16, with_int8
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.result import build_result_model
from fog_learning.serving.export.sample_inputs import calibration_and_test_rows
from fog_learning.serving.export.scale import embed_scale
from fog_learning.serving.export.source import export_source
from fog_learning.serving.inference.arrays import array_tensor, tensor_array
from fog_learning.serving.inference.checks import request_problem
from fog_learning.serving.inference.messages import InferAnswer, InferRefusal, InferRequest, InferTensors
from fog_learning.serving.inference.op_table import ShadowRequest
from fog_learning.serving.inference.session import ModelSession
from fog_learning.serving.providers.choice import GraphSource, ProviderSelector
from fog_learning.serving.runtime import model_ops
from fog_learning.serving.runtime.onnx_backend import OnnxBackend
from fog_learning.validation.job_reader import job_from
from foglearn.prediction import input_arrays
from support.exported import run_export, small_export, small_result
from support.serving import serving_job

COLUMNS = (
    InputColumn("door", "boolean", fill=0.25),
    InputColumn("mode", "word", ("boost", "eco", 'Ünï, "x"')),
    InputColumn("seen", "time"),
    InputColumn("site", "word", ("north",)),
    InputColumn("start", "time", fill=1.7e9),
    InputColumn("temp", fill=20.5),
    InputColumn("volt"),
)
TABLE: dict[str, list[Any]] = {
    "volt": [1.5, -2, 3],
    "mode": [" eco", 'Ünï, "x"', "unheard of"],
    "door": [True, None, False],
    "site": ["north", None, "north"],
    "seen": ["2026-03-01T09:30:00+01:00", "1969-12-31 23:00:00", 1772353800.5],
    "start": [None, "2026-03-01", "2026-03-01t00:00:01z"],
    "temp": [None, 19, 21.25],
}
NODE_COLUMNS = tuple(
    replace(column, words=("unheard of", *column.words[::-1])) if column.words else column for column in COLUMNS
)
X = np.array(
    [
        [1, 2, 1772353800, 1, np.nan, np.nan, 1.5],
        [np.nan, 1, -3600, np.nan, 1772323200, 19, -2],
        [0, 0, 1772353800.5, 1, 1772323201, 21.25, 3],
    ]
)
"""TABLE, as a data set with the columns NODE_COLUMNS holds it."""


def inputs_of(columns: tuple[InputColumn, ...]) -> Inputs:
    width = sum(column.width for column in columns)
    names = tuple(column.name for column in columns)
    return Inputs(
        (width,),
        tuple(np.linspace(0, 1, width).tolist()),
        (2.0,),
        classes=("a", "b", "c"),
        features=names,
        columns=columns,
    )


def result(columns: tuple[InputColumn, ...] = COLUMNS, **fields: Any) -> bytes:
    return small_result(shape=inputs_of(columns).shape, inputs=inputs_of(columns), **fields)


def expected(places: tuple[int, ...] = tuple(range(len(COLUMNS)))) -> Any:
    """By the same weights behind the encoding of training."""
    columns = tuple(COLUMNS[at] for at in places)
    plain = Inputs(inputs_of(columns).shape, inputs_of(columns).shift, (2.0,))
    return run_export(
        small_export(shape=plain.shape, inputs=plain),
        input=encode_raw_rows(columns, [NODE_COLUMNS[at] for at in places], X[:, places]),
    )


@cache
def exported() -> ExportFiles:
    return export_source(result())


@cache
def session() -> ModelSession:
    files = exported()
    return ModelSession(
        OnnxBackend(job_from(serving_job()), {}, 1).open(files.full_model_bytes, files.export, 1 << 20),
        Release(1, files.export),
        2,
    )


def posted(**changes: Any) -> bytes:
    columns = {name: values for name, values in (TABLE | changes).items() if values is not None}
    return json.dumps(
        {
            "inputs": [
                {"name": name, "datatype": "BYTES", "shape": [len(x), 1], "data": x} for name, x in columns.items()
            ]
        }
    ).encode()


def tensors(**changes: Any) -> InferTensors:
    inputs = parse_request(posted(**changes), signature=session().signature).inputs
    assert request_problem(InferRequest(inputs), session().signature) is None
    return inputs


def served(*requests: InferTensors) -> Any:
    return model_ops.infer(None, "", {"session": session(), "argument": requests}, {"batch": 1})[0]["result"]


@pytest.mark.parametrize(
    "places", [tuple(range(len(COLUMNS))), (1, 3), (2,), (0, 5, 6)], ids=["all", "words", "time", "numbers"]
)
def test_plain_onnxruntime_takes_raw_rows_and_computes_what_training_does(places: tuple[int, ...]):
    files = export_source(result(tuple(COLUMNS[at] for at in places)))
    signature = files.export.signature
    feed = {spec.name: x for spec, x in zip(signature.inputs, input_arrays(TABLE, signature), strict=True)}
    np.testing.assert_allclose(
        onnxruntime.InferenceSession(files.full_model_bytes).run(None, feed)[0], expected(places), atol=1e-5
    )
    np.testing.assert_allclose(run_export(files, **feed), expected(places), atol=1e-5)
    assert signature.batches and files.export.borders


def test_the_signature_has_no_vocabulary_and_survives_pull_and_push():
    signature = exported().export.signature
    assert [(spec.name, spec.datatype, spec.shape) for spec in signature.inputs] == [
        ("input", "FP64", (-1, 5)),
        ("words", "BYTES", (-1, 2)),
    ]
    assert signature.features == tuple(column.name for column in COLUMNS)
    assert signature.columns[1:3] == (ServedColumn("mode", "word", True), ServedColumn("seen", "time", False))
    assert "boost" not in repr(exported().export) and "20.5" not in repr(exported().export)
    assert export_source(exported().full_model_bytes).export.signature == signature


def test_a_per_node_scale_is_applied_after_missing_values_are_filled():
    columns, scale = (COLUMNS[0], *COLUMNS[5:]), Scale((0.0, 0.5, 1.0), (2.0,))
    files = export_source(result(columns, scale="per_node", scales={"pi-1": scale}))
    assert files.export.signature.own_scale and files.export.signature.columns
    np.testing.assert_allclose(
        run_export(export_source(embed_scale(files.full_model_bytes, scale)), input=X[:, (0, 5, 6)]),
        expected((0, 5, 6)),
        atol=1e-5,
    )


def test_batched_requests_get_separate_answers_and_a_bad_one_spoils_no_other():
    good, other = tensors(), tensors(**{name: values[1:] for name, values in TABLE.items()})
    for answers in (served(good, other), served(good, other, tensors(volt=[1, None, 3]))[:2]):
        np.testing.assert_allclose(tensor_array(answers[0][0]), expected(), atol=1e-5)
        np.testing.assert_allclose(tensor_array(answers[1][0]), expected()[1:], atol=1e-5)
    shadowed = model_ops.shadow(
        None, "", {"argument": ShadowRequest(good, "auto", 0.0, 0.0), "active": session(), "standby": session()}, {}
    )[0]["result"]
    assert shadowed.agreed == 1.0


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"volt": [1, None, 3]}, "column 'volt', row 2: the value is missing"),
        ({"door": [0, 1, 2]}, "column 'door', row 3: expected true or false"),
        ({"seen": [1772353800000] * 3}, "column 'seen', row 1: expected seconds since 1970"),
        ({"temp": [1, "inf", 3]}, "column 'temp', row 2: expected a finite number"),
    ],
)
def test_a_value_that_the_model_would_misread_is_refused_by_node_and_client(changes: dict[str, Any], words: str):
    (refusal,) = served(tensors(**changes))
    assert isinstance(refusal, InferRefusal) and refusal.reason == "bad_input" and words in refusal.detail
    with pytest.raises(ConfigError, match=words):
        input_arrays(TABLE | changes, session().signature)


def test_a_data_frame_gives_the_same_inputs_as_a_request_by_name():
    import pandas as pd

    seen = [datetime.fromtimestamp(seconds, UTC) for seconds in X[:, 2]]
    frame = pd.DataFrame(TABLE | {"seen": seen, "start": pd.to_datetime(X[:, 4], unit="s"), "label": ["a"] * 3})
    for table in (
        frame,
        frame.convert_dtypes(),
        frame.astype({"mode": "category"}),
        {name: frame[name].to_numpy() for name in frame},
    ):
        arrays = input_arrays(table, session().signature)
        assert tuple(map(array_tensor, session().signature.inputs, arrays)) == tensors()


def test_a_device_sends_columns_as_json_and_gets_the_order_of_unnamed_values():
    signature = session().signature
    numbers = {"name": "input", "datatype": "FP64", "shape": [1, 5], "data": [1, X[0, 2], None, None, 1.5]}
    unnamed = json.dumps(
        {"inputs": [numbers, {"name": "words", "datatype": "BYTES", "shape": [1, 2], "data": [["eco", "north"]]}]}
    ).encode()
    for payload, order in (
        (posted(), None),
        (unnamed, {"column_order": "input: door, seen, start, temp, volt; words: mode, site"}),
    ):
        form, request = detect_format(payload).parse(payload, signature, 1 << 20)
        reply = json.loads(
            form.encode_answer(AnswerOrigin("pi-1", "m", ""), signature, InferAnswer(served(request.inputs)[0], 1))
        )
        np.testing.assert_allclose(reply["outputs"][0]["data"][:3], expected()[0], atol=1e-5)
        assert reply.get("parameters") == order
    with pytest.raises(HttpError, match="send JSON"):
        detect_format(payload := struct.pack("<BBHI5d", 1, 0, 0, 0, *range(5))).parse(payload, signature, 1 << 20)


@pytest.mark.parametrize("precision", ["float16", "int8"])
def test_float16_and_int8_are_calibrated_and_evaluated_on_a_nodes_raw_rows(precision: Any):
    y, signature, model = np.arange(3), exported().export.signature, build_result_model(result())
    dataset = Dataset(
        "t", X, y, X, y, 3, class_names=("a", "b", "c"), features=signature.features, columns=NODE_COLUMNS
    )
    arguments = job_from(serving_job()), ExportPlan(), ModelCard(job="small", model={}), signature, "pi-1"
    calibration, held_out = calibration_and_test_rows(dataset, *arguments)
    full_session = ProbeSession(exported().full_model_bytes)
    files = build_export_files(
        (with_int8(model, calibration.batches(full_session)) if precision == "int8" else with_float16(model)),
        precision,
    )
    assert files.export.signature == signature
    np.testing.assert_allclose(compute_outputs(full_session, held_out), expected(), atol=1e-5)
    np.testing.assert_allclose(compute_outputs(ProbeSession(files.full_model_bytes), held_out), expected(), atol=0.1)
    with pytest.raises(ConfigError, match="words in the columns"):
        calibration_and_test_rows(
            Dataset("t", np.ones((3, 7)), y, np.ones((3, 7)), y, 3, features=signature.features), *arguments
        )


def test_a_pushed_model_takes_and_gives_strings_on_the_cpu():
    nodes = 'y = ai.onnx.ml.LabelEncoder<keys_strings=["a"], values_strings=["bär"], default_string="?">(x)'
    text = (
        f'<ir_version: 8, opset_import: ["": 18, "ai.onnx.ml": 2]> g (string[N,2] x) => (string[N,2] y) {{ {nodes} }}'
    )
    files = export_source(onnx.parser.parse_model(text).SerializeToString())
    graph, signature = (
        OnnxBackend(job_from(serving_job()), {}, 1).open(files.full_model_bytes, files.export, 1 << 20),
        files.export.signature,
    )
    assert (
        ProviderSelector(None, ["cuda"], pytest.fail).accelerate(graph, GraphSource(bytes, files.export, 2, {}))
        is graph
    )
    loaded, asked = (
        ModelSession(graph, Release(1, files.export), 2),
        (array_tensor(signature.inputs[0], input_arrays([["a", "b"]], signature)[0]),),
    )
    answers = model_ops.infer(None, "", {"session": loaded, "argument": [asked, asked]}, {"batch": 1})[0]["result"]
    assert [tensor_array(output).tolist() for (output,) in answers] == [[["bär", "?"]]] * 2
    shadow_inputs = {"argument": ShadowRequest(asked, "class", 0.0, 0.0), "active": loaded, "standby": loaded}
    assert model_ops.shadow(None, "", shadow_inputs, {})[0]["result"].agreed == 1.0
