"""The `method` section of a job that exports a model. Pure."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from fog_common.ids import Id
from fog_learning.exits.choice import LEAST_ROWS
from fog_learning.export.limits import LEAST_CALIBRATION_ROWS
from fog_learning.job.views import Transform, View


class ExportPlan(Struct, frozen=True, forbid_unknown_fields=True):
    calibration_rows: Annotated[int, Meta(ge=LEAST_CALIBRATION_ROWS, le=1 << 31)] = 512
    """int8: training rows, drawn by the job's seed, from which the ranges of the activations are taken."""
    exit_rows: Annotated[int, Meta(ge=LEAST_ROWS, le=1 << 31)] = 20_000
    """A model with side heads: most held-out training rows on which their thresholds are measured."""
    views: dict[Id, Transform | View] = {}
    """`data.views` of the job that has trained the model."""
