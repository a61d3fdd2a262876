"""Plain readings as requests, and answers in the flat form of events, over HTTP and MQTT."""

from __future__ import annotations

import json
import struct
from datetime import datetime

import pytest
from msgspec.structs import replace

from fog_agent.worker.devices.formats import detect_format
from fog_agent.worker.http.body import require_memory
from fog_agent.worker.http.flat_response import AnswerOrigin, encode_flat_answer
from fog_agent.worker.http.request import parse_request
from fog_agent.worker.request_errors import HttpError
from fog_common.bus.base import Received
from fog_common.system import headroom
from fog_common.wire.data.media import ImageInput, TextInput
from fog_common.wire.data.windows import Windowing
from fog_common.wire.serving.deployment import ServedColumn, Signature, TensorSpec
from fog_common.wire.serving.devices import DeviceTable
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.serving.inference.checks import request_problem
from fog_learning.serving.inference.messages import InferAnswer, InferRequest, InferTensor, InputWarning
from support import entry
from support.echo_server import INFER_PATH, SIGNATURE, echo_server, fetch, request_body

PETS = replace(SIGNATURE, features=("whiskers", "weight"), probabilities=True)
PUMP = Signature(
    (TensorSpec("input", "FP64", (-1, 2)), TensorSpec("words", "BYTES", (-1, 1))),
    (TensorSpec("y", "FP32", (-1, 1)),),
    features=("mode", "on", "temperature"),
    columns=(ServedColumn("mode", "word", True), ServedColumn("on", "boolean"), ServedColumn("temperature")),
)
ORIGIN = AnswerOrigin("pi-1", "m", "2026-03-01T08:00:00.250Z")
HEAD = {"id": "", "time": "2026-03-01T08:00:00.250Z", "node": "pi-1", "model": "m", "version": 2}
ANSWER = InferAnswer((InferTensor("y", "FP32", (1, 1), struct.pack("<f", 1.5)),), 2)
READING = b'{"temperature": 61.5, "mode": "eco", "on": true}'


@pytest.fixture(scope="module")
def served():
    with echo_server(PETS) as worker:
        yield worker


def answer_of(served, path, body):
    status, answer = fetch(served.url, path, body)
    assert status == 200, answer
    assert datetime.fromisoformat(answer.pop("time")).year > 2020
    assert (answer.pop("node"), answer.pop("model")) == ("", "pets")
    return answer


def inputs_of(body, signature):
    inputs = parse_request(body, signature=signature).inputs
    assert request_problem(InferRequest(inputs), signature) is None
    return {tensor.name: tensor_array(tensor).tolist() for tensor in inputs}


@pytest.mark.parametrize("path", [INFER_PATH, INFER_PATH + "/flat"])
def test_a_reading_is_taken_by_name_and_answered_flat(served, path):
    reading = {"id": 7, "weight": 0.75, "whiskers": "0.25", "wifi": {"rssi": -60}, "inputs": [{"state": 0}]}
    expected = {"id": "7", "version": 3, "class": "bär", "probability": 0.75}
    assert answer_of(served, path, json.dumps(reading)) == expected


@pytest.mark.parametrize("count", [1, 2])
def test_a_list_of_readings_gets_a_list(served, count):
    answer = answer_of(served, INFER_PATH, json.dumps([{"whiskers": 1, "weight": 0}] * count))
    assert answer["answers"] == [{"class": "cat", "probability": 1.0}] * count


def test_the_path_asks_for_the_flat_form_of_any_request(served):
    body = request_body({"id": "a"}, shape=[2, 2], data=[1, 0, 0.25, 0.75])
    assert answer_of(served, "/v2/models/pets/versions/4/infer/flat", body) == {
        "id": "a",
        "version": 4,
        "answers": [{"class": "cat", "probability": 1.0}, {"class": "bär", "probability": 0.75}],
        "column_order": "whiskers, weight",
    }
    status, error = fetch(served.url, INFER_PATH + "/flat", request_body({"outputs": [{"name": "class"}]}))
    assert status == 400 and "leave out `outputs`" in error["error"]


def test_readings_become_the_inputs_of_each_kind_of_table_model():
    assert inputs_of(b"\xef\xbb\xbf" + READING, PUMP) == {"input": [[1, 61.5]], "words": [["eco"]]}
    assert inputs_of(b'{"temperature": 1, "mode": NaN, "on": "OFF"}', PUMP) == {"input": [[0, 1]], "words": [[""]]}
    by_input = Signature(
        (TensorSpec("mode", "BYTES", (-1, 1)), TensorSpec("temperature", "FP32", (-1, 1))), PUMP.outputs
    )
    assert inputs_of(READING, by_input) == {"mode": [["eco"]], "temperature": [[61.5]]}
    texts = Signature((TensorSpec("input", "INT64", (-1, 8)),), PUMP.outputs, text=TextInput(8, column="review"))
    assert inputs_of(b'{"review": "fine"}', texts) == {"input": [["fine"]]}


