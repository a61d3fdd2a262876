"""Measures a module that a job cuts, on this machine, so that `plan` knows the memory and the cost of each role.

A job that is submitted needs none of this, because the node of its root measures the module.
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib.util import find_spec
from typing import Any

from fog_common.errors import ConfigError
from fog_common.wire.control.preflight_findings import BlockReport
from fog_learning.core.registry import method_of
from fog_learning.job.pretrained import is_pretrained
from fog_learning.job.sections import JobFile
from fog_learning.models import Shape, is_custom_model, is_factory_allowed
from fog_learning.validation.job_reader import job_from


def measure_cut_module(spec: dict[str, Any], allow_models: Sequence[str]) -> tuple[BlockReport, ...]:
    """Return the blocks of the job's module, or () if it cuts none or the module cannot run here.

    Raises:
        ConfigError: The module cannot be built, or not be cut where the job says.
    """
    job = job_from(spec)
    may_run = is_pretrained(job.model) or is_factory_allowed(job.model.get("import", ""), allow_models)
    if not (_cuts_module(job) and may_run and find_spec("torch")):
        return ()
    from fog_learning.models.module_cuts import CutTrial
    from fog_learning.training.backends.cut_checks import check_job_cuts, describe_cut_blocks
    from fog_learning.training.backends.device import Device
    from fog_learning.training.backends.models import Models

    def unknown_shape(slot: int) -> tuple[Shape, int]:
        raise ConfigError("the shape of the data is not known here; set model.input_shape and model.classes")

    models = Models(job, Device(job, "cpu"), unknown_shape, allow_models)
    outline, module = models.cut_module.outline, models.build_stand_in()
    blocks = describe_cut_blocks(module, outline)
    check_job_cuts(job, outline, CutTrial(module, outline))
    return blocks


def missing_measurement_note(spec: dict[str, Any]) -> str:
    """Say how to get the memory of each role, if the job cuts a module that nobody has measured."""
    job = job_from(spec)
    if not _cuts_module(job):
        return ""
    note = "the memory of each role is checked when the job starts, after a node has measured the model"
    if "import" not in job.model:
        return note
    module = job.model["import"].partition(":")[0]
    return f"{note}; to see it now, let the code run here with torch: --allow-model {module}"


def _cuts_module(job: JobFile) -> bool:
    return method_of(job).segments is not None and is_custom_model(job.model)
