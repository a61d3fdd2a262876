"""ONNX files of other tools: what is refused before it runs, what a dry run finds, and resource limits."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import numpy as np
import onnx
import pytest
from msgspec.structs import replace
from onnx import ModelProto, TensorProto

from fog_common.errors import ConfigError
from fog_common.files.folder import FolderFileStore
from fog_common.files.store import MIN_FREE_BYTES, MemoryFileStore
from fog_common.wire.serving.deployment import CutPoint, Release, TensorSpec
from fog_learning.serving.export import blocks
from fog_learning.serving.export.evaluation import RawRows, evaluate_metrics
from fog_learning.serving.export.files import ExportFiles
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.source import export_source, verify_node_export
from fog_learning.serving.inference.session import ModelSession
from fog_learning.serving.runtime.onnx_backend import OnnxBackend
from fog_learning.validation.job_reader import job_from
from support.exported import run_export, small_export, small_result
from support.serving import serving_job

OPSETS = 'opset_import: ["": 18, "own": 1, "ai.onnx.ml": 3, "com.microsoft": 1]'
BODY = "<body = b (int64 i, bool c, float[N,4] v) => (bool d, float[N,4] w) {d = Identity(c) w = Sin(v)}>"
FROM_VALUES = "m = ReduceMax<keepdims=0>(x) n = Cast<to=7>(m)"


def model(nodes: str, ends: str = "(float[N,4] x) => (float[N,4] y)", functions: str = "") -> ModelProto:
    return onnx.parser.parse_model(f"<ir_version: 8, {OPSETS}> g {ends} {{ {nodes} }} {functions}")


def function(name: str, nodes: str, domain: str = "own") -> str:
    return f'<domain: "{domain}", {OPSETS}> {name} (x) => (y) {{ {nodes} }} '


def branches(nodes: str) -> str:
    return (
        f"If<then_branch = t () => (float[N,4] u) {{ {nodes} }}, "
        "else_branch = e () => (float[N,4] v) { v = Identity(x) }>"
    )


def loop(count: int) -> str:
    return f"n = Constant<value = int64 {{{count}}}>() y = Loop{BODY}(n, , x)"


DOUBLING = function("F0", "y = Sin(x)") + "".join(
    function(f"F{n + 1}", f"z = own.F{n}(x) y = own.F{n}(z)") for n in range(30)
)
BOXES = "(float[1,9,4] b, float[1,1,9] s) => (int64[K,3] y)"
FIVE = "k = Constant<value = int64[1] {5}>()"
HOSTILE = {
    "boxes by request": (
        model("k = Cast<to=7>(s) y = NonMaxSuppression(b, s, k)", BOXES),
        "needs a constant max_output",
    ),
    "steps after boxes": (
        model(f"{FIVE} z = NonMaxSuppression(b, s, k) y = Neg(z)", BOXES),
        "what the steps after it cost",
    ),
    "padding by request": (model(f"{FROM_VALUES} y = Pad(x, n)"), "operator Pad computes"),
    "custom domain": (model("y = com.microsoft.Gelu(x)"), "custom operator 'Gelu' of domain 'com.microsoft'"),
    "operator of the runtime": (model("y = SimplifiedLayerNormalization(x, x)"), "custom operator"),
    "custom in a branch": (model(f"y = {branches('u = own.Run(x)')}(c)"), "custom operator 'Run'"),
    "custom in a function": (model("y = own.F(x)", functions=function("F", "y = own.Run(x)")), "custom operator 'Run'"),
    "hidden by a function": (
        model("y = com.microsoft.Gelu(x)", functions=function("Gelu", "y = Sin(x)", "com.microsoft")),
        "reserved domain",
    ),
    "recursion": (model("y = own.F(x)", functions=function("F", "y = own.F(x)")), "more than 32 deep"),
    "doubling functions": (model("y = own.F30(x)", functions=DOUBLING), "more than 100000 operators"),
    "huge input": (
        model("y = Sin(x)", "(float[N,100000,100000] x) => (float[N,A,B] y)"),
        r"'x' of the model has shape \[1, 100000, 100000\]",
    ),
    "constant bomb": (
        model("s = Constant<value = int64[2] {99999, 99999}>() z = ConstantOfShape(s) y = Sin(x)"),
        "'z' of the model has shape",
    ),
    "size by request": (model(f"{FROM_VALUES} z = Range(n, n, n) y = Sin(x)"), "operator Range computes"),
    "size in a function": (
        model("y = own.F(x)", functions=function("F", f"{FROM_VALUES} y = Expand(x, n)")),
        "operator Expand computes",
    ),
    "branch by request": (
        model(f"{FROM_VALUES} c = Cast<to=9>(n) y = {branches('u = Sin(x)')}(c)"),
        "operator If computes",
    ),
    "endless loop": (model(f'y = Loop{BODY}("", "", x)'), "loop without a constant bound"),
    "long loop": (model(loop(10**15)), "loop without a constant bound"),
    "loop by request": (model(f"{FROM_VALUES} y = Loop{BODY}(n, , x)"), "loop without a constant bound"),
    "strings": (
        model("y = Concat<axis=0>(x, x)", "(string[N] x) => (string[M] y)"),
        "hands strings of a request to Concat",
    ),
    "sequence": (model("y = SequenceLength(x)", "(seq(float[N]) x) => (int64 y)"), "input 'x' of the model is a seq"),
    "random": (model("y = RandomUniformLike(x)"), "draws random numbers"),
    "no input": (model("y = Constant<value = float {1}>()", "() => (float y)"), "at least one input"),
    "circle": (model("y = Sin(z) z = Sin(y)"), "not valid ONNX"),
    "wrong types": (model("y = Not(x)"), "cannot load the model"),
    "failing": (model("s = Constant<value = int64[2] {7, 4}>() y = Reshape(x, s)"), "fails on a trial input"),
}


@pytest.mark.parametrize("case", HOSTILE)
def test_a_hostile_file_is_refused_with_the_reason(case: str):
    with pytest.raises(ConfigError, match=HOSTILE[case][1]):
        export_source(HOSTILE[case][0].SerializeToString())


PLACES = {
    "weight": lambda m: m.graph.initializer.add(),
    "sparse values": lambda m: m.graph.sparse_initializer.add().values,
    "sparse indices": lambda m: m.graph.node[0].attribute.add().sparse_tensor.indices,
    "attribute": lambda m: m.graph.node[0].attribute.add().tensors.add(),
    "subgraph": lambda m: m.graph.node[0].attribute.add().graphs.add().initializer.add(),
    "function": lambda m: m.functions[0].node[0].attribute.add().t,
    "default of a function": lambda m: m.functions[0].attribute_proto.add().t,
    "training": lambda m: m.training_info.add().algorithm.initializer.add(),
}


@pytest.mark.parametrize("place", PLACES)
def test_external_data_is_found_anywhere(place: str):
    proto = model("y = own.F(x)", functions=function("F", "y = Sin(x)"))
    tensor = PLACES[place](proto)
    tensor.data_location = TensorProto.EXTERNAL
    tensor.external_data.add(key="location", value="agent.yaml")
    with pytest.raises(ConfigError, match="external data"):
        export_source(proto.SerializeToString())


def test_every_truncated_file_is_refused():
    content = model(loop(3)).SerializeToString()
    for end in range(content.index(b"own") - 4):  # only opsets that it does not use follow
        with pytest.raises(ConfigError):
            export_source(content[:end])


@pytest.mark.parametrize(
    ("proto", "batches"),
    [
        (model("y = Softmax<axis=1>(x)"), True),
        (model(loop(3)), True),
        (model(f"{FIVE} y = NonMaxSuppression(b, s, k)", BOXES), False),
        (model("p = Constant<value = int64[4] {0,1,0,-1}>() m = ReduceMin<keepdims=0>(x) y = Pad(x, p, m)"), False),
        (model("y = own.F(x)", functions=function("F", "s = Shape(x) y = Reshape(x, s)")), True),
        (model("y = Softmax<axis=0>(x)"), False),
        (model("a = Constant<value = int64 {0}>() y = CumSum(x, a)"), False),
        (model("q, s, z = DynamicQuantizeLinear(x) y = DequantizeLinear(q, s, z)"), False),
        (model("y = Sin(x)", "(float[1,4] x) => (float[1,4] y)"), False),
        (model("y = Sin(x)", "(float[N,M] x) => (float[N,M] y)"), False),
        (model("y = Transpose(x)", "(float[N,4] x) => (float[4,N] y)"), False),
    ],
)
def test_requests_are_batched_only_if_rows_do_not_mix(proto: ModelProto, batches: bool):
    assert export_source(proto.SerializeToString()).export.signature.batches is batches


def test_a_valid_file_is_kept_unchanged_and_its_signature_is_derived():
    content = model(
        "y = Cast<to=10>(x) z = Not(b)", "(int64[N,2] x, bool[N] b) => (float16[A,B] y, bool[N] z)"
    ).SerializeToString()
    files = export_source(content)
    assert files.full_model_bytes == content and files.export.memory_bytes > len(content)
    assert files.export.signature.inputs == (TensorSpec("x", "INT64", (-1, 2)), TensorSpec("b", "BOOL", (-1,)))
    assert files.export.signature.outputs == (TensorSpec("y", "FP16", (-1, 2)), TensorSpec("z", "BOOL", (-1,)))


GROWING = (
    "s = Shape(x) k = Constant<value = int64[2] {40000, 10000}>() u = Mul(s, "
    "k) t = Abs(u) z = ConstantOfShape(t) m = ReduceSum(z) y = Add(x, m)"
)
NESTED = loop(10_000).replace(
    "w = Sin(v)",
    "w = Loop<body = k (int64 j, bool e, float[N,4] p) => (bool f, float[N,4] q) {f = Identity(e) q = Sin(p)}>(n, , v)",
)


@pytest.mark.parametrize(
    ("nodes", "cpu_s", "message"),
    [(GROWING, 20, "needs more than 1024 MB"), (NESTED, 1, "takes more than 1 s of CPU")],
    ids=["memory", "time"],
)
def test_a_model_that_exceeds_the_memory_or_cpu_limit_gives_a_one_line_error(
    tmp_path: Path, nodes: str, cpu_s: int, message: str
):
    onnx.save(model(nodes), tmp_path / "m.onnx")
    command = [sys.executable, "-m", "fog_learning.serving.export", "m.onnx", "files", f"--cpu-s={cpu_s}"]
    end = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (end.returncode, end.stdout, (tmp_path / "files").exists()) == (2, f"the model's trial {message}\n", False)


def test_a_model_that_fails_on_a_row_does_not_quote_it():
    proto = model("t = Constant<value = float[2] {1, 2}>() i = Cast<to=7>(x) y = Gather(t, i)")
    with pytest.raises(ConfigError, match=r"^the model fails on rows of this node\D+$"):
        evaluate_metrics(
            ProbeSession(proto.SerializeToString()), RawRows({"x": np.full((1, 4), 4711)}, np.zeros(1, int))
        )


def test_the_export_of_a_node_is_checked_like_a_foreign_file():
    store, honest = MemoryFileStore(), small_export().export
    store.contents.update(small_export().contents)
    boasting = replace(honest, memory_bytes=1, signature=replace(honest.signature, classes=("x",)))
    assert verify_node_export(boasting, store, small_result()) == honest
    hostile, other = (
        store.put(HOSTILE["custom domain"][0].SerializeToString()),
        store.put(small_export(classes=("c", "b", "a")).full_model_bytes),
    )
    for changes, message in (
        ({"whole": hostile}, "custom"),
        ({"whole": other}, "other inputs"),
    ):
        with pytest.raises(ConfigError, match=message):
            verify_node_export(replace(honest, **changes), store, small_result())
    assert verify_node_export(replace(honest, blocks={"fc1": hostile}), store, small_result()) == honest


@pytest.mark.parametrize(
    "names",
    [
        {},
        {"a": "no such tensor", "b": "input", "c": "output", "d": ""},
        {"b": "fc2.relu", "a": "fc1.relu", "c": "fc1.relu", "d": "output"},
        {"\x1b[2J": "fc1.relu", "b": "output"},
        {"a-1": "fc1.relu", "a": "output"},
        {"a" * 128: "fc1.relu", "a" * 127: "fc3.relu", "b": "output"},
        {f"n{number}": "fc1.relu" for number in range(1000)},
    ],
)
def test_whatever_a_node_calls_the_blocks_they_compute_the_model(names, monkeypatch):
    monkeypatch.setattr(blocks, "MIN_DIVIDED_BYTES", 0)
    source, store = small_result(model={"name": "mlp", "hidden": [8] * 4}), MemoryFileStore()
    honest = export_source(source)
    store.put(honest.full_model_bytes)
    borders = {name: CutPoint(TensorSpec(tensor, "BYTES", (7,)), 1e12) for name, tensor in names.items()}
    export = verify_node_export(replace(honest.export, borders=borders), store, source)
    assert len(export.blocks) >= 4 and all(name.isprintable() and len(name) <= 128 for name in export.blocks)
    assert sum(each.flops for each in export.borders.values()) == honest.export.flops
    rows = np.ones((2, 4), np.float32)
    assert np.array_equal(run_export(ExportFiles(export, store.contents), input=rows), run_export(honest, input=rows))


def test_a_nodes_blocks_are_ignored_and_its_accuracy_losses_verified():
    store, honest = (
        MemoryFileStore(),
        replace(small_export().export, precision="int8", lost={"accuracy": 0.01}, held_out_rows=100),
    )
    other, wider = small_export(1), small_export(shape=(9,))
    store.contents.update(small_export().contents | other.contents | wider.contents)
    assert verify_node_export(honest, store, small_result()) == honest
    for files in (other.export.blocks, wider.export.blocks, honest.blocks | {"head": honest.whole}, {}):
        assert verify_node_export(replace(honest, blocks=files), store, small_result()) == honest
    for lost, rows, message in (
        ({"accuracy": 0.5}, 100, "loses 50.00 points"),
        ({}, 100, "has used 0"),
        (honest.lost, 99, "has used 99"),
    ):
        with pytest.raises(ConfigError, match=message):
            verify_node_export(replace(honest, lost=lost, held_out_rows=rows), store, small_result())


@pytest.mark.parametrize(("dilation", "length"), [(2, 32), (40, 224)])
def test_free_axes_get_a_length_that_works_also_in_the_self_test(dilation: int, length: int):
    nodes = f"w = Constant<value = float[1,1,2,2] {{1,1,1,1}}>() y = Conv<dilations=[{dilation},{dilation}]>(x, w)"
    files = export_source(model(nodes, "(float[N,1,H,W] x) => (float[N,1,A,B] y)").SerializeToString())
    graph = OnnxBackend(job_from(serving_job()), {}, 1).open(files.full_model_bytes, files.export, 16 << 20)
    assert ModelSession(graph, Release(1, files.export), 8).signature.trial_length == length


def test_an_output_that_follows_a_free_axis_is_free_whatever_the_file_declares():
    content = model("y = Relu(x)", "(float[N,T] x) => (float[1,1] y)").SerializeToString()
    assert export_source(content).export.signature.outputs[0].shape == (-1, -1)


def test_an_export_does_not_use_the_reserved_disk_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(FolderFileStore, "free_bytes", lambda self: MIN_FREE_BYTES + 100)
    with pytest.raises(OSError, match="the disk is full"):
        small_export().write(tmp_path)
    assert not FolderFileStore(tmp_path).names()
