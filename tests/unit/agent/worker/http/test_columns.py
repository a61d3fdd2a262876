"""String tensors, columns given by name, and the column order reported in an answer."""

import json
import struct

import pytest
from msgspec.structs import replace

from fog_agent.worker.http.request import JSON_LENGTH_HEADER, parse_request
from fog_agent.worker.request_errors import HttpError
from fog_common.wire.serving.deployment import ServedColumn, Signature, TensorSpec
from fog_learning.data.requests.served_columns import describe_column_order
from fog_learning.serving.inference.checks import request_problem
from fog_learning.serving.inference.messages import MAX_TEXTS, InferRequest, InferTensor, pack_texts
from support.echo_server import INFER_PATH, SIGNATURE, echo_server, fetch, request_body

NAMED = replace(SIGNATURE, features=("a", "b"))
TEXTS = TensorSpec("x", "BYTES", (-1, 2))
RAW = Signature(
    (TensorSpec("input", "FP64", (-1, 1)), TensorSpec("words", "BYTES", (-1, 1))),
    SIGNATURE.outputs,
    features=("a", "b"),
    columns=(ServedColumn("a", "word", True), ServedColumn("b", "time")),
)


def column(name, data, shape=None, datatype="FP64", **more):
    return {"name": name, "datatype": datatype, "shape": shape or [len(data)], "data": data, **more}


def request(*inputs):
    return json.dumps({"inputs": inputs}).encode()


def test_named_columns_are_reordered_and_unnamed_requests_get_the_column_order():
    with echo_server(NAMED) as served:
        content = request(
            column("label", ["u", "v"], datatype="BYTES"),
            column("b", [[3], [4]], [2, 1], "INT64"),
            column("a", [1.5, 2]),
        )
        status, answer = fetch(served.url, INFER_PATH, content)
        assert (status, answer["outputs"][0]["data"], "parameters" in answer) == (200, [1.5, 3, 2, 4], False)
        assert fetch(served.url, INFER_PATH, request_body({"parameters": {"mine": 1}}))[1]["parameters"] == {
            "mine": 1,
            "column_order": "a, b",
        }


def test_the_metadata_describes_raw_columns():
    with echo_server(RAW) as served:
        columns = json.loads(fetch(served.url, "/v2/models/pets")[1]["parameters"]["columns"])
    assert columns == [
        {"name": "a", "kind": "word", "optional": True},
        {"name": "b", "kind": "time", "optional": False},
    ]


@pytest.mark.parametrize("name", ["c", "c" * 90, "c" * 60_000], ids=len)
def test_the_column_order_text_of_a_wide_model_is_bounded(name):
    order = describe_column_order(replace(SIGNATURE, features=tuple(f"{name}{at}" for at in range(561))))
    assert len(order) < 420 and order.endswith(f" and {560 - order.count(',')} more")


def test_each_column_of_a_window_must_have_the_window_length():
    windows = replace(NAMED, inputs=(TensorSpec("x", "FP32", (-1, 2, 3)),))
    content = request(column("b", [[4, 5, 6], [10, 11, 12]], [2, 3]), column("a", [1, 2, 3, 7, 8, 9], [2, 3]))
    assert parse_request(content, signature=windows).inputs == (
        InferTensor("x", "FP32", (2, 2, 3), struct.pack("<12f", *range(1, 13))),
    )
    with pytest.raises(HttpError, match=r"column 'a' has shape \[3\], the model takes \[-1, 3\]"):
        parse_request(request(column("a", [1, 2, 3]), column("b", [4, 5, 6])), signature=windows)


def test_strings_are_unicode_normalised_as_in_a_table():
    content = request(column("a", ["ba\u0308r"], datatype="BYTES"), column("b", [7]))
    assert parse_request(content, signature=RAW).inputs[1].data == pack_texts(["b\u00e4r"])


def test_columns_may_be_binary():
    words = pack_texts([" bär"])
    head = request(
        column("b", None, [1], "INT32", parameters={"binary_data_size": 4}),
        column("a", None, [1], "BYTES", parameters={"binary_data_size": 9}),
    )
    inputs = parse_request(head + struct.pack("<i", 7) + words, str(len(head)).encode(), signature=RAW).inputs
    assert [tensor.data for tensor in inputs] == [struct.pack("<d", 7), pack_texts(["bär"])]


A = column("a", ["secret"], datatype="BYTES")
BAD = [
    (RAW, [A], "has no column b"),
    (RAW, [A, A, column("b", [1])], "the same name"),
    (RAW, [A, column("b", [1, 2])], "the same number of rows"),
    (RAW, [A, column("b", [1, 2], [1])], "has 2 values"),
    (RAW, [A, column("b", [[]] * 2000, [1])], "has 2000 values, the shape [1] needs 1"),
    (RAW, [A, column("b", [[1], 2], [2, 1])], "nested as the shape"),
    (RAW, [A, column("b", [1], [200_000])], "may have 200000 values"),
    *(
        (RAW, [A, column("b", [value])], "column 'b', value 1: expected a time")
        for value in ("secret", "01/03/2026", "20260301", {}, 10**400)
    ),
    (RAW, [A, column("b", [[1]])], "nested as the shape [1]"),
    (RAW, [column("a", [True]), column("b", [1])], "column 'a', value 1: expected a string"),
    (NAMED, [A, column("b", [1])], "column 'a', value 1: expected a number"),
    (NAMED, [column("a", [1]), column("b", [1, 2])], "column 'b' has shape [2], but 'a' has [1]"),
    (NAMED, [column("a", [1e39]), column("b", [1])], "FP32, which the model takes, cannot hold"),
    (Signature((TEXTS,), (TEXTS,)), [column("x", ["secret", None], [1, 2], "BYTES")], "not a string"),
]


@pytest.mark.parametrize(("signature", "inputs", "words"), BAD, ids=[each[-1] for each in BAD])
def test_bad_columns_are_named_without_their_values(signature, inputs, words):
    try:
        reason = request_problem(InferRequest(parse_request(request(*inputs), signature=signature).inputs), signature)
    except HttpError as error:
        reason = str(error)
    assert words in reason and "secret" not in reason


def test_strings_pass_as_json_and_as_binary_data():
    texts = ['a,"]\\', "", "bär", "["]
    head = request_body(
        datatype="BYTES", shape=[2, 2], data=None, parameters={"binary_data_size": len(pack_texts(texts))}
    )
    with echo_server(Signature((TEXTS,), (TEXTS,), classes=("u", "v"))) as served:
        for content, headers in (
            (request_body(datatype="BYTES", shape=[2, 2], data=texts), {}),
            (head + pack_texts(texts), {JSON_LENGTH_HEADER: len(head)}),
        ):
            assert fetch(served.url, INFER_PATH, content, headers)[1]["outputs"] == [
                {"name": "x", "datatype": "BYTES", "shape": [2, 2], "data": texts}
            ]


@pytest.mark.parametrize(
    ("rows", "data", "words"),
    [
        (1, pack_texts(["a"]), "does not hold 2 strings"),
        (1, pack_texts(["a", "b", "c"]), "does not hold 2 strings"),
        (1, pack_texts(["a", "bc"])[:-1], "does not hold 2 strings"),
        (1, bytes(4) + b"\1\0\0\0\xff", "not UTF-8"),
        (MAX_TEXTS, b"", "send fewer samples"),
    ],
)
def test_broken_strings_are_refused(rows, data, words):
    assert words in request_problem(
        InferRequest((InferTensor("x", "BYTES", (rows, 2), data),)), Signature((TEXTS,), (TEXTS,))
    )
