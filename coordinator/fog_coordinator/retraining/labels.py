"""Sums up the labels that the nodes of a serving job report, and decides whether to retrain. It does no I/O.

A label is scored (`judged`) if its request was sampled at random and answered by the served version.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping
from typing import Final

from msgspec import UNSET, Struct

from fog_common.wire.api.label_advice import example_noun, labelling_order, labelling_setup
from fog_common.wire.serving.monitoring import MAX_COMPARED_ROWS, CaptureState
from fog_common.wire.text import format_list
from fog_common.wire.types import MAX_SAFE_INTEGER
from fog_coordinator.placement.eligible import is_available
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.serving_reports import serving_state
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.retraining import Loop
from fog_coordinator.state.serving.rollout_labels import DEFAULT_HELD_OUT_SHARE, held_out_share, labels_for

RETRY_S: Final = 60.0
"""The delay after a failed cycle. It doubles with each further failure, up to MAX_RETRY_S."""
MAX_RETRY_S: Final = 86_400.0
MIN_SCORED_LABELS: Final = 20
"""The number of scored labels that the accuracy needs before it can trigger a cycle."""


class FleetLabels(Struct, frozen=True):
    """The label and drift reports of the nodes that are serving now.

    `captures` holds each node's counts of captured and labelled requests. `drifting` names the nodes that report drift.
    """

    captures: dict[str, CaptureState] = {}
    drifting: tuple[str, ...] = ()
    noun: str = "example"
    """What a person calls one input of the model."""

    @classmethod
    def from_reports(cls, job: Job, node_table: NodeTable) -> FleetLabels:
        nodes = filter(is_available, node_table.known(sorted(job.roster)))
        states = ((node.node, serving_state(job, node)) for node in nodes)
        # Leave out the nodes on which no version of the model answers requests yet (`active_version` is 0).
        monitors = {
            name: state.monitor
            for name, state in states
            if state is not None and state.active_version and state.monitor
        }
        drifting = tuple(
            name for name, monitor in monitors.items() if monitor.drift and monitor.drift.state == "drifting"
        )
        captures = {name: monitor.capture for name, monitor in monitors.items() if monitor.capture}
        return cls(captures, drifting, example_noun(job.serving.signature if job.serving else None))

    @property
    def held_out_share(self) -> float:
        """How many held-out examples a further label is expected to yield.

        Nodes hold out a fixed share of independent examples, so an estimate from few labels would only add noise. The
        measured share counts once it is too low to be chance, as with copies or the frames of a slow scene.
        """
        labelled = sum(capture.labelled for capture in self.captures.values())
        measured = held_out_share(self.captures.values())
        standard_error = math.sqrt(DEFAULT_HELD_OUT_SHARE * (1 - DEFAULT_HELD_OUT_SHARE) / max(1, labelled))
        return measured if measured < DEFAULT_HELD_OUT_SHARE - 2.5 * standard_error else DEFAULT_HELD_OUT_SHARE

    @property
    def scored_count(self) -> int:
        """The number of labels on which `accuracy` rests."""
        return sum(capture.judged for capture in self.captures.values() if capture.accuracy is not None)

    @property
    def accuracy(self) -> float | None:
        """The served version's accuracy over all nodes, weighted by their scored labels, or None if there are none."""
        if not self.scored_count:
            return None
        correct_count = sum(capture.judged * (capture.accuracy or 0.0) for capture in self.captures.values())
        return correct_count / self.scored_count

    @property
    def copies_remark(self) -> str:
        """A clause that explains why so many labels are needed, or '' if they yield about as much as usual."""
        if self.held_out_share >= DEFAULT_HELD_OUT_SHARE / 2:
            return ""
        return f"; it takes so many because nearly equal {self.noun}s count only once, so more variety helps"

    def count_new_since(self, used_label_counts: Mapping[str, int]) -> int:
        """Return how many stored labels are new, given each node's label total that earlier cycles have used."""
        # `labels_total` counts all labels ever received, and `labelled` only those that the node still stores.
        new_counts = (
            max(0, min(capture.labelled, capture.labels_total - used_label_counts.get(name, 0)))
            for name, capture in self.captures.items()
        )
        return min(MAX_SAFE_INTEGER, sum(new_counts))


