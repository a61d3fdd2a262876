"""Curves of a machine's score and readings, thinned so that no spike is lost.

A *point* has the score, the threshold, the highest reading of each quantity, and then the lowest ones negated. So the
maximum of two points sums them up.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import isfinite
from typing import Final, TypeAlias

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from fog_common.wire.data.evidence import MAX_POINTS, MAX_QUANTITIES, Evidence, QuantityCurve

Point: TypeAlias = NDArray[np.float32]
MAX_POINTS_PER_STEP: Final = 3
JUMP_SHARE: Final = 0.25
"""A reading jumps if it leaves the range of the last two points by more than this share of that range."""


class Trace(Struct, array_like=True):
    names: tuple[str, ...] = ()
    step_s: float = 0.1
    times: list[float] = []
    points: list[bytes] = []

    def __post_init__(self) -> None:
        if len(self.times) != len(self.points) or any(len(each) != 8 + 8 * len(self.names) for each in self.points):
            raise ValueError("the points do not fit the quantities")

    def add(self, at: float, point: Point, *, keeps_jumps: bool = False) -> None:
        """With `keeps_jumps`, a sudden change begins a point of its own, so that it is not drawn up to a step early."""
        if self.times and at < self.times[-1] + self.step_s and not (keeps_jumps and self._is_jump(at, point)):
            self.points[-1] = np.fmax(np.frombuffer(self.points[-1], np.float32), point).tobytes()
        else:
            self.times.append(at)
            self.points.append(point.tobytes())

    def _is_jump(self, at: float, point: Point) -> bool:
        """Whether the score crosses the threshold or a reading jumps, and this step has room for another point."""
        if len(self.times) >= MAX_POINTS_PER_STEP and at < self.times[-MAX_POINTS_PER_STEP] + self.step_s:
            return False
        latest = np.frombuffer(b"".join(self.points[-2:]), np.float32).reshape(-1, len(point))
        if (latest[-1, 0] > latest[-1, 1]) != (point[0] > point[1]):
            return True
        if len(latest) < 2:  # the usual range is not known yet
            return False
        edges = np.fmax(*latest)[2:].reshape(2, -1)
        with np.errstate(all="ignore"):
            return bool((point[2:].reshape(2, -1) > edges + JUMP_SHARE * (edges[0] + edges[1])).any())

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
    steps_s = np.array([trace.step_s for trace in traces for _ in trace.times])[order]
    step_s = max((times[-1] - times[0]) / (MAX_POINTS - 1), 1e-3)
    _, starts = np.unique((times - times[0]) // step_s, return_index=True)
    times, points = times[starts], np.fmax.reduceat(points, starts)
    if len(times) > 1:
        usual_s = np.maximum.reduceat(steps_s, starts)[:-1].clip(min=max(step_s, np.median(np.diff(times))))
        gaps = np.flatnonzero(np.diff(times) > 3 * usual_s)
        times = np.insert(times, gaps + 1, times[gaps] + usual_s[gaps])
        points = np.insert(points, gaps + 1, np.nan, axis=0)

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
