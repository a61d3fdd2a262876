"""The `method` section of a job that exports a model. Pure."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from fog_common.ids import Id
from fog_learning.job.views import Transform, View
from fog_learning.serving.exits.choice import LEAST_ROWS
from fog_learning.serving.export.limits import LEAST_CALIBRATION_ROWS


class ExportPlan(Struct, frozen=True, forbid_unknown_fields=True):
    calibration_rows: Annotated[int, Meta(ge=LEAST_CALIBRATION_ROWS, le=1 << 31)] = 512
    """The number of training examples, drawn with the job's seed, that calibrate the ranges of the activations for `int8`."""
    exit_rows: Annotated[int, Meta(ge=LEAST_ROWS, le=1 << 31)] = 20_000
    """For a model with side heads, the largest number of held-out training examples on which the exits' thresholds are measured."""
    views: dict[Id, Transform | View] = {}
    """For a model with several sources, the `data.views` of the job that trained it."""
