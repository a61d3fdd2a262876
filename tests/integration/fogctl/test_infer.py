"""`fogctl infer` and its client, against a simulated fleet."""

from __future__ import annotations

import io
import json
import sys
from functools import partial
from pathlib import Path

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace
from PIL import Image

from fog_common.errors import Refused, TimedOut, Unreachable
from fog_common.wire.serving.deployment import ServedColumn, TensorSpec
from fog_coordinator.core import Core
from fog_learning.serving.inference.messages import InferTensor, pack_texts
from fog_testkit.standins.sessions import standin_outputs
from fogctl.session import Session
from foglearn.client import reply_body
from foglearn.inference import InferenceClient
from support.cli import data_of, run
from support.serving import REQUEST, SIGNATURE, ServingWorld
from support.terminal import SimClient

ROW = np.array([[1, 2, 3, 4]], "f4")
SIGNATURES = {
    "m": replace(SIGNATURE, features=("p", "q", "r", "s")),
    "image": replace(SIGNATURE, inputs=(TensorSpec("input", "UINT8", (-1, 1, 2, 2)),)),
    "raw": replace(
        SIGNATURE,
        inputs=(TensorSpec("input", "FP64", (-1, 2)), TensorSpec("words", "BYTES", (-1, 1))),
        features=("at", "site", "flow"),
        columns=(ServedColumn("at", "time"), ServedColumn("site", "word", True), ServedColumn("flow", "number", True)),
    ),
    "two": replace(SIGNATURE, inputs=(TensorSpec("left", "FP32", (-1, 4)), TensorSpec("right", "FP64", (-1, 1)))),
}


class Operator(SimClient):
    def ask(self, request, timeout_s=10.0):
        if not self.world.coordinator.alive:
            self.world.kernel.run(self.now() + timeout_s)
            raise Unreachable("the coordinator does not answer")
        return reply_body(self.world.coordinator.reply(request.command, msgspec.to_builtins(request)))


def tensors(model, *arrays):
    return [
        InferTensor(spec.name, spec.datatype, x.shape, x.tobytes())
        for spec, x in zip(SIGNATURES[model].inputs, arrays, strict=True)
    ]


def expected_scores(model, *arrays):
    return (
        np.frombuffer(standin_outputs(b"first", SIGNATURES[model], tensors(model, *arrays))[0].data, "f4")
        .reshape(-1, 3)
        .tolist()
    )


def file_bytes(save) -> bytes:
    save(file := io.BytesIO())
    return file.getvalue()


@pytest.fixture(scope="module")
def operator():
    world = ServingWorld()
    for number, (name, signature) in enumerate(SIGNATURES.items(), 1):
        world.serve(
            world.add_model(name=name, signature=signature),
            name,
            nodes={"select": {"names": [f"node-{min(number, 3)}"]}},
        )
    world.add_model(b"second")
    return Operator(world)


@pytest.fixture
def infer(operator, monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Session, "client", lambda *_: operator)

    def command(words, piped=b""):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(piped)))
        return run(capsys, "infer", *words.split())

    return command


FORMATS = [
    ("m", "csv", b"1,2,3,4\n"),
    ("m", "csv", b"s,r,q,p,label\n4,3,2,1,a\n"),
    ("m", "json", b"[1, 2, 3, 4]"),
    ("m", "json", b'[{"s": 4, "r": 3, "q": 2, "p": 1}]'),
    ("m", "json", b'{"inputs": [{"name": "input", "datatype": "FP32", "shape": [1, 4], "data": [1, 2, 3, 4]}]}'),
    ("m", "npy", file_bytes(lambda file: np.save(file, ROW.astype(">f8")))),
    ("image", "png", file_bytes(lambda file: Image.fromarray(ROW.reshape(2, 2).astype("u1")).save(file, "png"))),
    ("image", "npy", file_bytes(lambda file: np.save(file, ROW.reshape(2, 2)))),
    ("image", "csv", b"1,2,3,4"),
]