def labels_for_next_cycle(loop: Loop, labels: FleetLabels) -> int:
    """Return about how many more labels the next cycle needs, for its trigger and for the first test of its gate."""
    for_trigger = loop.file.trigger.labels - labels.count_new_since(loop.used_label_counts)
    held_out = sum(min(MAX_COMPARED_ROWS, capture.held_out) for capture in labels.captures.values())
    missing = loop.file.gate.min_labels - held_out
    for_gate = labels_for(missing, labels.held_out_share) if missing > 0 else 0
    return max(for_trigger, for_gate)


def check_triggers(now: float, loop: Loop, labels: FleetLabels) -> tuple[bool, str]:
    """Return whether a cycle should begin, and a sentence that gives the reason.

    A cycle needs enough new and held-out labels, and the pause after the last cycle (`rest_s`) must be over. If the
    loop sets `accuracy_below` or `every_s`, one of those must be met as well.
    """
    settings = loop.file
    trigger = loop.file.trigger
    new_labels = labels.count_new_since(loop.used_label_counts)
    accuracy = labels.accuracy
    last_cycle = loop.cycles[-1] if loop.cycles else None
    drift_suffix = f"; drift on {format_list(labels.drifting)}" if labels.drifting else ""
    if not labels.captures:
        return False, f"no node reports that it captures {settings.model}; {labelling_setup(settings.model, ())}"
    if (capacity := MAX_COMPARED_ROWS * len(labels.captures)) < settings.gate.min_labels:
        return False, (
            f"gate.min_labels is {settings.gate.min_labels}, but the nodes that capture now compare at most "
            f"{capacity} examples ({MAX_COMPARED_ROWS} each)"
        )
    if needed := labels_for_next_cycle(loop, labels):
        order = labelling_order(settings.model, needed, labels.noun, labels.captures.values())
        return False, order + labels.copies_remark + drift_suffix
    failures = len(list(itertools.takewhile(lambda cycle: cycle.phase == "failed", reversed(loop.cycles))))
    retry_delay_s = min(MAX_RETRY_S, RETRY_S * 2 ** (failures - 1)) if failures else 0.0
    pause_s = max(trigger.rest_s, retry_delay_s)
    if last_cycle is not None:
        ended_at = last_cycle.ended_at or 0.0
        # Starting the loop again cuts the pause short.
        if ended_at >= loop.started_at and now < ended_at + pause_s:
            return False, f"rests for another {ended_at + pause_s - now:.0f} s after cycle {last_cycle.number}"
    unmet_conditions = []
    if trigger.accuracy_below is not UNSET:
        if accuracy is None or labels.scored_count < MIN_SCORED_LABELS:
            unmet_conditions.append("too few of them tell the served version's accuracy")
        elif accuracy < trigger.accuracy_below:
            return (
                True,
                f"{new_labels} new labels; accuracy {accuracy:.3f} is below {trigger.accuracy_below:g}{drift_suffix}",
            )
        else:
            unmet_conditions.append(f"accuracy {accuracy:.3f} is not below {trigger.accuracy_below:g}")
    if trigger.every_s is not UNSET:
        last_started_at = last_cycle.started_at if last_cycle else loop.started_at
        remaining_s = last_started_at + trigger.every_s - now
        if failures or remaining_s <= 0:  # a failed cycle is retried without waiting for the schedule
            return True, f"{new_labels} new labels; the schedule is due{drift_suffix}"
        unmet_conditions.append(f"the schedule is due in {remaining_s:.0f} s")
    return not unmet_conditions, "; ".join([f"{new_labels} new labels", *unmet_conditions]) + drift_suffix
