"""The HTTP endpoints, and the error that each kind of bad request gets."""

import gzip
import json
import struct
import tracemalloc
import zlib

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from fog_agent.worker.http.request import JSON_LENGTH_HEADER, parse_request
from fog_agent.worker.request_errors import HttpError
from fog_common.runtime.serving_events import ServedVersions
from fog_common.wire.data.media import DeclaredImage, SoundInput
from fog_common.wire.serving.deployment import ServedColumn, Signature, TensorSpec
from support.echo_server import INFER_PATH, echo_server, fetch, request_body
from support.few import example_count

BINARY = request_body(data=None, parameters={"binary_data_size": 8})
SPLIT = {JSON_LENGTH_HEADER: len(BINARY)}


@pytest.fixture(scope="module")
def served():
    with echo_server() as worker:
        yield worker


@pytest.mark.parametrize("data", [[1, 2.5, 4, 3], [[1, 2.5], [4, 3]]])
@pytest.mark.parametrize(
    "headers",
    [{}, {"Content-Type": "application/x-www-form-urlencoded"}, {"Content-Type": "Application/JSON; charset=utf-8"}],
)
def test_an_answer_echoes_the_request_and_names_the_classes(served, data, headers):
    echoed = {"id": "7", "parameters": {"deadline_s": 0.25, "mine": "yes"}}
    outputs = [
        {"name": "x", "datatype": "FP32", "shape": [2, 2], "data": [1, 2.5, 4, 3]},
        {"name": "class", "datatype": "BYTES", "shape": [2], "data": ["bär", "cat"]},
    ]
    answer = {"model_name": "pets", "model_version": "3", "outputs": outputs, **echoed}
    assert fetch(served.url, INFER_PATH, request_body(echoed, shape=[2, 2], data=data), headers) == (200, answer)
    assert (served.last_request.id, served.last_request.deadline_s) == ("7", 0.25)


def test_an_id_of_any_length_is_echoed_and_tells_retries_from_other_requests(served):
    request_ids = []
    for name in ("ä" * 5000 + "1", "ä" * 5000 + "2", "ä" * 5000 + "1"):
        status, answer = fetch(served.url, INFER_PATH, request_body({"id": name}))
        assert (status, answer["id"]) == (200, name)
        request_ids.append(served.last_request.id)
    assert request_ids[0] == request_ids[2] != request_ids[1] and len(request_ids[0]) <= 128


def test_the_class_alone_may_be_requested_of_a_version(served):
    _, answer = fetch(
        served.url,
        "/v2/models/pets/versions/4/infer",
        request_body({"outputs": [{"name": "class"}], "parameters": {"timeout": 5000}}),
    )
    assert (answer["model_version"], [each["data"] for each in answer["outputs"]], served.last_request.deadline_s) == (
        "4",
        [["bär"]],
        0.005,
    )
    assert json.loads(fetch(served.url, "/v2/models/pets")[1]["parameters"]["classes"]) == ["cat", "bär"]


def test_long_arrays_pass_through_unchanged(served):
    values = np.random.default_rng(0).normal(size=(10_000, 2)).astype("f4")
    _, answer = fetch(served.url, INFER_PATH, request_body(shape=values.shape, data=values.tolist()))
    assert answer["outputs"][0]["data"] == values.ravel().tolist()


def test_an_output_that_is_not_finite_is_null(served):
    assert fetch(served.url, INFER_PATH, BINARY + struct.pack("<2f", 1, np.inf), SPLIT)[1]["outputs"][0]["data"] == [
        1,
        None,
    ]


