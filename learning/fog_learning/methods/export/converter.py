"""The one task of an export: it converts the model, judges what is lost, and hands in the files."""

from __future__ import annotations

from typing import Final

from msgspec import field

from fog_common.runtime.machine import Command, Event, Failed, Finish, Machine, Numbers, Ran, Run, Started, Waiting
from fog_common.wire.serving import Precision
from fog_learning.core.evaluation_sums import EXAMPLES
from fog_learning.serving.exits.choice import LEAST_ROWS
from fog_learning.serving.export.limits import EXIT_ROWS, judged_metric, loss_refusal

_WITHHOLDS: Final = "withholds evaluation results (policy in its agent's configuration)"


class Converter(Machine, kw_only=True):
    precision: Precision
    node: str
    wants_table: bool = False
    """The table of the model's side heads is the only purpose of the job."""
    lost: Numbers = field(default_factory=dict)
    """Metric -> by how much it is worse than in float32; {}: not measured, or withheld."""
    examples: float = 0.0
    """Held-out rows behind `lost`."""
    done: bool = False

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started():
                return [Run("convert_model", {}, ("convert",), {"node": self.node})]
            case Ran(tag=("convert",)):
                self.lost = dict(event.numbers)
                self.examples = self.lost.pop(EXAMPLES, 0.0)
                why = self._without_table(self.lost.pop(EXIT_ROWS, None)) or self._refusal()
                return self._end(Finish(why=why)) if why else [Run("hand_in_files", event.refs, ("hand_in",), dict(event.numbers))]
            case Ran():
                rows = {"held_out_rows": self.examples} if self.examples else {}
                return self._end(Finish(event.refs, {f"lost_{name}": value for name, value in self.lost.items()} | rows))
            case Failed():
                return self._end(Finish(why=f"{self.node}: {event.why.removeprefix('convert_model: ')}"))
        return []

    def waiting(self, now: float) -> Waiting | None:
        return None if self.done else Waiting(f"exporting in {self.precision}")

    def _end(self, finish: Finish) -> list[Command]:
        done, self.done = self.done, True
        return [] if done else [finish]

    def _without_table(self, rows: float | None) -> str:
        if rows or not self.wants_table:
            return ""
        if rows is None:
            return f"thresholds need the accuracy of the side heads, but {self.node} {_WITHHOLDS}; choose another node"
        return (
            f"thresholds need {LEAST_ROWS} held-out training examples, and no fewer than data.min_rows, but {self.node} lacks them; "
            "choose another node, or train with a larger model.exit_holdout"
        )

    def _refusal(self) -> str:
        if not judged_metric(self.lost) and self.precision == "int8":
            why = "has held-out targets that do not vary" if self.lost else _WITHHOLDS
            return f"int8 needs a measurement of the accuracy that it loses, but {self.node} {why}; choose another node"
        return loss_refusal(self.precision, self.lost, int(self.examples), self.node)
