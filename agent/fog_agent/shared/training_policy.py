"""Decides when training on a node *yields*, that is, slows down or pauses.

The node's owner sets the conditions in the section `policy.training` of the agent's configuration. The decision is a
Throttle, which tells the workers in what fraction of the time they may train, and why.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Annotated, Final

from msgspec import Meta

from fog_agent.shared.pipe_frames import Throttle
from fog_common.telemetry.inference_counters import BUCKET_COUNTERS, SECONDS_COUNTERS
from fog_common.wire.control.messages import WorkerState
from fog_common.wire.types import RatioBelowOne, StrictStruct

TEMPERATURE_HYSTERESIS_C: Final = 5.0
BATTERY_HYSTERESIS: Final = 0.05
LATENCY_COOLDOWN_S: Final = 30.0
"""How long training yields after slow requests. Like the two margins above, it keeps training from stopping and
starting with every sample.
"""
MIN_LATENCY_SAMPLES: Final = 5
"""The smallest number of requests over which a mean latency is taken."""
_MINUTES_PER_DAY: Final = 1440
_TIME_PATTERN: Final = r"(([01]?[0-9]|2[0-3]):[0-5][0-9]|24:00)"
Hours = Annotated[
    str,
    Meta(
        pattern=rf"^({_TIME_PATTERN} ?- ?{_TIME_PATTERN}(, ?{_TIME_PATTERN} ?- ?{_TIME_PATTERN})*)?\Z",
        description="times of the day, such as 22:00-06:00",
    ),
]


class TrainingPolicy(StrictStruct):
    max_celsius: Annotated[float, Meta(ge=0, le=150)] = 0.0
    """Training yields above this temperature, until the node is 5 °C cooler. `0` sets no limit."""
    min_battery: Annotated[float, Meta(ge=0, le=0.9)] = 0.0
    """Training yields below this charge, such as `0.3`, until it is 0.05 higher."""
    hours: Hours = ""
    """Training yields outside these hours of the node's local time, such as `22:00-06:00` or `12:00-13:00,
    18:00-24:00`.
    """
    max_serving_ms: Annotated[float, Meta(ge=0, le=3_600_000)] = 0.0
    """Training yields for 30 seconds whenever a model on this node takes longer than this for a request, on average.
    `0` sets no limit.
    """
    duty: RatioBelowOne = 0.0
    """The fraction of the time in which training still computes while it yields. `0` pauses it."""

    @property
    def needs_metrics(self) -> bool:
        return bool(self.max_celsius or self.min_battery or self.max_serving_ms)

    def is_within_hours(self, minute_of_day: int) -> bool:
        """Return whether training is allowed at this minute after midnight. A range may span midnight."""
        boundaries = [60 * int(hour) + int(minutes) for hour, minutes in re.findall(r"(\d+):(\d+)", self.hours)]
        for start, end in zip(boundaries[::2], boundaries[1::2], strict=True):
            duration = (end - start) % _MINUTES_PER_DAY or _MINUTES_PER_DAY  # equal times mean the whole day
            if (minute_of_day - start) % _MINUTES_PER_DAY < duration:
                return True
        return not boundaries


class TrainingThrottler:
    """Throttles training according to the temperature, the battery, the time of day and the serving latency."""

    def __init__(self, policy: TrainingPolicy) -> None:
        self._policy = policy
        self._too_hot = False
        self._battery_low = False
        self._high_latency_until = -math.inf
        self._last_request_totals: dict[str, tuple[float, float]] = {}
        """For each job, the number of requests and their total seconds when the last mean was taken."""

    def on_worker_state(self, now: float, state: WorkerState) -> None:
        """Compare a serving worker's recent mean latency with the limit.

        The worker keeps a latency histogram for each stage of a request, such as "compute". BUCKET_COUNTERS names the
        counters of its buckets, and SECONDS_COUNTERS the counter of each stage's total time.
        """
        if not self._policy.max_serving_ms or SECONDS_COUNTERS["compute"] not in state.counters:
            return
        request_count = sum(state.counters.get(name, 0.0) for name in BUCKET_COUNTERS["compute"])
        total_s = sum(state.counters.get(name, 0.0) for name in SECONDS_COUNTERS.values())
        previous_count, previous_s = self._last_request_totals.get(state.job, (0.0, 0.0))
        if previous_count > request_count:  # the counters of a restarted worker begin at 0 again
            previous_count = previous_s = 0.0
        if request_count - previous_count >= MIN_LATENCY_SAMPLES:
            self._last_request_totals[state.job] = request_count, total_s
            mean_latency_ms = 1000 * (total_s - previous_s) / (request_count - previous_count)
            if mean_latency_ms > self._policy.max_serving_ms:
                self._high_latency_until = now + LATENCY_COOLDOWN_S

    def decide_throttle(self, now: float, minute_of_day: int, gauges: Mapping[str, float]) -> Throttle:
        """Return the current throttle. Its reason quotes no measurement, so it changes only with the decision."""
        policy = self._policy
        # Once a limit has been crossed, it is tightened by its hysteresis until the node has recovered.
        max_celsius = policy.max_celsius - TEMPERATURE_HYSTERESIS_C if self._too_hot else policy.max_celsius
        self._too_hot = bool(policy.max_celsius) and gauges.get("temperature_celsius", -math.inf) > max_celsius
        min_battery = policy.min_battery + BATTERY_HYSTERESIS if self._battery_low else policy.min_battery
        self._battery_low = gauges.get("battery_ratio", math.inf) < min_battery
        reasons = {
            f"the node got hotter than {policy.max_celsius:g} °C": self._too_hot,
            f"its battery fell below {policy.min_battery:.0%}": self._battery_low,
            f"its hours are {policy.hours}": not policy.is_within_hours(minute_of_day),
            f"requests took longer than {policy.max_serving_ms:g} ms": now < self._high_latency_until,
        }
        reason = " and ".join(text for text, applies in reasons.items() if applies)
        if not reason:
            return Throttle()
        action = f"slowed to {policy.duty:.0%}" if policy.duty else "paused"
        return Throttle(
            policy.duty, f"training is {action}, because {reason} (policy.training in its agent's configuration)"
        )

    def missing_sensor_warning(self, gauges: Mapping[str, float]) -> str | None:
        sensors = {"max_celsius": "temperature_celsius", "min_battery": "battery_ratio"}
        keys_without_sensor = [
            key for key, gauge in sensors.items() if getattr(self._policy, key) and gauge not in gauges
        ]
        if not keys_without_sensor:
            return None
        return f"policy.training cannot apply {' and '.join(keys_without_sensor)}, because the node has no such sensor"