BAD = [
    (request_body(shape=[2, 1]), {}, 400, "the model takes [-1, 2]"),
    (request_body(shape=[2, 2]), {}, 400, "has 2 values, the shape [2, 2] needs 4"),
    (request_body(shape=[2, 2], data=[[1], [2, 3, 4]]), {}, 400, "nested as the shape"),
    (request_body(shape=[-1, 2]), {}, 400, "whole numbers from 1"),
    (request_body(shape=[0, 2], data=[]), {}, 400, "whole numbers from 1"),
    (request_body(shape=[2**53] * 32), {}, 413, "send fewer samples"),
    (request_body(datatype="INT32"), {}, 400, "the model takes FP32"),
    (request_body(datatype="BYTES", data=["a", "b"]), {}, 400, "has datatype BYTES, the model takes FP32"),
    (request_body(datatype="BF16"), {}, 400, "'BF16' is not supported"),
    (request_body(datatype="FP16"), {}, 400, "as binary data"),
    (request_body(datatype="UINT8", data=[1, 256]), {}, 400, "UINT8 cannot hold"),
    (request_body(datatype="INT64", data=[1, 1.5]), {}, 400, "INT64 cannot hold"),
    *((request_body(data=[1, value]), {}, 400, "FP32 cannot hold") for value in (1e39, None, "2", True, {})),
    (request_body(data=[1, np.nan]), {}, 400, "no NaN"),
    (request_body(data="1,2"), {}, 400, "must be an array"),
    (request_body(data=None), {}, 400, "either `data` or"),
    (request_body(name="../../etc/passwd"), {}, 400, "takes the inputs 'x'"),
    (request_body({"outputs": [{"name": "y"}]}), {}, 400, "no output 'y'"),
    (request_body({"outputs": [{"name": "x"}] * 2}), {}, 400, "twice"),
    (request_body({"parameters": {"timeout": -1}}), {}, 400, "timeout must be a number"),
    (request_body({"id": 7}), {}, 400, "$.id"),
    (b"", {}, 400, "not JSON"),
    (b"[1, 2]", {}, 400, "a request is"),
    (b'{"id": "\xff"}', {}, 400, "UTF-8"),
    (b'{"deep": ' + b"[" * 100_000, {}, 400, "JSON"),
    (BINARY + bytes(7), SPLIT, 400, "truncated: 7 of 8"),
    (BINARY + bytes(9), SPLIT, 400, "1 bytes more"),
    (BINARY.replace(b"8", b"4") + bytes(4), SPLIT, 400, "need 8"),
    (BINARY + bytes(8), {}, 400, "needs the header"),
    *(
        (BINARY + bytes(8), {JSON_LENGTH_HEADER: length}, 400, "must be the length")
        for length in (-1, 0, 9999, "x", "9" * 5000)
    ),
    (request_body(), {"Content-Encoding": "gzip"}, 400, "whole gzip"),
    (gzip.compress(request_body())[:-4], {"Content-Encoding": "gzip"}, 400, "whole gzip"),
    (zlib.compress(request_body()) + b"more", {"Content-Encoding": "deflate"}, 400, "whole deflate"),
    (request_body(), {"Content-Encoding": "br"}, 415, "gzip, deflate"),
    (request_body(), {"Content-Type": "image/png"}, 415, "application/json"),
    (request_body(), {"Origin": "https://example.org"}, 403, "web pages"),
    (request_body(), {"Host": "127.0.0.1.example.org"}, 403, "header Host"),
    (None, {}, 405, "takes POST"),
    *(
        (request_body({"id": f"refuse {reason}"}), {}, status, "as asked")
        for reason, status in (("queue_full", 503), ("deadline", 504), ("failed", 500))
    ),
]


@pytest.mark.parametrize(("content", "headers", "status", "words"), BAD, ids=[each[-1] for each in BAD])
def test_a_bad_request_gets_its_status_and_a_reason(served, caplog, content, headers, status, words):
    got, answer = fetch(served.url, INFER_PATH, content, headers)
    assert (got, list(answer)) == (status, ["error"]) and words in answer["error"]
    assert fetch(served.url, INFER_PATH, request_body())[0] == 200 and not caplog.records


@pytest.mark.parametrize(
    "name",
    [
        "dogs",
        "..",
        "../../etc/passwd",
        "..%2f..%2fpets",
        "%00%1b",
        "pets/versions/5",
        "pets/versions/0",
        "pets/versions/..",
    ],
)
def test_unknown_models_and_versions_are_not_found(served, name):
    for end, content in (("", None), ("/ready", None), ("/infer", request_body())):
        status, answer = fetch(served.url, f"/v2/models/{name}{end}", content)
        assert status == 404 and answer["error"].isprintable()


