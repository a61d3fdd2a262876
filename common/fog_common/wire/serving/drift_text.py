"""Says in plain words what a serving node reports about drift."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from fog_common.wire.serving.monitoring import DriftState
from fog_common.wire.text import duration_words

NOT_MEASURED: Final = (
    "does not measure drift, because `method.drift.enabled` is false, its policy withholds `drift`, or the model is a "
    "baseline of readings, which has slow alarms of its own"
)
_FAULTS: Final = {
    "black": "its camera gives black frames; check the camera, its lens and the light",
    "frozen": "its camera's picture is frozen; check the camera and its connection",
    "stuck": "its reading {} is stuck at one value; check the sensor and its cable",
}


def is_device_fault(drift: DriftState) -> bool:
    return drift.cause in _FAULTS


def describe_drift(drift: DriftState, features: Sequence[str] = ()) -> str:
    """Describe a node's state, to follow its name. `features` are those that an alarm has named so far."""
    if drift.state == "drifting":
        named = " and ".join(features[:2]) or drift.feature
        changed = "a slow change of its inputs" + (named and ", most of all in {}")
        return _FAULTS.get(drift.cause or "", changed).format(named)
    if drift.state == "steady":
        return "no drift"
    if not drift.feature:
        return "learns what is normal, and needs more requests before it can notice drift"
    time_left = f" for another {duration_words(drift.learning_left_s)}" if drift.learning_left_s else ""
    return f"no drift so far; it already watches for large changes, and learns what is normal{time_left}"
