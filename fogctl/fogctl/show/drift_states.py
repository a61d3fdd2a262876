"""Says in plain words what a serving node reports about drift, which is a change of its inputs, and what to do."""

from __future__ import annotations

import math
from typing import Final

from fog_common.wire.api.serving import ServingNodeInfo
from fog_common.wire.serving.monitoring import DriftState
from fogctl.show.output import format_timestamp

_FINDINGS: Final = {
    "black": "its camera gives black frames",
    "frozen": "its camera's picture is frozen",
    "stuck": "its reading {feature} is stuck at one value",
    "changed": "its inputs have changed",
}
_CHECKS: Final = {
    "black": "check the camera, its lens and the light",
    "frozen": "check the camera and its connection",
    "stuck": "check the sensor and its cable",
}
_ACCEPTANCE_NOTES: Final = {
    "pending": "was told what is normal, and has yet to confirm it",
    "lapsed": "was told what is normal, but did not confirm it in time",
}


def describe_drift(drift: DriftState) -> str:
    """Describe a node's state."""
    if drift.state == "drifting":
        cause = drift.cause or "changed"
        finding = _FINDINGS[cause].format(feature=drift.feature)
        since = "" if drift.since is None else f" since {format_timestamp(drift.since)[:-3]}"
        where = f", most of all in {drift.feature}" if cause == "changed" and drift.feature else ""
        return finding + since + where
    if drift.state == "steady":
        return "no drift"
    if not drift.feature:
        return "learns what is normal, and needs more requests before it can notice drift"
    time_left = f" for {_format_time_left(drift.learning_left_s)}" if drift.learning_left_s else ""
    return f"no drift so far; it already watches for large changes, and learns what is normal{time_left}"


def drift_remedy(model: str, server: ServingNodeInfo) -> str:
    """Say what to do about the alarm of a node."""
    drift = server.drift
    assert drift is not None
    if drift.cause in _CHECKS:
        return _CHECKS[drift.cause]
    can_label = server.capture is not None and server.capture.has_labellers
    check = (
        f"check its answers with `fogctl label {model}`" if can_label else "check whether its answers are still right"
    )
    return f"{check}, or run `fogctl drift {model} --accept --node {server.node}` if the change is normal"


def drift_facts(model: str, server: ServingNodeInfo) -> list[str]:
    """Return phrases on a node's drift: its state, what to do in an alarm, and an unconfirmed acceptance."""
    facts = []
    if server.drift is not None:
        facts.append(describe_drift(server.drift))
        if server.drift.state == "drifting" and server.drift_acceptance != "pending":
            facts.append(drift_remedy(model, server))
    if server.drift_acceptance:
        facts.append(_ACCEPTANCE_NOTES[server.drift_acceptance])
    return facts


def _format_time_left(seconds: float) -> str:
    hours = math.ceil(seconds / 3600)
    if hours > 48:
        return f"{round(hours / 24)} more days"
    return "one more hour" if hours == 1 else f"{hours} more hours"