@pytest.mark.parametrize(("model", "suffix", "content"), FORMATS, ids=[each[1] for each in FORMATS])
def test_a_row_is_read_in_each_format_from_a_file_and_from_a_pipe(infer, model, suffix, content):
    Path(f"row.{suffix}").write_bytes(content)
    scores = expected_scores(model, ROW if model == "m" else ROW.astype("u1").reshape(1, 1, 2, 2))
    for file in (f"row.{suffix}", "-"):
        found = data_of(infer(f"{model}:1 {file} --id mine --json", content)[1])
        assert (found["outputs"]["output"], found["answers"][0]["answer"], found["id"]) == (
            scores,
            "abc"[np.argmax(scores)],
            "mine",
        )


@pytest.mark.parametrize(
    ("content", "named"), [(each[2], b"label" in each[2] or b'"p"' in each[2]) for each in FORMATS if each[0] == "m"]
)
def test_the_answer_to_unnamed_values_reports_the_assumed_column_order(infer, content, named):
    assert ("were taken in the order p, q, r, s" in infer("m -", content)[1]) != named
    assert data_of(infer("m - --json", content)[1])["column_order"] == (None if named else ["p", "q", "r", "s"])


def test_notes_go_to_standard_error_and_name_standard_input(infer):
    content = b"0,1,2,3\n1,2,3,4\n"
    found = data_of(infer("m - --json", content)[1])
    assert found["outputs"]["output"] == expected_scores("m", ROW)
    assert (
        "standard input: line 1 is taken as a header that numbers the columns (--format header overrides this)"
        in found["notes"][-1]
    )
    assert infer("m -", content)[2].splitlines() == found["notes"]
    assert data_of(infer("m - --format header=false --json", content)[1])["rows"] == 2


def test_raw_rows_reach_the_model_as_its_inputs(infer, monkeypatch):
    words = InferTensor("words", "BYTES", (2, 1), pack_texts(["north", ""]))
    numbers = InferTensor("input", "FP64", (2, 2), np.array([[86_400, 1.5], [90_000, np.nan]]).tobytes())
    sent, send = [], InferenceClient.infer
    monkeypatch.setattr(
        InferenceClient, "infer", lambda self, inputs, *more: sent.append(inputs) or send(self, inputs, *more)
    )
    table = b"flow;site;at\n1,5;north;1970-01-02 00:00\n;;1970-01-02 01:00\n"
    by_columns = (
        b'{"flow": [1.5, null], "site": ["north", null], "at": ["1970-01-02T00:00:00Z", "1970-01-02T01:00:00Z"]}'
    )
    for content in (table, by_columns):
        found = data_of(infer("raw - --json", content)[1])
        assert (sent.pop(), found["rows"]) == ([numbers, words], 2)
        assert "column flow: the value is missing, and the model fills it in" in found["notes"][-1]


def test_long_files_for_two_inputs_keep_their_order(infer):
    left, other = np.arange(1200, dtype="f4").reshape(-1, 4), np.arange(300.0)[:, None]
    np.save("a.npy", left)
    Path("b.json").write_text(json.dumps(other.tolist()))
    assert data_of(infer("two right=b.json left=a.npy --json")[1])["outputs"]["output"] == expected_scores(
        "two", left, other
    )