def test_errors_are_counted_except_for_task_refusals_and_health_probes():
    with echo_server() as served:
        for content in (request_body(), request_body({"id": "refuse deadline"}), b"?", None):
            fetch(served.url, INFER_PATH, content)
        served.served_versions = ServedVersions()
        assert [
            fetch(served.url, f"/v2/{path}")[0] for path in ("health/live", "health/ready", "models/pets/ready", "x")
        ] == [200, 503, 503, 404]
        assert fetch(served.url, INFER_PATH, request_body())[0] == 503
    errors = {f"errors/{reason}": 1 for reason in ("bad_input", "unsupported", "not_found", "not_ready")}
    assert {name: count for name, count in served.counters.items() if "network" not in name} == {
        "requests": 4,
        **errors,
    }
    assert sum(count for name, count in served.counters.items() if name.startswith("network_le")) == 1


def test_a_fault_is_logged_without_its_text(served, monkeypatch, caplog):
    monkeypatch.setattr(served, "submit_request", lambda request, *_: int(request.id))
    assert fetch(served.url, INFER_PATH, request_body({"id": "secret"}))[0] == 500
    assert "ValueError" in caplog.text and "secret" not in caplog.text


@pytest.mark.thorough
@pytest.mark.parametrize(
    "change",
    [
        {"data": [[]] * 200_000, "shape": [200_000, 1]},
        {"shape": [300] * 200_000},
        {"data": [0.5] * 200_000 + [None], "shape": [200_001]},
    ],
)
def test_parsing_json_needs_less_than_five_times_its_length_in_memory(change):
    content = request_body(**change)
    tracemalloc.start()
    try:
        with pytest.raises(HttpError):
            parse_request(content)
        assert tracemalloc.get_traced_memory()[1] < 5 * len(content)
    finally:
        tracemalloc.stop()


@settings(max_examples=example_count(150))
@given(
    st.recursive(
        st.integers(0, 9) | st.text("[],1", max_size=2), lambda inner: st.lists(inner, max_size=3), max_leaves=6
    ),
    st.lists(st.integers(1, 3), max_size=3),
)
def test_values_are_accepted_only_if_flat_or_nested_as_the_shape(data, shape):
    array = np.array(data, dtype=object)
    good = (
        array.ndim
        and array.shape in (tuple(shape), (np.prod(shape),))
        and all(isinstance(value, int) for value in array.flat)
    )
    try:
        values = parse_request(request_body(datatype="UINT8", shape=shape, data=data)).inputs[0].data
    except HttpError:
        values = None
    assert values == (bytes(list(array.flat)) if good else None)


@pytest.mark.parametrize(
    ("declared", "accepted", "refused"),
    [
        ({"declared_image": DeclaredImage((1, 2), 1)}, "image/jpeg", "audio/wav"),
        ({"sound": SoundInput(16_000, 2)}, "audio/wav", "image/jpeg"),
    ],
)
def test_a_file_may_come_with_its_own_content_type(served, monkeypatch, declared, accepted, refused):
    versions = served.served_versions
    signatures = {number: replace(signature, **declared) for number, signature in versions.signatures.items()}
    monkeypatch.setattr(served, "served_versions", replace(versions, signatures=signatures))
    assert fetch(served.url, INFER_PATH, request_body(), {"Content-Type": accepted})[0] == 200
    assert fetch(served.url, INFER_PATH, request_body(), {"Content-Type": refused})[0] == 415


def test_nan_in_json_is_a_missing_value_for_a_table_but_stays_a_word_in_a_string():
    columns = (ServedColumn("a", optional=True), ServedColumn("b"))
    spec = TensorSpec("x", "FP32", (-1, 2))
    signature = Signature((spec,), (spec,), features=("a", "b"), columns=columns)
    tensor = {"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [float("nan"), 2]}
    parsed = parse_request(json.dumps({"id": 'a "NaN"', "inputs": [tensor]}).encode(), signature=signature)
    assert parsed.id == 'a "NaN"'
    assert np.array_equal(np.frombuffer(parsed.inputs[0].data, "<f4"), [np.nan, 2], equal_nan=True)
