"""What the coordinator's check and its export of a pretrained network take, and what they say if that is lacking."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import msgspec
import numpy as np
import pytest
import torch
from onnx import ModelProto, helper, numpy_helper

import foglearn
from fog_common.files.folder import FolderFileStore
from fog_common.system.memory import memory_limit_variables
from fog_common.wire.serving.deployment import Export
from fog_learning.core.model_card import read_card
from fog_learning.job.pretrained import pretrained_of
from fog_learning.models.pretrained.base_file import find_base
from fog_learning.serving.export.graph import INPUT, GraphWriter, batched_value_info, serialize
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.export.source import export_source
from support.pretrained import checkpoint, write_photos

CHECK = (sys.executable, "-m", "fog_learning.serving.export")
WITH_PEAK = (
    "import resource, subprocess, sys; subprocess.run(sys.argv[1:], check=True); "
    "print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)"
)


def layers(count: int, width: int) -> ModelProto:
    writer, value, rng = GraphWriter(), INPUT, np.random.default_rng(0)
    for _ in range(count):
        value = writer.add("Tanh", writer.add("MatMul", value, rng.standard_normal((width, width), np.float32) / width))
    writer.graph.input.append(batched_value_info(INPUT, 1, (width,)))
    writer.graph.output.append(batched_value_info(value, 1, (width,)))
    writer.proto.metadata_props.add(key="maker", value="test")
    return writer.proto


def run(*command: str | Path, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("count", [0, 3])
def test_a_model_that_is_written_tensor_by_tensor_has_the_same_bytes(count: int):
    assert serialize(layers(count, 200)) == layers(count, 200).SerializeToString(deterministic=True)


def test_the_check_holds_little_more_than_the_file_and_a_session_and_says_so_if_that_is_lacking(tmp_path: Path):
    peaks = []
    for width in (16, 1024):
        (file := tmp_path / f"{width}.onnx").write_bytes(serialize(layers(32, width)))
        export, peak_kib = run(sys.executable, "-c", WITH_PEAK, *CHECK, file, tmp_path / "files").stdout.splitlines()
        assert len(msgspec.json.decode(export, type=Export).blocks) > 1
        peaks.append(int(peak_kib) * 1024)
    assert peaks[1] - peaks[0] < 2.5 * file.stat().st_size
    end = run(*CHECK, file, tmp_path / "files", **memory_limit_variables(200 * 10**6))
    stated = re.match(r"the check takes about (\d+) MB of memory, and \d+ MB are free", end.stdout)
    assert end.returncode == 3 and stated and int(stated[1]) * 1e6 == pytest.approx(peaks[1], rel=0.2)


def test_the_coordinator_exports_the_result_of_a_chain_once_it_has_the_base(tmp_path: Path, monkeypatch):
    checkpoint(tmp_path / "vit", "vit")
    write_photos(tmp_path / "photos")
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    job = {
        "name": "tuned",
        "method": {"name": "fcddt", "cut": [1, 2], "round_steps": 3},
        "model": {"name": "pretrained", "source": str(tmp_path / "vit"), "train": "lora"},
        "data": {"name": "photos"},
        "train": {"rounds": 1, "batch_size": 6, "lr": 0.1},
    }
    result = foglearn.simulate(job, nodes=1).result().save(tmp_path)
    card, inputs = read_card("the result", result.read_bytes())
    (tmp_path / "card").write_bytes(msgspec.json.encode(card))
    store = FolderFileStore(tmp_path / "files")
    assert run(*CHECK, result, store.folder).returncode == 4  # a push does not wait for the export
    command = (*CHECK, result, store.folder, f"--card={tmp_path / 'card'}")
    end = run(*command)
    assert end.returncode == 3 and end.stdout.startswith("the registry lacks the pretrained base")
    store.put(find_base(pretrained_of(card.model), {}).read_bytes())
    export = msgspec.json.decode(run(*command).stdout, type=Export)
    photos = np.random.default_rng(0).integers(0, 256, (3, *inputs.shape)).astype(np.float32)
    scores = ProbeSession(store.path(export.whole.digest).read_bytes()).run({INPUT: photos})[0]
    assert np.allclose(scores, foglearn.load(result)(torch.from_numpy(photos)).detach(), atol=1e-4)


@pytest.mark.parametrize(("stored_as", "held_share"), [("float32", 1), ("float16", 1), ("int8", 0.25)])
def test_the_estimate_counts_each_weight_once_in_the_form_that_the_runtime_keeps(stored_as: str, held_share: float):
    model = layers(8, 512)
    weight_bytes = model.ByteSize()
    graph = model.graph
    for weight in list(graph.initializer) if stored_as != "float32" else ():
        name, values = weight.name, numpy_helper.to_array(weight) * 512
        weight.CopyFrom(numpy_helper.from_array(values.astype(stored_as), f"{name}.stored"))
        cast = helper.make_node("Cast", [weight.name], [name], to=1)
        scaled = helper.make_node("DequantizeLinear", [weight.name, "step"], [name])
        graph.node.insert(0, cast if stored_as == "float16" else scaled)
    graph.initializer.append(numpy_helper.from_array(np.array(0.01, np.float32), "step"))
    memory = export_source(model.SerializeToString()).export.memory
    assert memory.held_bytes == pytest.approx(held_share * weight_bytes, rel=0.1)
    assert memory.load_bytes < 1.3 * memory.held_bytes


def test_a_file_that_spells_out_that_its_weights_are_inside_is_checked_and_cut(tmp_path: Path):
    """The package `onnx` writes this into every model that it has loaded with external data."""
    model = layers(4, 200)
    for weight in model.graph.initializer:
        weight.data_location = weight.DEFAULT
    (file := tmp_path / "m.onnx").write_bytes(model.SerializeToString())
    assert len(msgspec.json.decode(run(*CHECK, file, tmp_path / "files").stdout, type=Export).blocks) > 1
