"""The trunk's side of keeping the stages of `fcddt` at one step, and at a checkpoint that all of them have."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.runtime.machine import Command, Ref, Send, Waiting
from fog_common.runtime.replicas.pacing import rounds_per_replica
from fog_learning.methods.fcddt.messages import Commit, RollCall, StageReport, StepKey

KEPT_ANCHORS: Final = 4
"""The replicas of the newest ones may still be on their way."""


class Chain(Struct):
    """A checkpoint's label is the number of rounds before it. Those that are replicated are the anchors."""

    stages: tuple[str, ...] = ()
    state_bytes: float = 0.0
    """The size of all parts' weights and optimiser state."""
    row_bytes: float = 0.0
    step_bytes: float = 0.0
    """What training sends for each row, and for each step whatever its rows."""
    sent_bytes: float = 0.0
    """What it has sent since the newest anchor."""
    anchors: tuple[int, ...] | None = ()
    """It is None if every checkpoint is replicated."""
    saved_by: StepKey | None = None
    """The key of the Commit of the newest checkpoint. It tells apart two checkpoints of a round that was repeated."""
    roll_call: StepKey | None = None
    request: StepKey | None = None
    """The key of the RollCall or Commit whose reports are awaited."""
    reports: dict[str, StageReport] = {}

    def call_roll(self, key: StepKey, wants_weights: bool) -> list[Command]:
        self.roll_call = self.request = key
        self.reports = {}
        return [Send(stage, RollCall(key, wants_weights), latest=True) for stage in self.stages]

    def commit(self, key: StepKey, rows: int, label: int, is_last: bool, wants_weights: bool) -> list[Command]:
        """Have the stages apply a step. `label` is that of the checkpoint after it, or 0 if it ends no round."""
        self.sent_bytes += self.step_bytes + rows * self.row_bytes
        if label:
            self.saved_by = self.request = key
            self.reports = {}
        if self.anchors is None or rounds_per_replica(self.state_bytes, 0) == 1:
            self.anchors = None
        elif label and not is_last and rounds_per_replica(self.state_bytes, self.sent_bytes) == 1:
            self.anchors, self.sent_bytes = (*self.anchors, label)[-KEPT_ANCHORS:], 0.0
        return [Send(stage, Commit(key, self.anchors, wants_weights)) for stage in self.stages]

    def record(self, stage: str, report: StageReport) -> bool:
        """Return whether this was the last of the awaited reports."""
        if report.key != self.request or stage not in self.missing:
            return False
        self.reports[stage] = report
        return not self.missing

    @property
    def missing(self) -> tuple[str, ...]:
        return tuple(stage for stage in self.stages if self.request and stage not in self.reports)

    def last_common_step(self) -> int | None:
        """Return None if all stages are at the trunk's checkpoint, or else the last step that all may still have."""
        others = [report.saved_by for report in self.reports.values() if report.saved_by != self.saved_by]
        limit = self.saved_by[1] - 1 if self.saved_by else 0
        return min((min(limit, key[1] if key else 0) for key in others), default=None)

    def weights(self) -> dict[str, Ref]:
        """Return the weights that the stages have reported, as inputs of `split_join`."""
        reports = sorted(self.reports.items())
        return {f"stage{index}": report.weights for index, (_, report) in enumerate(reports) if report.weights}

    def forget_weights(self) -> None:
        self.request, self.reports = None, {}

    def waiting(self, subject: str, since: float) -> Waiting:
        return Waiting(subject, len(self.reports), len(self.stages), self.missing, since)
