"""Describes a recorded data set for the operator, without anything that the node's policy keeps on the node."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from fog_agent.daemon.recording.quantities import quantity_kinds, resting_quantities
from fog_agent.daemon.recording.store import Recording
from fog_common.wire.data.recordings import (
    ENDS_EARLY,
    MAX_REASON_CHARS,
    RecordedDataset,
    RecordingState,
    RecordingStatus,
    SensorOutline,
)
from fog_common.wire.text import format_duration, printable
from fog_common.wire.types import MAX_ITEMS

MIN_OUTAGE_S: Final = 10.0
MIN_OUTAGE_SHARE: Final = 0.02
"""A shorter outage is not mentioned, because every source takes a while to connect."""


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
    described = [recording for recording in recordings if recording.is_in_dataset and not private]
    names = sorted({name for recording in described for name in recording.ranges})[:MAX_ITEMS]
    kinds = quantity_kinds(described, names)
    quantities = _best_quantities(names, kinds)
    states = []
    for recording in recordings:
        hides_count = private or (withholds_class_counts and bool(recording.class_name))
        state = _state_of(recording)
        reason = waiting_reason if state == "waiting" else recording.reason
        if hides_count and reason.startswith(ENDS_EARLY):
            reason = f"{ENDS_EARLY}; raise policy.record.max_mb, or free some of the node's disk"
        losses = list(filter(None, _losses(recording, hides_count)))
        reason = "; ".join(filter(None, (reason, *losses)))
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
                has_losses=bool(losses),
            )
        )
    outline = None
    if latest.kind == "sensor" and not (private or latest.class_name):
        outline = SensorOutline(latest.rows, latest.period_s, resting_quantities(latest, kinds))
    return RecordedDataset(
        name=latest.name,
        source=latest.source,
        kind=latest.kind,
        usable=any(recording.is_in_dataset for recording in recordings),
        private=private,
        quantities=quantities,
        other_quantities=tuple(name for name in names if name not in quantities),
        quantity_kinds=kinds,
        machines=len({machine for recording in described for machine in recording.machines if machine}),
        recordings=tuple(states),
        outline=outline,
    )


def _state_of(recording: Recording) -> RecordingStatus:
    if not recording.ended:
        return "recording"
    if recording.has_failed:
        return "failed"
    if not recording.published:
        return "waiting"
    return "stopped" if recording.reason else "complete"


def _losses(recording: Recording, hides_count: bool) -> Iterator[str]:
    """Yield what the recording has missed. No cause is named twice."""
    cause = "" if recording.outage_reason in recording.reason else f": {recording.outage_reason}"
    if not recording.count:
        yield cause.removeprefix(": ") if recording.ended else ""
    elif recording.is_mostly_outage or recording.outage_s >= max(MIN_OUTAGE_S, MIN_OUTAGE_SHARE * recording.elapsed_s):
        time = (
            "a part of the time"
            if hides_count
            else f"{format_duration(round(recording.outage_s))} of {format_duration(round(recording.elapsed_s))}"
        )
        yield f"the source gave nothing usable for {time}{cause}"
    if recording.dropped and recording.drop_reason not in recording.reason + recording.outage_reason:
        count = "some" if hides_count else recording.dropped
        noun = "messages" if recording.kind == "sensor" else "photos"
        yield f"{count} of its {noun} were dropped in whole or in part: {recording.drop_reason}"


def _best_quantities(names: Sequence[str], kinds: Mapping[str, str]) -> tuple[str, ...]:
    """Return the measurements or, if there are none, what comes closest. `fogctl train` then warns."""
    choices = ({None}, {"device", "counter", "label"}, {"constant"}, {"metadata"})
    return next(filter(None, (tuple(name for name in names if kinds.get(name) in each) for each in choices)), ())
