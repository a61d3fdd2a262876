"""Results of jobs as ONNX: they answer as torch does, their blocks chain to the full model, and wrong model cards are
refused.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import onnx
import pytest
import torch
from msgspec.structs import replace

import fog_learning
from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.jobs import SourceInputs
from fog_common.wire.data.inputs import Inputs, Scale
from fog_common.wire.serving.deployment import Export, TensorSpec
from fog_learning.core.arrays import Arrays
from fog_learning.core.model_card import read_card
from fog_learning.models import MODELS, resolve_model
from fog_learning.serving.export.files import build_export_files
from fog_learning.serving.export.precision import with_float16, with_int8
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.result import build_result_model
from fog_learning.serving.export.scale import embed_scale
from fog_learning.serving.export.source import export_source
from support.exported import run_export, small_export, small_result, with_card
from support.source_results import write_result


def by_torch(folder: Path, content: bytes, rows: Any, node: str = "") -> Any:
    (folder / "result").write_bytes(content)
    return fog_learning.load(folder / "result", node)(torch.from_numpy(rows)).detach().numpy()


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=[pytest.mark.slow] * (name == "vgg16")) for name in MODELS if name != "autoencoder"],
)
def test_every_model_of_the_zoo_answers_as_torch_does(tmp_path: Path, name: str):
    shape, random = (3, 32, 32), np.random.default_rng(0)
    model = {"name": name, **({"hidden": 64} if name == "leaf_cnn" else {})}
    content = small_result(shape=shape, model=model, inputs=Inputs(shape, (100.0, 120.0, 140.0), (30.0, 50.0, 70.0)))
    drawn = Arrays.decode(content)  # biases of 0 and norms of 1 would hide a mistake
    weights = {
        key: each + random.normal(0, 0.1, each.shape).astype("f4") if each.ndim == 1 else each
        for key, each in drawn.items()
    }
    content, rows = with_card(weights, read_card("", content)[0]), random.integers(0, 256, (3, *shape)).astype("f4")
    files, expected = export_source(content), by_torch(tmp_path, content, rows)
    assert np.abs(run_export(files, input=rows) - expected).max() <= 1e-4 < np.ptp(expected, 0).max()
    assert list(files.export.blocks) == list(dict.fromkeys(key.split(".")[0] for key in weights))
    assert (
        files.export.signature.inputs == (TensorSpec("input", "FP32", (-1, *shape)),) and files.export.signature.batches
    )
    facts = resolve_model(model, shape, 3).facts()
    assert [(key, each.tensor.shape, each.flops) for key, each in files.export.borders.items()] == [
        (each.name, (-1, *each.output_shape), each.flops) for each in facts
    ]


@pytest.mark.parametrize(
    ("offset", "datatype"), [(0.0, "FP32"), (30.3, "FP32"), (1000.3, "FP64"), (48.137 / 0.004, "FP64"), (1.7e9, "FP64")]
)
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_large_offsets_of_rows_and_targets_cost_no_precision(tmp_path: Path, offset: float, datatype: str, dtype: str):
    inputs = Inputs((2,), (offset, 0.0), (1.0, 2.0), (1e7,), (50.0,), ("time", "level"))
    content = small_result(shape=(2,), dtype=dtype, inputs=inputs, outputs=1, loss="mse")
    files, rows = export_source(content), np.random.default_rng(0).normal(inputs.shift, 1, (50, 2))
    signature = files.export.signature
    assert (signature.inputs[0].datatype, signature.features, signature.classes) == (datatype, inputs.features, ())
    assert np.abs(run_export(files, input=rows) - by_torch(tmp_path, content, rows)).max() <= 1e-4


def test_a_per_node_scale_is_an_input_or_embedded_and_is_in_no_shared_file(tmp_path: Path):
    scales = {"pi-1": Scale((5.0, 123.456), (2.0, 3.0)), "pi-2": Scale((-70.0,), (9.0,))}
    content = small_result(shape=(2, 4, 4), inputs=Inputs((2, 4, 4)), scale="per_node", scales=scales)
    files, rows = export_source(content), np.random.default_rng(0).random((3, 2, 4, 4), "f4")
    assert files.export.signature.own_scale and np.float64(123.456).tobytes() not in files.full_model_bytes
    assert list(files.export.borders) == list(files.export.blocks)
    for node, scale in scales.items():
        fed = run_export(files, input=rows, shift=scale.shift, divide=scale.divide)
        assert np.abs(fed - by_torch(tmp_path, content, rows, node)).max() <= 1e-4
        assert np.array_equal(fed, run_export(export_source(embed_scale(files.full_model_bytes, scale)), input=rows))
    with pytest.raises(ConfigError, match="not that of the model's 2 columns"):
        embed_scale(files.full_model_bytes, Scale((1.0, 2.0, 3.0), (1.0,)))
    with pytest.raises(ConfigError, match="pulled for one node"):
        export_source(files.full_model_bytes)


@pytest.mark.parametrize("junction", [True, False])
def test_a_model_over_sources_has_one_input_for_each(tmp_path: Path, junction: bool):
    sources = {"front": SourceInputs(channels=(2, 0)), "output": SourceInputs(), "shift": SourceInputs(channels=(1,))}
    content = write_result(tmp_path, Inputs((3,), (1.0, 2.0, 3.0), (4.0, 5.0, 6.0)), sources, junction)[0].read_bytes()
    rows = np.random.default_rng(0).normal(0, 9, (5, 3)).astype("f4")
    seen = {"front": rows[:, [2, 0]], "output": rows, "shift": rows[:, [1]]}
    expected = by_torch(tmp_path, content, rows)
    assert np.abs(run_export(export_source(content), **seen) - expected).max() <= 1e-4
    assert np.allclose(
        run_export(build_export_files(with_int8(build_result_model(content), [seen])), **seen),
        expected,
        atol=0.02 * np.abs(expected).max(),
    )


def test_float16_and_int8_exports_keep_the_signature_and_blocks():
    model = build_result_model(small_result(shape=(1, 28, 28), model={"name": "cnn"}))
    rows, full = np.random.default_rng(0).random((8, 1, 28, 28), "f4"), build_export_files(model)
    for smaller, share, error in ((with_float16(model), 0.51, 1e-4), (with_int8(model, [{"input": rows}]), 0.28, 5e-3)):
        files = build_export_files(smaller)
        assert len(files.full_model_bytes) < share * len(full.full_model_bytes)
        assert (files.export.signature, list(files.export.blocks)) == (full.export.signature, list(full.export.blocks))
        assert (
            0
            < np.abs(run_export(files, input=rows) - ProbeSession(full.full_model_bytes).run({"input": rows})[0]).max()
            < error
        )
        assert [each.tensor.datatype for each in files.export.borders.values()] == [
            "UINT8" if share < 0.5 else "FP32"
        ] * 3 + ["FP32"]
        proto = onnx.load_from_string(files.full_model_bytes)
        assert (proto.ir_version, [each.version for each in proto.opset_import]) == (8, [18])


def test_a_process_without_torch_writes_the_same_bytes(tmp_path: Path):
    (tmp_path / "result").write_bytes(small_result())
    (tmp_path / "torch.py").write_text("raise SystemExit('torch is imported')")
    out = subprocess.check_output(
        [sys.executable, "-m", "fog_learning.serving.export", "result", "files"], cwd=tmp_path
    )
    assert msgspec.json.decode(out, type=Export) == small_export().export
    assert {file.name: file.read_bytes() for file in (tmp_path / "files").iterdir()} == small_export().contents


def test_a_pulled_file_keeps_its_names_when_it_is_pushed():
    assert export_source(small_export().full_model_bytes).export.signature.classes == ("a", "b", "c")


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"model": {"name": "mlp", "hidden": [10**12]}}, "do not fit model mlp"),
        ({"model": {"name": "mlp", "hidden": [8, 8]}}, "lacks blocks of model mlp: fc2; each node has its own"),
        ({"model": {"name": "mlp", "hidden": [8], "input_shape": [2, 2]}}, r"takes examples of shape \(2, 2\)"),
        ({"model": {"name": "../x"}}, "is unknown"),
        ({"outputs": 10**15}, "do not fit model mlp"),
        ({"inputs": None}, "scale of its inputs was never stored"),
        ({"inputs": Inputs((), (0.0,), (1.0,))}, "holds no values"),
        ({"inputs": Inputs((4,), (0.0,), (0.0,))}, "divides by 0"),
        ({"inputs": Inputs((4,), (0.0,), (1e-300,))}, "not finite on a trial input"),
        ({"inputs": Inputs((4,), (0.0, 1.0), (1.0,))}, "its scale or its columns"),
        ({"inputs": Inputs((4,), (0.0,), (1.0,), (1.0,), ())}, "scale of the model's targets"),
        ({"scale": "per_node"}, "none has shared its scale"),
        ({"sources": {"\x1b[2J": SourceInputs()}}, "names of lower-case letters"),
    ],
)
def test_a_card_that_does_not_fit_is_refused_with_the_reason(changes: dict[str, Any], message: str):
    content = small_result()
    with pytest.raises(ConfigError, match=message):
        export_source(content, replace(read_card("", content)[0], **changes))


def test_broken_weights_are_refused_and_no_code_of_a_card_runs():
    content = small_result()
    card = read_card("", content)[0]
    with pytest.raises(ConfigError, match="not all of it"):
        export_source(content[:-1])
    with pytest.raises(ConfigError, match=r"head\.linear\.bias is not finite in float32"):
        export_source(with_card({**Arrays.decode(content), "head.linear.bias": np.full(3, 1e60)}, card))
    with pytest.raises(Refused, match="only a node with torch"):
        export_source(content, replace(card, model={"import": "os:abort"}))
