"""The section `policy.training`, and the decision whether training yields now. Pure."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Annotated, Final

from msgspec import Meta, Struct

from fog_agent.shared.pipe_frames import Throttle
from fog_common.telemetry.inference_counters import BUCKETS, SECONDS
from fog_common.wire.control.messages import WorkerState

COOLER_CELSIUS: Final = 5.0
FULLER: Final = 0.05
CALM_S: Final = 30.0
"""Margins by which a limit must be met again, so that training does not begin and end with every sample."""
LEAST_REQUESTS: Final = 5
"""Of which a mean latency is taken."""
_TIME: Final = r"(([01]?[0-9]|2[0-3]):[0-5][0-9]|24:00)"
Hours = Annotated[str, Meta(pattern=rf"^({_TIME} ?- ?{_TIME}(, ?{_TIME} ?- ?{_TIME})*)?\Z", description="times of the day, such as 22:00-06:00")]


class TrainingPolicy(Struct, frozen=True, forbid_unknown_fields=True):
    max_celsius: Annotated[float, Meta(ge=0, le=150)] = 0.0
    """Training yields above this temperature, until the node is 5 °C cooler. `0` sets no limit."""
    min_battery: Annotated[float, Meta(ge=0, le=0.9)] = 0.0
    """Training yields below this charge, such as `0.3`, until it is 0.05 higher."""
    hours: Hours = ""
    """Training yields outside these hours of the node's local time, such as `22:00-06:00` or `12:00-13:00, 18:00-24:00`."""
    max_serving_ms: Annotated[float, Meta(ge=0, le=3_600_000)] = 0.0
    """Training yields for 30 seconds whenever a model on this node takes longer than this for a request, on average. `0` sets no limit."""
    duty: Annotated[float, Meta(ge=0, lt=1)] = 0.0
    """The fraction of the time in which training still computes while it yields. `0` pauses it."""

    @property
    def measures(self) -> bool:
        return bool(self.max_celsius or self.min_battery or self.max_serving_ms)

    def allows(self, minute: int) -> bool:
        """minute: of the day."""
        marks = [60 * int(hour) + int(rest) for hour, rest in re.findall(r"(\d+):(\d+)", self.hours)]
        return not marks or any(
            (minute - first) % 1440 < ((last - first) % 1440 or 1440) for first, last in zip(marks[::2], marks[1::2], strict=True)
        )


class Governor:
    def __init__(self, policy: TrainingPolicy) -> None:
        self._policy = policy
        self._hot = self._low = False
        self._slow_until = -math.inf
        self._served: dict[str, tuple[float, float]] = {}
        """Job -> (answers, their seconds) at the last mean."""

    def on_worker(self, now: float, state: WorkerState) -> None:
        if not self._policy.max_serving_ms or SECONDS["compute"] not in state.counters:
            return
        answers, seconds = (sum(state.counters.get(name, 0.0) for name in names) for names in (BUCKETS["compute"], SECONDS.values()))
        before, before_s = last if (last := self._served.get(state.job, (0.0, 0.0)))[0] <= answers else (0.0, 0.0)
        if answers - before >= LEAST_REQUESTS:
            self._served[state.job] = answers, seconds
            if 1000 * (seconds - before_s) / (answers - before) > self._policy.max_serving_ms:
                self._slow_until = now + CALM_S

    def throttle(self, now: float, minute: int, gauges: Mapping[str, float]) -> Throttle:
        """Its reason has no measured figure, so that it changes only with the decision."""
        policy = self._policy
        self._hot = bool(policy.max_celsius) and gauges.get("temperature_celsius", -math.inf) > policy.max_celsius - COOLER_CELSIUS * self._hot
        self._low = gauges.get("battery_ratio", math.inf) < policy.min_battery + FULLER * self._low
        reasons = {
            f"the node got hotter than {policy.max_celsius:g} °C": self._hot,
            f"its battery fell below {policy.min_battery:.0%}": self._low,
            f"its hours are {policy.hours}": not policy.allows(minute),
            f"requests took longer than {policy.max_serving_ms:g} ms": now < self._slow_until,
        }
        if not (why := " and ".join(text for text, holds in reasons.items() if holds)):
            return Throttle()
        what = f"slowed to {policy.duty:.0%}" if policy.duty else "paused"
        return Throttle(policy.duty, f"training is {what}, because {why} (policy.training in its agent's configuration)")

    def warning(self, gauges: Mapping[str, float]) -> str | None:
        sensors = {"max_celsius": "temperature_celsius", "min_battery": "battery_ratio"}
        blind = [key for key, gauge in sensors.items() if getattr(self._policy, key) and gauge not in gauges]
        return f"policy.training cannot apply {' and '.join(blind)}, because the node has no such sensor" if blind else None
