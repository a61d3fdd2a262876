"""`plan` measures the module of a job that does not cut it, even one that could not be cut."""

import pytest

from foglearn.cut_measurement import measure_cut_module, missing_measurement_note
from support import modules


def spec_of(name, data="digits"):
    return {
        "name": "a",
        "method": {"name": "fedavg"},
        "model": {"import": f"support.modules:{name}"},
        "data": {"name": data},
    }


@pytest.mark.parametrize("name", ["Skipping", "Branching", "Tied", "Unused"])
def test_the_blocks_have_the_modules_parameters(name):
    blocks = measure_cut_module(spec_of(name), ["support.modules"])
    module = getattr(modules, name)(input_shape=(1, 8, 8), classes=10)
    assert sum(block.parameters for block in blocks) == sum(weight.numel() for weight in module.parameters())


def test_without_the_shape_the_note_names_the_keys():
    spec = spec_of("Skipping", data="parts")
    assert measure_cut_module(spec, ["support.modules"]) == ()
    assert missing_measurement_note(spec).endswith("set model.input_shape and model.classes")
