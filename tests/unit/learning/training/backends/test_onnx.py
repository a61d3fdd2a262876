"""Serving on the real ONNX Runtime."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from itertools import cycle
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
from msgspec.structs import replace

from fog_agent.worker import hosting
from fog_common.wire.data.inputs import Scale
from fog_common.wire.serving.deployment import ShadowCounts, Signature, TensorSpec
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.inference.messages import InferRequest, InferTensor
from fog_learning.serving.inference.session import Feed, ModelSession, feed_of
from support.entry import SIGNATURE, ManualWorker, request
from support.exported import small_export


def model(body: str, ends: str = "(float[N,3] x) => (float[N,3] y)") -> bytes:
    return onnx.parser.parse_model(f'<ir_version: 9, opset_import: ["": 18]> g {ends} {{ {body} }}').SerializeToString()


def times(factor: float) -> bytes:
    return model(f"k = Constant<value = float {{{factor}}}>() y = Mul(x, k)")


def serving(content: bytes, signature: Signature = SIGNATURE, **plan: Any) -> ManualWorker:
    worker = ManualWorker("onnx", **plan)
    worker.deploy(worker.release(1, content, signature))
    assert not worker.state.failed_versions
    return worker


def values(reply: Any) -> Any:
    return feed_of(reply.outputs)["y"].tolist()


def test_an_export_with_per_node_scales_needs_and_uses_the_nodes_scale():
    scale, rows = Scale((1.0, 2.0, 3.0, 4.0), (2.0,)), np.arange(160, dtype=np.float32).reshape(40, 4)
    files, worker = small_export(scale="per_node", scales={"pi-1": scale}), ManualWorker("onnx")
    release = worker.release(1, files.full_model_bytes, files.export.signature)
    worker.deploy(release)
    assert "has none for this node" in worker.state.failed_versions[1]
    worker.deploy(replace(release, scale=scale))
    reply = worker.reply_to(InferRequest((InferTensor("input", "FP32", rows.shape, rows.tobytes()),)))
    expected = ProbeSession(files.full_model_bytes).run({"input": rows, "shift": scale.shift, "divide": scale.divide})[
        0
    ]
    np.testing.assert_allclose(feed_of(reply.outputs)["output"], expected, atol=1e-5)


@pytest.mark.parametrize(
    ("content", "text"),
    [
        (times(2.0)[:-20], "the file does not load"),
        (model("y = Evil(x)"), "the file does not load"),
        (model("y = Neg(z)", "(float[N,3] z) => (float[N,3] y)"), "no input 'x'"),
        (model("y = Neg(x)", "(float[1,3] x) => (float[1,3] y)"), "has shape [1, 3], the signature says [-1, 3]"),
        (model("y = Cast<to = 11>(x)", "(float[N,3] x) => (double[N,3] y)"), "output 'y' is float64"),
        (model("y = Concat<axis = 1>(x, x)", "(float[N,3] x) => (float[N,6] y)"), "output 'y' is float32 [2, 6]"),
        (model("n = Neg(x) y = Sqrt(n)"), "the self-test failed: its outputs hold NaN"),
        (model("t = Constant<value = float[1] {5}>() i = Cast<to = 7>(x) y = Gather(t, i)"), "out of data bounds"),
    ],
    ids=["truncated", "custom op", "input", "fixed batch", "datatype", "shape", "nan", "operator"],
)
def test_a_version_that_fails_replaces_nothing(content: bytes, text: str):
    worker = serving(times(2.0))
    worker.deploy(worker.release(2, content))
    assert text in worker.state.failed_versions[2] and values(worker.reply_to(request())) == [[2, 4, 6]]


def test_a_graph_cannot_read_files_of_the_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    graph = onnx.load_from_string(model("y = Add(x, w)"))
    graph.graph.initializer.append(onnx.numpy_helper.from_array(np.ones(3, np.float32), "w"))
    onnx.save(graph, "model.onnx", save_as_external_data=True, location="secret", size_threshold=0)
    worker = ManualWorker("onnx")
    worker.deploy(worker.release(1, Path("model.onnx").read_bytes()))
    assert Path("secret").exists() and "does not load" in worker.state.failed_versions[1]


def test_requests_are_not_joined_if_the_graph_mixes_rows():
    worker = serving(model("y = Softmax<axis = 0>(x)"), replace(SIGNATURE, batches=False))
    assert [values(reply) for reply in worker.replies_to([request()] * 3)] == [[[1, 1, 1]]] * 3


def test_a_failing_request_spares_its_batch_and_its_values_are_never_quoted(capfd: pytest.CaptureFixture[str]):
    worker = serving(model("t = Constant<value = float[4] {5, 6, 7, 8}>() i = Cast<to = 7>(x) y = Gather(t, i)"))
    _, good, bad = worker.replies_to([request(), request(), request([[1, 2, 4711]])])
    assert (
        values(good) == [[6, 7, 8]]
        and bad.reason == "failed"
        and "4711" not in bad.detail + "".join(capfd.readouterr())
    )
    assert "its operator Gather cannot take these inputs" in bad.detail


def test_requested_outputs_come_in_their_order():
    signature = replace(SIGNATURE, outputs=tuple(TensorSpec(name, "FP32", (-1, 3)) for name in "yz"))
    worker = serving(model("y = Neg(x) z = Abs(x)", "(float[N,3] x) => (float[N,3] y, float[N,3] z)"), signature)
    replies = worker.replies_to([request(outputs=tuple(names)) for names in ("", "z", "zy")])
    assert ["".join(feed_of(reply.outputs)) for reply in replies] == ["yz", "z", "zy"]


def shadowed(
    new: bytes, old_classes: str = "abc", new_classes: str = "abc", count: int = 2, **plan: Any
) -> ShadowCounts:
    worker = ManualWorker("onnx", **plan)
    old = worker.release(1, times(1.0), replace(SIGNATURE, classes=tuple(old_classes)))
    worker.deploy(old, worker.release(2, new, replace(SIGNATURE, classes=tuple(new_classes))), shadow=True)
    for _ in range(count):
        worker.reply_to(request([[1, 2, 3], [-3, 0, 2]]))
        worker.run_op("shadow")
    return worker.state.shadow


def test_classes_agree_by_their_names_and_values_within_the_tolerance():
    assert [shadowed(new).agreed for new in (times(9.0), model("y = Abs(x)"), times(-1.0))] == [2, 1, 0]
    assert shadowed(times(-1.0), "abc", "cba").agreed == 2
    assert [shadowed(times(factor), "", "").agreed for factor in (1.04, 1.06)] == [2, 0]
    assert shadowed(times(9.0), "", "", agree_by="class").agreed == 2


@pytest.mark.parametrize("slowdown", [1, 3])
def test_shadow_timing_compares_the_undisturbed_runs(slowdown: int, monkeypatch: pytest.MonkeyPatch):
    delays_s = cycle([5e-4, 0.0, 0.0, 2e-4, 0.0])  # what cold caches and other threads add to single runs

    def seconds(session: ModelSession, feed: Feed) -> float:
        is_standby = session.signature.classes == tuple("xyz")
        return 1e-4 * (slowdown if is_standby else 1) + next(delays_s)

    monkeypatch.setattr(ModelSession, "seconds", seconds)
    counts = shadowed(times(1.0), "abc", "xyz", count=20)
    assert counts.standby_p95_s / counts.active_p95_s == pytest.approx(slowdown)


def test_a_request_whose_scores_overflow_fails_without_affecting_its_batch():
    worker = serving(model("t = Add(x, x) y = Sub(t, t)"))
    _, bad, good = worker.replies_to([request(), request([[1, 2, 3e38]]), request()])
    assert bad.reason == "failed" and "NaN" in bad.detail and values(good) == [[0, 0, 0]]


def test_a_request_whose_run_needs_too_much_memory_fails_alone():
    square = model("t = Transpose(x) all = MatMul(x, t) y = MatMul(all, x)")
    worker = serving(square, replace(SIGNATURE, batches=False), run_mb=8)
    assert "method.run_mb" in worker.reply_to(request(np.ones((2000, 3)))).detail
    for rows in (500, 900, 1300, 2):
        assert values(worker.reply_to(request(np.ones((rows, 3)))))[0] == [3 * rows] * 3


def test_a_batch_is_interrupted_once_its_deadline_has_passed():
    worker = serving(
        model("""top = ReduceMax<keepdims=0>(x) turns = Cast<to=7>(top)
        y = Loop(turns, , x) <body = turn (int64 i, bool go, float[N,3] a) => (bool on, float[N,3] b) { on = Identity(go) b = Neg(a) }>""")
    )
    request_id = worker.send_request(request([[1, 2, 1e8]]))  # minutes
    long = worker.pending_ops.pop()
    with ThreadPoolExecutor() as thread:
        running = thread.submit(hosting.run_op, worker.host, worker.job, worker.backend, long, worker.files)
        worker.wait(11.0)
        assert worker.replies[request_id].reason == "deadline" and worker.run_op("interrupt")
        outputs, numbers = running.result()
    assert outputs["result"][0].reason == "failed"
    worker.core.on_op_completed(worker.now, long, outputs, numbers, 0.0)
    assert values(worker.reply_to(request())) == [[-1, -2, -3]]
