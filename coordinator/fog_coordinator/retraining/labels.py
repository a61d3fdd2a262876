"""The labels that the nodes of a serving job report, and whether they are a reason to retrain. Pure."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from typing import Final

from msgspec import UNSET, Struct

from fog_common.wire.serving.monitoring import MOST_COMPARED, CaptureState
from fog_common.wire.text import listed
from fog_common.wire.types import LARGEST
from fog_coordinator.placement.eligible import is_there
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.serving_reports import serving_state
from fog_coordinator.state.nodes.node_table import Registry
from fog_coordinator.state.retraining import Loop

RETRY_S: Final = 60.0
"""After a failed cycle. It doubles with each further one, up to a day."""
LEAST_JUDGED: Final = 20
"""Labels from which an accuracy can start a cycle."""


class FleetLabels(Struct, frozen=True):
    """Of the nodes that answer now."""

    captures: dict[str, CaptureState] = {}
    drifting: tuple[str, ...] = ()

    @classmethod
    def of(cls, job: Job, registry: Registry) -> FleetLabels:
        states = ((name, serving_state(job, registry.get(name))) for name in sorted(job.roster) if is_there(registry.get(name)))
        monitors = {name: state.monitor for name, state in states if state is not None and state.answering and state.monitor}
        drifting = tuple(name for name, each in monitors.items() if each.drift and each.drift.state == "drifting")
        return cls({name: each.capture for name, each in monitors.items() if each.capture}, drifting)

    @property
    def judged(self) -> int:
        return sum(each.judged for each in self.captures.values() if each.accuracy is not None)

    @property
    def accuracy(self) -> float | None:
        return sum(each.judged * (each.accuracy or 0.0) for each in self.captures.values()) / self.judged if self.judged else None

    def new_since(self, used: Mapping[str, int]) -> int:
        return min(LARGEST, sum(max(0, min(each.labelled, each.labels_total - used.get(name, 0))) for name, each in self.captures.items()))


def is_due(now: float, loop: Loop, labels: FleetLabels) -> tuple[bool, str]:
    """Return whether a cycle begins, and why or why not."""
    file, trigger, new, accuracy = loop.file, loop.file.trigger, labels.new_since(loop.used), labels.accuracy
    last = loop.cycles[-1] if loop.cycles else None
    drift = f"; drift on {listed(labels.drifting)}" if labels.drifting else ""
    if not labels.captures:
        return False, f"no node reports that it captures {file.model}; check policy.capture.models of their agents"
    if new < trigger.labels:
        return False, f"waits for labels: {new} of {trigger.labels} new ones{drift}"
    if (held_out := sum(min(MOST_COMPARED, each.held_out) for each in labels.captures.values())) < file.gate.min_labels:
        return False, f"waits for labels: {held_out} are held out, and the gate needs {file.gate.min_labels}"
    failures = len(list(itertools.takewhile(lambda cycle: cycle.phase == "failed", reversed(loop.cycles))))
    rest_s = max(trigger.rest_s, min(86_400.0, RETRY_S * 2 ** (failures - 1)) if failures else 0.0)
    if last is not None and (ended_at := last.ended_at or 0.0) >= loop.started_at and now < ended_at + rest_s:
        return False, f"rests for another {ended_at + rest_s - now:.0f} s after cycle {last.number}"
    lacks = []
    if trigger.accuracy_below is not UNSET:
        if accuracy is None or labels.judged < LEAST_JUDGED:
            lacks.append("too few of them tell the served version's accuracy")
        elif accuracy < trigger.accuracy_below:
            return True, f"{new} new labels; accuracy {accuracy:.3f} is below {trigger.accuracy_below:g}{drift}"
        else:
            lacks.append(f"accuracy {accuracy:.3f} is not below {trigger.accuracy_below:g}")
    if trigger.every_s is not UNSET:
        if failures or (left_s := (last.started_at if last else loop.started_at) + trigger.every_s - now) <= 0:
            return True, f"{new} new labels; the schedule is due{drift}"
        lacks.append(f"the schedule is due in {left_s:.0f} s")
    return not lacks, "; ".join([f"{new} new labels", *lacks]) + drift