@pytest.mark.parametrize(
    ("body", "words"),
    [
        (b'{"temp": 61.5}', "the request has no column on, temperature, mode"),
        (b'[%b, {"mode": "eco", "on": 1}]' % READING, "reading 2 has no column temperature"),
        (READING.replace(b"61.5", b'"secret"'), "column 'temperature', value 1: expected a number"),
        (READING.replace(b"61.5", b"[61.5]"), "expected a number"),
        (READING.replace(b"61.5", b"1e999"), "expected a number"),
        (READING.replace(b'"eco"', b"{}"), "expected a string"),
        (READING[:-1], "not JSON"),
        (b'{"inputs": [{"name": "mode"}]}', "missing required field `shape`"),
        (b"[]", "a request is"),
        (b"[%b]" % b",".join([READING] * 6000), "more than 20000 keys"),
        (b"[%b]" % b",".join([b"{}"] * 30_000), "a request is"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_bad_reading_is_refused_without_its_values(body, words):
    with pytest.raises(HttpError) as error:
        parse_request(body, signature=PUMP)
    assert error.value.status == 400 and words in str(error.value) and "secret" not in str(error.value)


def test_a_model_of_windows_points_to_sources():
    with pytest.raises(HttpError, match=r"windows of 50 readings.*fogctl docs sensors"):
        parse_request(b'{"weight": 1}', signature=replace(PETS, windows=Windowing(50, 10)))


def test_warnings_are_kept():
    request_format, _ = detect_format(READING).parse(READING, PUMP, 1000)
    warned = replace(ANSWER, warnings=(InputWarning("unknown_word", "mode", 0, 1),))
    assert json.loads(request_format.encode_answer(ORIGIN, PUMP, warned)) == HEAD | {
        "value": 1.5,
        "warning": "column 'mode', row 1: the model does not know this word, "
        "and takes it as none of its words, which an anomaly detector may report",
    }


def test_a_bare_photo_gets_a_flat_answer_even_of_fp16():
    output = TensorSpec("y", "FP16", (-1, 1))
    signature = Signature((TensorSpec("x", "FP32", (-1, 3, 8, 8)),), (output,), image=ImageInput((8, 8)))
    request_format, _ = detect_format(b"\xff\xd8\xff", flat=True).parse(b"\xff\xd8\xff", signature, 1000)
    answer = InferAnswer((InferTensor("y", "FP16", (1, 1), struct.pack("<e", 1.5)),), 2)
    assert json.loads(request_format.encode_answer(ORIGIN, signature, answer)) == HEAD | {"value": 1.5}


def test_an_answer_that_does_not_fit_is_refused_before_it_is_built(monkeypatch):
    monkeypatch.setattr(headroom, "available_bytes", lambda: 16_000_000)
    answer = InferAnswer((InferTensor("y", "UINT8", (500_000, 1), bytes(500_000)),), 2)
    request_format, _ = detect_format(READING).parse(READING, PUMP, 1000)
    with pytest.raises(HttpError, match="the flat answer takes"):
        encode_flat_answer(ORIGIN, PUMP, request_format.parsed, 500_000, answer, require_memory)
    with pytest.raises(HttpError, match="too long for a message"):
        request_format.encode_answer(ORIGIN, PUMP, answer)


def test_a_device_gets_the_same_flat_answer_for_each_form_of_request():
    worker = entry.ManualWorker()
    worker.deploy(worker.release(1, signature=replace(entry.SIGNATURE, features=("p", "q", "r"))))
    worker.core.on_assign(worker.now, replace(worker.core.desired, devices=DeviceTable.of({"cam-1": "home"})))

    def ask(kind, payload):
        worker.core.on_bus(worker.now, Received(f"fog/v1/main/d2d/home/pi-1/cam-1/{kind}", payload))
        worker.perform_effects()
        worker.run_op()
        reply = worker.published.pop()
        assert reply.topic.endswith("/answer~digits")
        return json.loads(reply.payload)

    tensors = request_body({"id": "7"}, shape=[1, 3], data=[1, 2, 3])
    expected_class = ask("infer~digits", tensors)["outputs"][1]["data"][0]
    plain = ask("infer~digits", b'{"r": 3, "q": 2, "p": 1, "id": "7"}')
    assert [plain[key] for key in ("id", "node", "model", "version", "class")] == [
        "7",
        "pi-1",
        "digits",
        1,
        expected_class,
    ]
    binary = struct.pack("<BBHI3B", 1, 1, 0, 7, 1, 2, 3)
    assert ask("infer~digits~flat", tensors) == ask("infer~digits~flat", binary) == plain | {"column_order": "p, q, r"}
    assert ask("infer~digits~flat", binary[:-1])["status"] == 400
