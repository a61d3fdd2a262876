"""The `method` section of a job that exports a model, and the limits that every export must meet. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final

from msgspec import Meta, Struct

from fog_common.ids import Id
from fog_common.wire.serving.deployment import Precision
from fog_learning.job.views import Transform, View
from fog_learning.serving.exits.choice import MIN_TABLE_ROWS

MAX_METRIC_LOSS: Final = 0.01
"""Of accuracy, or of r2 for a regression: one point."""
MIN_HELD_OUT_ROWS: Final = 100
"""For int8. With fewer, a single row is more than a point."""
MIN_CALIBRATION_ROWS: Final = 100
"""The ranges in an int8 file would tell too much about each of fewer rows."""
EXIT_ROWS: Final = "exit_rows"
"""Among the numbers of a conversion: the rows of its table of side heads; 0: the model has such heads, and the node too few rows."""
NO_INT8_MESSAGE: Final = "int8 needs rows to calibrate and evaluate it, which only the Learner can read; use float16"


def limited_metric(degradation: Mapping[str, float]) -> str:
    """The metric to which MAX_METRIC_LOSS applies; '' without one."""
    return next((name for name in ("accuracy", "r2") if name in degradation), "")


def degradation_problem(precision: Precision, degradation: Mapping[str, float], rows: int, node: str) -> str | None:
    """Why an export that loses so much on so many held-out rows does not count; None if it does."""
    metric = limited_metric(degradation)
    if precision == "int8" and (evaluated_rows := rows if metric else 0) < MIN_HELD_OUT_ROWS:
        return f"int8 must be evaluated on at least {MIN_HELD_OUT_ROWS} held-out examples, but {node} has used {evaluated_rows}; give it more, or use float16"
    if metric and not degradation[metric] <= MAX_METRIC_LOSS:
        return (
            f"{precision} loses {100 * degradation[metric]:.2f} points of {metric} on {rows} held-out examples of {node}, more than {100 * MAX_METRIC_LOSS:g}; "
            "use a higher precision"
        )
    return None


class ExportPlan(Struct, frozen=True, forbid_unknown_fields=True):
    calibration_rows: Annotated[int, Meta(ge=MIN_CALIBRATION_ROWS, le=1 << 31)] = 512
    """The number of training examples, drawn with the job's seed, that calibrate the ranges of the activations for `int8`."""
    exit_rows: Annotated[int, Meta(ge=MIN_TABLE_ROWS, le=1 << 31)] = 20_000
    """For a model with side heads, the largest number of held-out training examples on which the exits' thresholds are measured."""
    views: dict[Id, Transform | View] = {}
    """For a model with several sources, the `data.views` of the job that trained it."""
