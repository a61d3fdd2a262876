"""Measures a job's module on this machine, so that `plan` knows the memory and the cost of each role.

Otherwise the node of the job's root measures it, before the job starts.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib.util import find_spec
from typing import Any

from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.control.preflight_findings import BlockReport
from fog_learning.core.registry import method_of
from fog_learning.job.pretrained import is_pretrained
from fog_learning.models import Shape, is_custom_model, is_factory_allowed
from fog_learning.validation.job_reader import job_from, missing_shape_keys


def measure_cut_module(
    spec: dict[str, Any], allow_models: Sequence[str], count_fronts: Callable[[], int] = lambda: 1
) -> tuple[BlockReport, ...]:
    """Return the blocks of the job's module, or () if it has none or that cannot run here.

    Raises:
        ConfigError: The module cannot be built, or not be cut where the job says.
    """
    job = job_from(spec)
    may_run = is_pretrained(job.model) or is_factory_allowed(job.model.get("import", ""), allow_models)
    if not (is_custom_model(job.model) and may_run and find_spec("torch")) or missing_shape_keys(job):
        return ()
    from fog_learning.models.module_costs import measure_as_one_block
    from fog_learning.models.module_cuts import CutTrial
    from fog_learning.training.backends.cut_checks import check_job_cuts, describe_cut_blocks
    from fog_learning.training.backends.device import Device
    from fog_learning.training.backends.models import Models

    def unknown_shape(slot: int) -> tuple[Shape, int]:
        raise ConfigError("the shape of the data is not known here; set model.input_shape and model.classes")

    # A model that is not cut is measured by blocks too, for the cut that is proposed if it fits no node.
    is_cut = method_of(job).segments is not None
    cut_job = job if is_cut else replace(job, method={"name": "fcddt", "cut": "auto"})
    models = Models(cut_job, Device(job, "cpu"), unknown_shape, allow_models)
    try:
        outline, module = models.cut_module.outline, models.build_stand_in()
        blocks = describe_cut_blocks(module, outline)
    except Exception:  # whatever keeps a module from being cut does not concern the other methods
        if is_cut:
            raise
        module = models.build_module()
        frozen = sum(weight.numel() for weight in module.parameters() if not weight.requires_grad)
        with suppress(Exception):  # nor does what torch raises when it counts
            whole = measure_as_one_block(module, models.spec.input_shape)
            return (BlockReport("all", whole.input_shape, whole.output_shape, whole.parameters, whole.flops, frozen),)
        return ()
    if not is_cut:  # layers that `forward` does not use are in no block, but the whole model holds them
        unused = sum(weight.numel() for weight in module.parameters()) - sum(block.parameters for block in blocks)
        return (*blocks[:-1], replace(blocks[-1], parameters=blocks[-1].parameters + max(0, unused)))
    check_job_cuts(job, outline, CutTrial(module, outline), count_fronts() if any(outline.mixing) else 1)
    return blocks


def missing_measurement_note(spec: dict[str, Any]) -> str:
    """Say how to get the memory of each role, if the job has a module that nobody has measured."""
    job = job_from(spec)
    if not is_custom_model(job.model):
        return ""
    note = "the memory of each role is checked when the job starts, after a node has measured the model"
    if keys := missing_shape_keys(job):
        return f"{note}; to see it now, set {' and '.join(keys)}"
    if "import" not in job.model:
        return note
    module = job.model["import"].partition(":")[0]
    return f"{note}; to see it now, let the code run here with torch: --allow-model {module}"
