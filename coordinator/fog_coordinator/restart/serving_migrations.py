"""Converts the state of a serving job that an earlier release has stored in the journal. Does no I/O.

`NodeMemory.has_old_agent` and `NodeLabels.counts_copies` need no conversion. They described a node's agent, and are
dropped when the row is decoded.
"""

from __future__ import annotations

from msgspec.structs import replace

from fog_coordinator.state.serving.rollout_labels import LabelTests
from fog_coordinator.state.serving.served import ServingJobState


def migrate_serving(serving: ServingJobState | None) -> ServingJobState | None:
    """Return the state in the current form. One that has this form already stays as it is.

    Release 0.2.0 tested a version on labels only once, at the gate's whole significance, and recorded a rejection only
    in the reason. That test is not charged to later rollouts of the version.
    """
    if serving is None or serving.rollout is None:
        return serving
    rollout = serving.rollout
    if rollout.reason.startswith("it is not clearly better: "):
        rollout = replace(rollout, label_gate_rejected=True)
    if (gate := rollout.policy.labels) and rollout.label_verdict != "undecided" and not rollout.tested_nodes:
        single_test = {rollout.new_version: LabelTests(level=gate.significance)}
        rollout = replace(rollout, label_tests=single_test | rollout.label_tests)
    return replace(serving, rollout=rollout)