@pytest.mark.parametrize(
    ("words", "piped", "text"),
    [
        ("m -", b"1,2,3", "standard input has 3 columns without names, but the model takes 4 (p, q, r, s)"),
        ("m -", b"1,2,3,nan", "standard input, line 1, column s: the value is missing"),
        ("m -", b"[1,2,3,NaN]", "NaN"),
        ("m -", b"", "is empty"),
        ("m -", b"[[1], [1, 2]]", "equal length"),
        ("m -", b'{"p": 1}', "no key 'q'"),
        ("m -", b'["a"]', "numbers"),
        ("m -", b"\x93NUMPY", "no rows of numbers"),
        ("m -", b'{"inputs": []}', "takes the inputs 'input'"),
        ("image -", b"1,2,3,256", "UINT8"),
        ("two -", b"1", "left=FILE right=FILE"),
        ("m none.csv", b"", "cannot be read"),
        ("m:2 -", b"", "no job serves m:2, only image:1, m:1, raw:1, two:1"),
        ("../m -", b"", "expected"),
        ("m - --node node-2", b"", "does not serve m"),
    ],
)
def test_bad_input_gives_a_one_line_error(infer, words, piped, text):
    code, out, error = infer(words, piped)
    assert (code, out, error.count("\n")) == (2, "", 1) and text in error


def test_a_new_user_causes_one_view_change_and_a_repeated_id_gets_the_cached_answer():
    world = ServingWorld().serve()
    job = world.coordinator.core.job_table["s"].job
    view = job.view
    models = [InferenceClient(Operator(world, f"{session:012x}"), "m") for session in range(3)]
    nodes, answers = zip(*(model.infer(REQUEST.inputs, "same") for model in models), strict=True)
    assert len(set(nodes)) == 1 and [answer.compute_s > 0 for answer in answers] == [True, False, False]
    assert len({models[0].infer(REQUEST.inputs, str(id))[0] for id in range(20)}) == 3 and job.view == view + 1


def test_requests_fail_over_without_a_coordinator_until_no_node_is_left():
    world = ServingWorld().serve()
    model = InferenceClient(Operator(world), "m")
    world.coordinator.kill()
    for _ in range(3):
        world.nodes[model.infer(REQUEST.inputs, "same")[0]].power_loss()
    began = world.kernel.now
    with pytest.raises(TimedOut, match="is silent"):
        model.infer(REQUEST.inputs, deadline_s=7.0)
    assert world.kernel.now - began == pytest.approx(7.0)


@pytest.mark.parametrize("fault", ["worker", "broker", "late"])
def test_a_request_in_many_frames_outlasts_a_fault(fault):
    world = ServingWorld(1).serve()
    client = Operator(world)
    client.max_payload = 2000
    model, inputs = InferenceClient(client, "m"), tensors("m", np.ones((500, 4), "f4"))
    if fault == "late":  # the answer to other inputs, under the same id
        with pytest.raises(TimedOut):
            model.infer(REQUEST.inputs, "same", 0.001)
    else:
        world.nodes["node-1"].kill_worker() if fault == "worker" else world.broker.restart(2.0)
    assert model.infer(inputs, "same", 60.0)[1].outputs == standin_outputs(b"first", SIGNATURE, inputs)


@pytest.mark.parametrize("stays", [True, False])
def test_only_current_operators_can_send_requests_after_a_coordinator_restart(monkeypatch, stays):
    world = ServingWorld(1).serve()
    model = InferenceClient(client := Operator(world), "m")
    world.coordinator.kill()
    monkeypatch.setattr("fog_sim.coordinator.Core", partial(Core, operators={client.user if stays else "ada": "read"}))
    world.coordinator.boot()
    world.wait(20.0)
    assert world.coordinator.request("infer.open", model="m").exit_code == (0 if stays else 4)
    if stays:
        model.infer(REQUEST.inputs)
    else:
        with pytest.raises(Refused, match="not an operator"):
            model.infer(REQUEST.inputs)


def test_a_slow_request_is_computed_by_two_nodes_at_most(monkeypatch):
    monkeypatch.setattr("fog_learning.methods.serve.versions._row_flops", lambda export: 1e15)
    world = ServingWorld(4).serve()
    with pytest.raises(TimedOut):
        InferenceClient(Operator(world), "m").infer(REQUEST.inputs, deadline_s=4.5)
    world.wait(20.0)
    assert sum(bool(server.requests) for server in world.servers().values()) == 2
