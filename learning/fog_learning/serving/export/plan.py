"""The settings of a job that exports a trained model to ONNX, and the quality limits for the export. Does no I/O.

An export in float16 or int8 is evaluated on a node's held-out rows. Its degradation is how much worse each metric is
than in float32.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final

from msgspec import Meta

from fog_common.ids import Id
from fog_common.wire.serving.deployment import Precision
from fog_common.wire.types import StrictStruct
from fog_learning.job.views import Transform, View
from fog_learning.serving.exits.choice import MIN_TABLE_ROWS

MAX_METRIC_LOSS: Final = 0.01
"""An export may lose one percentage point of accuracy, or of r2 for a regression."""
MIN_HELD_OUT_ROWS: Final = 100
"""The fewest rows on which int8 is evaluated. With fewer, a single row counts for more than MAX_METRIC_LOSS."""
MIN_CALIBRATION_ROWS: Final = 100
"""With fewer calibration rows, the activations' ranges in an int8 file would reveal too much about each row."""
EXIT_ROWS: Final = "exit_rows"
"""The name of the metric that counts the rows on which an exit table was measured.

It is 0 if the model has side heads, but the node has too few rows.
"""
NO_INT8_MESSAGE: Final = "int8 needs rows to calibrate and evaluate it, which only the Learner can read; use float16"
"""The error for a model from a Learner, the user's own training code, which loads its data by itself."""


def limited_metric(degradation: Mapping[str, float]) -> str:
    """Return the metric to which MAX_METRIC_LOSS applies, or an empty string if there is none."""
    return next((name for name in ("accuracy", "r2") if name in degradation), "")


def degradation_problem(precision: Precision, degradation: Mapping[str, float], rows: int, node: str) -> str | None:
    """Return why an export with this degradation on `rows` held-out rows is rejected, or None if it is accepted."""
    metric = limited_metric(degradation)
    evaluated_rows = rows if metric else 0
    if precision == "int8" and evaluated_rows < MIN_HELD_OUT_ROWS:
        return (
            f"int8 must be evaluated on at least {MIN_HELD_OUT_ROWS} held-out examples, "
            f"but {node} has used {evaluated_rows}; give it more, or use float16"
        )
    if metric and not degradation[metric] <= MAX_METRIC_LOSS:  # also true for NaN
        return (
            f"{precision} loses {100 * degradation[metric]:.2f} points of {metric} on {rows} held-out examples of "
            f"{node}, more than {100 * MAX_METRIC_LOSS:g}; use a higher precision"
        )
    return None


# The `method` section of an export job's file.
# A source is a node, such as a camera, that supplies part of each example's input.
class ExportPlan(StrictStruct):
    calibration_rows: Annotated[int, Meta(ge=MIN_CALIBRATION_ROWS, le=1 << 31)] = 512
    """The number of training examples, drawn with the job's seed, that calibrate the ranges of the activations for
    `int8`.
    """
    exit_rows: Annotated[int, Meta(ge=MIN_TABLE_ROWS, le=1 << 31)] = 20_000
    """For a model with side heads, the largest number of held-out training examples on which the exits' thresholds are
    measured.
    """
    views: dict[Id, Transform | View] = {}
    """For a model with several sources, the `data.views` of the job that trained it, which say what each source sees of
    an example.
    """
