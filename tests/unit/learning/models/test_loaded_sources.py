"""`fog_learning.load` of a multi-source model, which takes one shared input or an input per source. The features of an
omitted source are zero.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from msgspec.structs import replace

import fog_learning
from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import SourceInputs
from fog_common.wire.data.inputs import Inputs, Scale
from support.source_results import write_result

INPUTS = Inputs((3,), (1.0, 2.0, 3.0), (4.0, 5.0, 6.0), features=("a", "b", "c"))
SOURCES = {"front": SourceInputs(channels=(2, 0)), "type": SourceInputs(), "back": SourceInputs(channels=(1,))}
SHIFT, DIVIDE = torch.tensor(INPUTS.shift), torch.tensor(INPUTS.divide)


@pytest.mark.parametrize("junction", [True, False])
def test_every_source_sees_its_channels_of_the_rows(tmp_path: Path, junction: bool):
    file, module = write_result(tmp_path, INPUTS, SOURCES, junction)
    model, rows = fog_learning.load(file), torch.rand(5, 3)
    scaled = (rows - SHIFT) / DIVIDE
    seen = {0: scaled[:, [2, 0]], 1: scaled, 2: scaled[:, [1]]}
    assert torch.allclose(model(rows), module(seen), atol=1e-6)
    assert torch.equal(model(rows), model({"front": rows[:, [2, 0]], "back": rows[:, [1]], "type": rows}))
    assert {name: each.features for name, each in model.sources.items()} == {
        "front": ("c", "a"),
        "type": ("a", "b", "c"),
        "back": ("b",),
    }


@pytest.mark.parametrize("junction", [True, False])
def test_a_source_that_is_left_out_has_features_of_0(tmp_path: Path, junction: bool):
    file, module = write_result(tmp_path, INPUTS, SOURCES, junction)
    model, rows = fog_learning.load(file), torch.rand(5, 3)
    scaled = (rows - SHIFT) / DIVIDE
    features = module.get_submodule("branches")({0: scaled[:, [2, 0]], 1: scaled, 2: scaled[:, [1]]})
    masked = {**features, 1: torch.zeros_like(features[1])}
    expected = module.get_submodule("head")(module.get_submodule("fc2")(module.get_submodule("junction")(masked)))
    assert torch.allclose(model({"front": rows[:, [2, 0]], "back": rows[:, [1]]}), expected, atol=1e-6)
    assert not torch.allclose(model(rows), expected, atol=1e-3)


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ({}, "give the input of at least one source: front, type, back"),
        ({"left": torch.ones(2, 3)}, "no source 'left'; it has front, type, back"),
        ({"type": torch.ones(2, 3), "back": torch.ones(3, 1)}, r"the same number of rows \(type: 2, back: 3\)"),
        ({"front": torch.ones(2, 3)}, r"takes rows of shape \(2,\), these have \(3,\)"),
        (torch.ones(2, 2), r"takes rows of shape \(3,\), these have \(2,\)"),
    ],
)
def test_input_that_does_not_fit_the_sources_raises_value_error(tmp_path: Path, rows: Any, message: str):
    model = fog_learning.load(write_result(tmp_path, INPUTS, SOURCES)[0])
    with pytest.raises(ValueError, match=message):
        model(rows)


def test_each_source_has_the_scale_of_its_node(tmp_path: Path):
    scales = {"pi-1": Scale((5.0,), (2.0,)), "pi-2": Scale((7.0,), (1.0,))}
    sources = {"source-0": SourceInputs(node="pi-2"), "source-1": SourceInputs(node="pi-1")}
    file, module = write_result(tmp_path, Inputs((2,)), sources, scale="per_node", scales=scales)
    rows = torch.rand(5, 2)
    assert torch.allclose(fog_learning.load(file)(rows), module({0: rows - 7, 1: (rows - 5) / 2}), atol=1e-5)
    assert torch.allclose(
        fog_learning.load(file, node="pi-1")(rows), module({0: (rows - 5) / 2, 1: (rows - 5) / 2}), atol=1e-5
    )


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        (
            {"model": {"name": "mlp", "hidden": [10**12, 3]}},
            r"do not fit model mlp here: branches\.0\.fc1\.linear\.bias is \(4,\), the model has",
        ),
        ({"without": "branches.1"}, "lacks blocks of model mlp: branches"),
        ({"without": "junction"}, "do not fit model mlp here"),
        ({"without": "head"}, "lacks blocks of model mlp: head"),
        ({"without": ("fc2", "head")}, "lacks blocks of model mlp: fc2, head"),
        (
            {"inputs": Inputs((3,), (1.0, 2.0), (1.0,))},
            r"its scale or its columns are not those of examples of shape \(3,\)",
        ),
    ],
)
def test_a_file_that_does_not_hold_its_model_is_refused_before_memory_is_taken(
    tmp_path: Path, changes: dict[str, Any], message: str
):
    file, _ = write_result(tmp_path, **{"inputs": INPUTS, "sources": SOURCES, **changes})
    with pytest.raises(ConfigError, match=message):
        fog_learning.load(file)


def test_a_source_of_another_kind_has_inputs_and_blocks_of_its_own(tmp_path: Path):
    steps = Inputs((2,), (5.0,), (2.0,), features=("x", "y"))
    sources = {"floor": SourceInputs(data="steps", model={"name": "mlp", "hidden": [6]}), "type": SourceInputs()}
    file, module = write_result(tmp_path, replace(INPUTS, others={"steps": steps}), sources)
    model, floor, rows = fog_learning.load(file), torch.rand(5, 2), torch.rand(5, 3)
    assert torch.allclose(
        model({"floor": floor, "type": rows}), module({0: (floor - 5) / 2, 1: (rows - SHIFT) / DIVIDE}), atol=1e-6
    )
    assert [each.features for each in model.sources.values()] == [("x", "y"), ("a", "b", "c")]
    with pytest.raises(ValueError, match="different kinds of data, so give each its own input: floor, type"):
        model(rows)
    file, _ = write_result(tmp_path, INPUTS, {"floor": SourceInputs(data="steps"), "type": SourceInputs()})
    with pytest.raises(ConfigError, match="its source floor sees steps, which the file does not describe"):
        fog_learning.load(file)


def test_a_result_whose_sources_all_have_a_model_of_their_own_is_refused(tmp_path: Path):
    file, _ = write_result(
        tmp_path,
        INPUTS,
        {"type": SourceInputs()},
        sources_told={"type": SourceInputs(model={"name": "mlp", "hidden": [6]})},
    )
    with pytest.raises(ConfigError, match="each of its sources has a separate model"):
        fog_learning.load(file)


def test_a_source_with_channels_that_the_examples_lack_is_refused(tmp_path: Path):
    file, _ = write_result(tmp_path, INPUTS, {"a": SourceInputs(channels=(3,))})
    with pytest.raises(ConfigError, match="its source a sees channel 3, but its examples have shape"):
        fog_learning.load(file)
