"""Describes a recorded data set for the operator, without anything that the node's policy keeps on the node."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from fog_agent.daemon.recording.store import Recording
from fog_common.wire.data.recordings import MAX_REASON_CHARS, RecordedDataset, RecordingState, RecordingStatus
from fog_common.wire.text import printable
from fog_common.wire.types import MAX_ITEMS

_DIAGNOSTIC_QUANTITY: Final = re.compile(
    r"(^|[^a-z])(link_?quality|lqi|rssi|wifi|battery(_low)?|uptime(sec)?|last_seen|heap|timestamp)($|[^a-z])",
    re.IGNORECASE,
)
"""What Zigbee2MQTT, Tasmota and ESPHome report about a sensor itself. It drifts, and would raise false alarms."""


def describe_dataset(
    recordings: Sequence[Recording], *, private: bool, withholds_class_counts: bool, waiting_reason: str
) -> RecordedDataset:
    """Describe the data set that holds these recordings.

    Args:
        recordings: All of its recordings, of which there is at least one.
        private: Whether it has a privacy budget. Its counts and the names of its quantities are then left out.
        withholds_class_counts: Whether the counts of recordings with a class are left out.
        waiting_reason: Why an ended recording is not in the data set yet.
    """
    latest = recordings[-1]
    quantities, other_quantities = ((), ()) if private else _sort_quantities(recordings)
    states = []
    for recording in recordings:
        hides_count = private or (withholds_class_counts and bool(recording.class_name))
        state = _state_of(recording)
        reason = waiting_reason if state == "waiting" else recording.reason
        states.append(
            RecordingState(
                number=recording.number,
                class_name=recording.class_name,
                user=recording.user,
                state=state,
                reason=printable(reason, MAX_REASON_CHARS),
                duration_s=recording.duration_s,
                left_s=0.0 if recording.ended else recording.duration_s - recording.elapsed_s,
                count=None if hides_count else recording.count,
                size_bytes=None if hides_count else recording.size_bytes,
            )
        )
    return RecordedDataset(
        name=latest.name,
        source=latest.source,
        kind=latest.kind,
        usable=any(recording.is_in_dataset for recording in recordings),
        private=private,
        quantities=quantities,
        other_quantities=other_quantities,
        recordings=tuple(states),
    )


def _state_of(recording: Recording) -> RecordingStatus:
    if not recording.ended:
        return "recording"
    if recording.has_failed:
        return "failed"
    if not recording.published:
        return "waiting"
    return "stopped" if recording.reason else "complete"


def _sort_quantities(recordings: Sequence[Recording]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the quantities that are worth training on, and the others."""
    recordings = [recording for recording in recordings if recording.is_in_dataset]
    names = sorted({name for recording in recordings for name in recording.ranges})[:MAX_ITEMS]
    ranges = {name: [recording.ranges.get(name) for recording in recordings] for name in names}
    everywhere = [name for name in names if all(ranges[name])]
    varying = [name for name in everywhere if len({value for pair in ranges[name] for value in pair or ()}) > 1]
    useful = [name for name in varying if not _DIAGNOSTIC_QUANTITY.search(name)] or varying or everywhere
    return tuple(useful), tuple(name for name in names if name not in useful)
