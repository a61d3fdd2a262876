"""The picture of a job: its axes."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from fogctl.show.plot import build_figure
from support.statuses import PRIMARY_METRICS, status_of


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("maximum", "values", "limits"),
    [
        (1.0, (0.9, 0.95), (0.0, 1.0)),
        (1.0, (-2.0, 0.5), (-2.0, 1.0)),
        (100.0, (0.5, 0.9), (0.0, 100.0)),
        (None, (0.0, 1.0), (-0.05, 1.05)),
    ],
)
def test_the_axis_of_a_metric_ends_at_its_declared_maximum(
    maximum: float | None, values: tuple[float, ...], limits: tuple[float, float]
) -> None:
    pytest.importorskip("matplotlib")
    status = status_of("running", len(values), headline=(replace(PRIMARY_METRICS[0], most=maximum),))
    history = tuple(
        replace(entry, numbers={"accuracy": value}) for entry, value in zip(status.history, values, strict=True)
    )
    drawn = build_figure(replace(status, history=history)).axes[0].get_ylim()
    assert drawn == pytest.approx(limits)
