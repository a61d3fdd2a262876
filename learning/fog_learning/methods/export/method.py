"""Export: one node writes a version of the registry as ONNX files of `model.precision`, where that needs rows or torch (ADR 29).

| op            | inputs            | numbers in | outputs                              | numbers out                 |
|---------------|-------------------|------------|--------------------------------------|-----------------------------|
| convert_model | the node's files  | node       | converted                            | metrics lost, `examples`    |
| hand_in_files | converted         | the rating | `exports` (JSON), each file          |                             |

With side heads `convert_model` also gives `exit_rows`; their table is handed in only if that number has passed the node's policy.
The task saves nothing: after a crash it begins again, and writes the same bytes.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct, field

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Command, Event, Failed, Finish, Machine, Numbers, Peer, Ran, Run, Started, Waiting
from fog_common.wire.serving.deployment import Precision
from fog_learning.core.evaluation_sums import EXAMPLES
from fog_learning.core.method import Method, Role, no_rounds
from fog_learning.core.op import Op
from fog_learning.job.ineffective_keys import refuse_idle
from fog_learning.job.registry_model import card_learner, registered_model
from fog_learning.job.sections import JobFile
from fog_learning.serving.exits.choice import LEAST_ROWS
from fog_learning.serving.export.plan import EXIT_ROWS, NO_INT8, ExportPlan, judged_metric, loss_refusal

_WITHHOLDS: Final = "withholds evaluation results (policy in its agent's configuration)"


class Converter(Machine, kw_only=True):
    """The one task of an export: it converts the model, judges what is lost, and hands in the files."""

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

    def _without_table(self, rows: float | None) -> str | None:
        if rows or not self.wants_table:
            return None
        if rows is None:
            return f"thresholds need the accuracy of the side heads, but {self.node} {_WITHHOLDS}; choose another node"
        return (
            f"thresholds need {LEAST_ROWS} held-out training examples, and no fewer than data.min_rows, but {self.node} lacks them; "
            "choose another node, or train with a larger model.exit_holdout"
        )

    def _refusal(self) -> str | None:
        if not judged_metric(self.lost) and self.precision == "int8":
            why = "has held-out targets that do not vary" if self.lost else _WITHHOLDS
            return f"int8 needs a measurement of the accuracy that it loses, but {self.node} {why}; choose another node"
        return loss_refusal(self.precision, self.lost, int(self.examples), self.node)


def build(job: JobFile, plan: Struct, peer: Peer) -> Machine:
    wanted = registered_model(job)
    assert wanted is not None
    has_heads = wanted.card is not None and bool(wanted.card.model.get("exits"))
    return Converter(precision=wanted.precision, node=peer.node, wants_table=has_heads and wanted.precision == "float32")


def check(job: JobFile, plan: Struct) -> None:
    refuse_idle(job.data, "data", ("views",), "one node has the rows of all views, which method.views names")
    refuse_idle(job.data, "data", ("scale", "partition"), "the model has its scale, and one node has all rows")
    if (wanted := registered_model(job)) is not None and wanted.precision == "int8" and card_learner(wanted.card) is not None:
        raise ConfigError(f"model.precision: {NO_INT8}")
    if wanted is not None and wanted.precision == "int8" and wanted.card and wanted.card.privacy and wanted.card.privacy.data == job.data.name:
        raise ConfigError(f"data.name: the model protects the rows of {job.data.name}, but the ranges of int8 would get no noise; name public rows")
    if job.stated_slots != 1:
        raise ConfigError("nodes: one node exports a model; set `nodes: {count: 1}`")


METHOD = Method(
    name="export",
    title="Export a trained model to ONNX",
    source="onnxruntime's static quantisation, torch's ONNX exporter",
    plan=ExportPlan,
    roles=(Role("converter", Converter, bound="slot", light=True),),
    messages=(),
    ops=(
        Op(
            name="convert_model",
            function="fog_learning.serving.export.ops:convert_model",
            family="convert",
            engine="exports",
            files=True,
            tells="rating",
        ),
        Op(name="hand_in_files", function="fog_learning.serving.export.ops:hand_in_files", family="convert", engine="exports"),
    ),
    root="converter",
    build=build,
    sections=("data",),
    check=check,
    rounds=no_rounds,
    gives_model=False,
    gives_exports=True,
    registered=True,
)
