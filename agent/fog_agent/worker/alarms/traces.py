"""Curves of a machine's score and readings, thinned so that no spike is lost.

A *point* has the score, the threshold, the highest reading of each quantity, and then the lowest ones negated. So the
maximum of two points sums them up.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import isfinite

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from fog_common.wire.data.evidence import MAX_POINTS, MAX_QUANTITIES, Evidence, QuantityCurve

Point = NDArray[np.float32]


class Trace(Struct, array_like=True):
    names: tuple[str, ...] = ()
    step_s: float = 0.1
    times: list[float] = []
    points: list[bytes] = []

    def __post_init__(self) -> None:
        if len(self.times) != len(self.points) or any(len(each) != 8 + 8 * len(self.names) for each in self.points):
            raise ValueError("the points do not fit the quantities")

    def add(self, at: float, point: Point) -> None:
        if self.times and at < self.times[-1] + self.step_s:
            self.points[-1] = np.fmax(np.frombuffer(self.points[-1], np.float32), point).tobytes()
        else:
            self.times.append(at)
            self.points.append(point.tobytes())

    def thin(self) -> None:
        """Lengthen the step until the whole trace fits its bound."""
        while len(self.times) > MAX_POINTS:
            times, points = self.times, self.points
            self.step_s, self.times, self.points = 2 * self.step_s, [], []
            for at, point in zip(times, points, strict=True):
                self.add(at, np.frombuffer(point, np.float32))

    def between(self, since: float, until: float) -> Trace:
        kept = [index for index, at in enumerate(self.times) if since <= at < until]
        return Trace(self.names, self.step_s, [self.times[i] for i in kept], [self.points[i] for i in kept])


def curves(traces: Sequence[Trace], first_names: Sequence[str], fleet_time: Callable[[float], float]) -> Evidence:
    """Join traces into at most MAX_POINTS points, with a null in each gap."""
    traces = [trace for trace in traces if trace.times]
    if not traces:
        return Evidence()
    known = traces[-1].names
    names = list(dict.fromkeys([*(name for name in first_names if name in known), *known]))[:MAX_QUANTITIES]
    times = np.array([fleet_time(at) for trace in traces for at in trace.times])
    order = np.argsort(times, kind="stable")
    times, points = times[order], np.concatenate([_columns(trace, names) for trace in traces])[order]
    step_s = max((times[-1] - times[0]) / (MAX_POINTS - 1), 1e-3)
    _, starts = np.unique((times - times[0]) // step_s, return_index=True)
    times, points = times[starts], np.fmax.reduceat(points, starts)
    if len(times) > 1:
        usual_s = max(step_s, float(np.median(np.diff(times))), *(trace.step_s for trace in traces))
        gaps = np.flatnonzero(np.diff(times) > 3 * usual_s)
        times, points = np.insert(times, gaps + 1, times[gaps] + usual_s), np.insert(points, gaps + 1, np.nan, axis=0)

    def values(column: Point) -> tuple[float | None, ...]:
        return tuple(float(f"{value:.7g}") if isfinite(value) else None for value in column.tolist())

    highs, lows = np.split(points[:, 2:].T, 2)
    return Evidence(
        times=tuple(times.round(3).tolist()),
        scores=values(points[:, 0]),
        thresholds=values(points[:, 1]),
        quantities=tuple(map(QuantityCurve, names, map(values, -lows), map(values, highs))),
    )


def _columns(trace: Trace, names: Sequence[str]) -> Point:
    """Return the trace's points with these quantities, which another version of the model may lack."""
    points = np.frombuffer(b"".join(trace.points), np.float32).reshape(len(trace.times), -1)
    starts = (2, 2 + len(trace.names))
    columns = [start + trace.names.index(name) if name in trace.names else -1 for start in starts for name in names]
    return np.pad(points, ((0, 0), (0, 1)), constant_values=np.nan)[:, [0, 1, *columns]]
