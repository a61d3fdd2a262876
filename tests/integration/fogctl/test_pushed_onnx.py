"""ONNX files of other tools, from the push to the answers of `infer`, of Python and over HTTP."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import onnx
import pandas as pd
import pytest
from msgspec import UNSET
from msgspec.structs import replace
from onnx import ModelProto, TensorProto, helper, numpy_helper
from PIL import Image

from fog_agent.worker.http.request import parse_request
from fog_agent.worker.http.response import encode_answer, model_metadata, needed_outputs
from fog_common.errors import ConfigError
from fog_common.runtime.serving_events import ServedVersions
from fog_common.wire.serving.deployment import Release
from fog_learning.serving.export.source import export_source
from fog_learning.serving.inference.checks import request_problem
from fog_learning.serving.inference.messages import InferAnswer, InferRequest
from fog_learning.serving.inference.onnx_sessions import CpuGraph, runtime_session
from fog_learning.serving.inference.session import ModelSession, feed_of
from fog_learning.serving.runtime.model_ops import run_single
from foglearn.inference import InferenceClient
from foglearn.prediction import input_arrays
from foglearn.registry import model_source
from support.answers import answers_of, lines_of, predict
from support.operated import OperatedFleet
from support.terminal import Terminal

NAMES = ["idle", "running", "worn"]
ROWS = np.array([[2, 0, 1], [0, 3, 1], [1, 0, 4]], "f4")
SOFT = np.exp(ROWS) / np.exp(ROWS).sum(1, keepdims=True)
MATRIX = "(float[N,3] x) => (float[N,3] y)"
WORDS = 'classlabels_strings=["idle", "running", "worn"]'
LINEAR = 'coefficients=[1.0,0.0,0.0, 0.0,1.0,0.0, 0.0,0.0,1.0], intercepts=[0.0,0.0,0.0], post_transform="SOFTMAX"'


def model(nodes: str, ends: str = MATRIX, **metadata: object) -> ModelProto:
    proto = onnx.parser.parse_model(f'<ir_version: 8, opset_import: ["": 17, "ai.onnx.ml": 1]> g {ends} {{ {nodes} }}')
    helper.set_model_props(
        proto, {key: value if isinstance(value, str) else json.dumps(value) for key, value in metadata.items()}
    )
    return proto


class Served:
    """An InferenceClient whose node is a session in this process.

    `forget` names fields of the signature to leave unset, as an earlier release would have.
    """

    def __init__(self, proto: ModelProto, *forget: str) -> None:
        files = export_source(proto.SerializeToString())
        self.signature, self.notes = (
            replace(files.export.signature, **dict.fromkeys(forget, UNSET)),
            files.export.notes or (),
        )
        self.session = ModelSession(CpuGraph(runtime_session(files.full_model_bytes)), Release(1, files.export), 8)
        self.route, self.requests = SimpleNamespace(model="m"), 0
        self.request_bytes = InferenceClient.request_bytes

    def signature_of(self, version):
        return self.signature

    def infer(self, inputs, id="", deadline_s=0.0, version=0):
        assert request_problem(InferRequest(tuple(inputs)), self.signature) is None
        self.requests += 1
        outputs = run_single(self.session, feed_of(tuple(inputs)), self.session.begin_batch(self.requests))
        assert isinstance(outputs, tuple), outputs
        return "node", InferAnswer(outputs, 1)

    def python(self, rows):
        return predict(self, input_arrays(rows, self.signature))

    def file(self, path: Path):
        return answers_of(self, path)

    def http(self, rows, **more):
        request = parse_request(
            json.dumps(
                {"inputs": [{"name": "x", "datatype": "FP32", "shape": rows.shape, "data": rows.tolist()}], **more}
            ).encode()
        )
        needed, answer = needed_outputs(request, self.signature), self.infer(request.inputs)[1]
        answer = replace(answer, outputs=tuple(each for each in answer.outputs if each.name in (needed or [each.name])))
        return {
            each["name"]: each["data"]
            for each in json.loads(encode_answer("m", self.signature, request, answer)[0])["outputs"]
        }


@pytest.fixture
def table(tmp_path: Path):
    def write(labels=(), rows=ROWS) -> Path:
        lines = [[*map(str, row), *map(str, labels[at : at + 1])] for at, row in enumerate(rows.tolist())]
        (file := tmp_path / "rows.csv").write_text(
            "\n".join(map(",".join, [["a", "b", "c", "label"][: len(lines[0])], *lines])) + "\n"
        )
        return file

    return write


def scores(found) -> np.ndarray:
    return np.array([list(each["scores"].values()) for each in found["answers"]])


def answers(found) -> list:
    return [each["answer"] for each in found["answers"]]


@pytest.mark.parametrize(
    ("nodes", "expected", "forget"),
    [
        ("y = Identity(x)", SOFT, ()),
        ("y = Softmax(x)", SOFT, ()),
        ("y = LogSoftmax(x)", SOFT, ()),
        ("e = Exp(x) a = Constant<value = int64[1] {1}>() s = ReduceSum(e, a) y = Div(e, s)", SOFT, ()),
        ("z = Sigmoid(x) y = Identity(z)", 1 / (1 + np.exp(-ROWS)), ()),
        ("y = Softmax(x)", SOFT, ("probabilities",)),
        ("y = Identity(x)", SOFT, ("probabilities",)),
    ],
)
def test_softmax_is_applied_only_if_the_model_does_not_give_probabilities(table, nodes, expected, forget):
    served = Served(model(nodes, classes=NAMES), *forget)
    assert scores(served.file(table())) == pytest.approx(expected, abs=1e-6)
    assert served.python(ROWS).probabilities == pytest.approx(expected, abs=1e-6)


def test_scores_that_happen_to_sum_to_one_get_their_softmax():
    assert Served(model("y = Identity(x)", classes=NAMES)).python([[1, 0, 0]]).probabilities[0, 0] == pytest.approx(
        np.e / (np.e + 2)
    )


QUANTISED = "q, s, z = DynamicQuantizeLinear(x) y = DequantizeLinear(q, s, z)"


def test_a_sequence_model_pushed_by_an_earlier_release_keeps_its_answers():
    served = Served(model("a = Constant<value = int64 {0}>() y = CumSum(x, a)", classes=NAMES), "one_by_one")
    assert served.python(ROWS).output == pytest.approx(np.cumsum(ROWS, 0))


def test_a_row_gets_the_same_answer_whatever_rows_come_with_it(table):
    served, rows = Served(model(QUANTISED, classes=NAMES)), np.array([[2, 0, 1], [9000, 0, 0]], "f4")
    alone = served.python(rows[:1]).output[0].tolist()
    assert served.python(rows).output[0].tolist() == served.file(table(rows=rows))["outputs"]["y"][0] == alone
    assert "one by one" in served.notes[0]


@pytest.mark.parametrize(
    ("nodes", "ends", "requests"),
    [
        (QUANTISED, "(float[N,T] x) => (float[N,T] y)", 3),
        ("y = Sin(x)", "(float[N,T] x) => (float[N,T] y)", 1),
        ("a = Constant<value = int64 {0}>() y = CumSum(x, a)", MATRIX, 1),
        ("y = ReduceMean<axes=[0]>(x)", "(float[N,3] x) => (float[1,3] y)", 1),
    ],
)
def test_sequences_and_independent_rows_stay_in_one_request(nodes, ends, requests):
    (served := Served(model(nodes, ends))).python(ROWS)
    assert served.requests == requests


@pytest.mark.parametrize("forget", [(), ("one_by_one",)])
@pytest.mark.parametrize(("nodes", "output"), [("y = Identity(x)", "[1,3]"), ("y = Squeeze(x)", "[3]")])
def test_a_fixed_batch_of_one_answers_every_row(table, nodes, output, forget):
    served = Served(model(nodes, f"(float[1,3] x) => (float{output} y)", classes=NAMES), *forget)
    assert (answers(served.file(table())), served.requests) == (NAMES, 3)
    assert served.python(ROWS).labels == NAMES and served.python(ROWS[:1]).labels == NAMES[:1]


@pytest.mark.parametrize("batch", ["1", "N"])
@pytest.mark.parametrize("shape", ["1, 3", "1, -1"])
def test_a_reshape_with_a_batch_of_one_answers_every_row_by_each_way(table, batch, shape):
    nodes = f"s = Constant<value = int64[2] {{{shape}}}>() r = Reshape(x, s) y = Relu(r)"
    ends = f"(float[{batch},3] x) => (float[{batch},3] y)"
    served = Served(model(nodes, ends, classes=NAMES, features=["a", "b", "c"]))
    assert answers(served.file(table())) == NAMES
    assert served.python(ROWS).labels == NAMES
    assert served.http(ROWS) == {"y": ROWS.ravel().tolist(), "class": NAMES}
    columns = [
        {"name": name, "datatype": "FP32", "shape": [3], "data": values}
        for name, values in zip("abc", ROWS.T.tolist(), strict=True)
    ]
    request = parse_request(json.dumps({"inputs": columns}).encode(), signature=served.signature)
    assert served.infer(request.inputs)[1].outputs[0].data == ROWS.tobytes()


def test_a_node_computes_rows_that_affect_each_other_one_by_one():
    served, rows = Served(model(QUANTISED, classes=NAMES)), np.array([[2, 0, 1], [9000, 0, 0]], "f4")
    assert served.http(rows)["y"][:3] == served.http(rows[:1])["y"]


def classifier(labels: str, kind: str, zipped: bool, **metadata: object) -> ModelProto:
    nodes = f"l, p = ai.onnx.ml.LinearClassifier<{labels}, {LINEAR}>(x) label = Identity(l) "
    nodes += (
        f"probabilities = ai.onnx.ml.ZipMap<{labels.replace('_ints', '_int64s')}>(p)"
        if zipped
        else "probabilities = Identity(p)"
    )
    given = f"seq(map({kind},float))" if zipped else "float[N,3]"
    return model(nodes, f"(float[N,3] x) => ({kind}[N] label, {given} probabilities)", **metadata)


@pytest.mark.parametrize("zipped", [False, True])
@pytest.mark.parametrize(
    ("labels", "kind", "metadata", "names", "spellings"),
    [
        ("classlabels_ints=[0,1,2]", "int64", {"classes": NAMES}, NAMES, [NAMES, [0, 1, 2]]),
        ("classlabels_ints=[1,2,7]", "int64", {"classes": NAMES}, NAMES, [NAMES, [1, 2, 7]]),
        ("classlabels_ints=[1,2,7]", "int64", {}, ["1", "2", "7"], [[1, 2, 7]]),
        (WORDS, "string", {}, NAMES, [NAMES]),
        (WORDS, "string", {"classes": NAMES[::-1]}, NAMES, [NAMES]),
    ],
)
def test_a_classifier_of_scikit_learn_gives_names_probabilities_and_accuracy(
    table, labels, kind, metadata, names, spellings, zipped
):
    served = Served(classifier(labels, kind, zipped, **metadata))
    for spelling in spellings:
        found = served.file(table(spelling))
        assert (answers(found), found["accuracy"]) == (names, 1.0) and scores(found) == pytest.approx(SOFT, abs=1e-6)
    assert served.python(ROWS).labels == served.http(ROWS)["class"] == names
    assert served.http(ROWS, outputs=[{"name": "class"}]) == {"class": names}
    assert (
        model_metadata(ServedVersions("m", 1, {1: served.signature}, 1), served.signature)["outputs"][-1].name
        == "class"
    )
    assert bool(served.notes) == (metadata == {"classes": NAMES[::-1]})


def test_the_class_is_the_models_label_even_if_another_has_the_best_score(table):
    nodes = (
        "probabilities = Softmax(x) n = Neg(x) i = ArgMax<axis=1>(n) w = ai.onnx.ml.ArrayFeatureExtractor(names, "
        "i) label = Reshape(w, flat)"
    )
    proto = model(nodes, "(float[N,3] x) => (string[N] label, float[N,3] probabilities) <int64[1] flat = {-1}>")
    proto.graph.initializer.append(helper.make_tensor("names", TensorProto.STRING, [3], NAMES))
    served, lowest_scored = Served(proto), ["running", "idle", "running"]
    assert (
        answers(served.file(table()))
        == served.python(ROWS).labels
        == served.http(ROWS, outputs=[{"name": "class"}])["class"]
        == lowest_scored
    )


def test_labels_without_scores_are_the_answers(table):
    served = Served(
        model(f"label, p = ai.onnx.ml.LinearClassifier<{WORDS}, {LINEAR}>(x)", "(float[N,3] x) => (string[N] label)")
    )
    found = served.file(table(NAMES))
    assert (
        answers(found) == served.http(ROWS)["label"] == NAMES
        and lines_of(served, table(NAMES))[-2] == "accuracy 1.0000 on 3 samples"
    )


def test_string_outputs_that_are_not_labels_are_shown_unchanged(table):
    served = Served(model("i = Cast<to=7>(x) y = Cast<to=8>(i)", "(float[N,3] x) => (string[N,3] y)"))
    found = served.file(table([1, 2, 3]))
    assert answers(found)[0] == ["2", "0", "1"] and found["rmse"] is None and lines_of(served, table([1, 2, 3]))


def test_a_model_with_an_input_for_each_column_takes_one_table(tmp_path: Path):
    nodes = 'k = ai.onnx.ml.CategoryMapper<cats_strings=["a", "b"], cats_int64s=[10, 20]>(kind) s = Add(k, n) f = Cast<to=1>(s) y = Add(f, t)'
    served = Served(model(nodes, "(float[N,1] t, int64[N,1] n, string[N,1] kind) => (float[N,1] y)"))
    frame = pd.DataFrame({"kind": ["b", "a"], "other": [0, 0], "n": [1, 2], "t": [0.5, 0.25]})
    frame.to_csv(tmp_path / "rows.csv", index=False)
    found = served.file(tmp_path / "rows.csv")
    assert answers(found) == served.python(frame).output.ravel().tolist() == [21.5, 12.25] and not found["notes"]


def test_a_regressor_of_scikit_learn_gives_values_and_their_error(table):
    proto = model(
        "y = ai.onnx.ml.LinearRegressor<coefficients=[1.0,1.0,1.0], intercepts=[0.5]>(x)",
        "(float[N,3] x) => (float[N,1] y)",
    )
    found = Served(proto).file(table([4.5, 5.5, 6.5]))
    assert (answers(found), found["rmse"]) == ([3.5, 4.5, 5.5], 1.0) and "in the order of the file: a, b, c" in found[
        "notes"
    ][0]


@pytest.mark.parametrize(
    "text",
    [
        str(NAMES),
        str(tuple(NAMES)),
        str(dict(enumerate(NAMES))),
        json.dumps({"2": "worn", "0": "idle", "1": "running"}),
    ],
)
def test_class_and_feature_names_are_parsed_from_python_literals(text):
    served = Served(model("y = Identity(x)", classes=text, features=text))
    assert (list(served.signature.classes), list(served.signature.features), served.notes) == (NAMES, NAMES, ())


@pytest.mark.parametrize("key", ["classes", "features"])
@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ('["a", "b"]', "its length is 2, but"),
        ("a,b,c", "json.dumps"),
        (str(np.array(NAMES)), "commas"),
        ("[" * 999, "not a list"),
        ("{1: 'a'}", "not a list"),
    ],
    ids=range(5),
)
def test_names_that_cannot_be_used_are_noted_with_the_reason(key, text, reason):
    served = Served(model("y = Identity(x)", **{key: text}))
    assert (
        getattr(served.signature, key) == () and f"`{key}` is not used" in served.notes[0] and reason in served.notes[0]
    )


def test_push_prints_the_notes_and_pull_gives_the_original_or_the_served_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.chdir(tmp_path)
    onnx.save(classifier(WORDS, "string", True, features=["a"]), "m.onnx")
    terminal = Terminal(monkeypatch, 200, OperatedFleet(1))
    terminal.run_commands("model push m.onnx", "model push m.onnx", request_delay_s=1.0)
    assert all("`features` is not used" in screen[1] for screen in terminal.screens)
    for words, same in (("", True), (" --onnx", False)):
        terminal.run_commands("model pull m" + words)
        assert (Path("m.v1.onnx").read_bytes() == Path("m.onnx").read_bytes()) is same


@pytest.mark.parametrize(
    ("nodes", "output", "expected"),
    [("z = ReduceMax<axes=[1]>(x) y = Squeeze(z)", "[N]", [2, 3, 4]), ("y = Squeeze(x)", "[N,3]", ROWS.tolist())],
)
def test_a_squeezed_output_has_a_value_for_each_row(table, nodes, output, expected):
    served = Served(model(nodes, f"(float[N,3] x) => (float{output} y)"))
    assert answers(served.file(table())) == expected and served.python(ROWS[:1]).output.tolist() == expected[:1]
    assert served.http(ROWS)["y"] == np.ravel(expected).tolist() and served.signature.batches


@pytest.mark.parametrize(
    ("row", "shape"), [("4,5,3", (4, 5, 3)), ("H,W,3", (4, 5, 3)), ("4,5,1", (4, 5)), ("4,5", (4, 5))]
)
def test_images_reach_a_model_that_has_its_channels_last(tmp_path: Path, row, shape):
    served = Served(model("y = Flatten(x)", f"(float[N,{row}] x) => (float[N,K] y)"))
    pixels = np.arange(np.prod(shape), dtype="u1").reshape(shape)
    Image.fromarray(pixels).save(tmp_path / "a.png")
    np.savez(tmp_path / "a.npz", x=pixels[None])
    np.save(tmp_path / "a.npy", pixels[None])
    for name in ("a.png", "a.npz", "a.npy"):
        assert served.file(tmp_path / name)["outputs"]["y"] == [pixels.ravel().tolist()]


@pytest.fixture
def external(tmp_path: Path) -> Path:
    proto = model("z = MatMul(x, w) y = Add(z, b)")
    proto.graph.initializer.extend(
        [numpy_helper.from_array(2 * np.eye(3, dtype="f4"), "w"), numpy_helper.from_array(np.ones(3, "f4"), "b")]
    )
    (tmp_path / "model").mkdir()
    onnx.save(
        proto, file := tmp_path / "model/m.onnx", save_as_external_data=True, location="m.onnx.data", size_threshold=0
    )
    return file


def test_external_data_is_embedded_in_the_pushed_model(external: Path):
    log_lines = []
    served = Served(ModelProto.FromString(model_source(external, log=log_lines.append)))
    assert served.python(ROWS).output.tolist() == (2 * ROWS + 1).tolist() and "m.onnx.data" in log_lines[0]


@pytest.mark.parametrize(
    ("location", "reason"),
    [
        ("../out", "leads out"),
        ("{}/out", "leads out"),
        ("link", "leads out"),
        (".hidden", "hidden"),
        ("gone", "no such file"),
        ("cut", "has 4 bytes"),
    ],
)
def test_external_data_is_read_only_from_complete_files_in_the_models_folder(
    external: Path, tmp_path: Path, location, reason
):
    for name, size in (("../out", 48), (".hidden", 48), ("cut", 4)):
        (external.parent / name).write_bytes(bytes(size))
    (external.parent / "link").symlink_to(tmp_path / "out")
    proto = onnx.load(external, load_external_data=False)
    proto.graph.initializer[0].external_data[0].value = location.format(tmp_path)
    external.write_bytes(proto.SerializeToString())
    with pytest.raises(ConfigError, match=f"{reason}.*external_data=False"):
        model_source(external)
