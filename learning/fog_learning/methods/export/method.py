"""The method `export`, in which one node converts a model from the registry to ONNX files of `model.precision`.

It is used when the export needs data or torch. The node runs the state machine `Converter`, which turns events into
commands and so requests two ops:

1. `convert_model` reads the node's files and outputs `converted`. Its metrics say how much each evaluation metric has
   worsened, and on how many `examples`.
2. `hand_in_files` takes `converted` and those metrics, and outputs `exports` (JSON) and each file.

For a model with side heads (early exits), `convert_model` also measures the exit table, which is the heads' accuracy,
and reports the number of examples behind it as `exit_rows`. The table is part of the result only if the privacy policy
of the node has let that metric through. The converter writes no checkpoint: after a crash it starts again, and produces
the same bytes.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct, field

from fog_common.errors import ConfigError
from fog_common.runtime.machine import (
    Command,
    Event,
    Finish,
    Machine,
    Metrics,
    OpCompleted,
    OpFailed,
    Peer,
    RunOp,
    Started,
    Waiting,
)
from fog_common.wire.serving.deployment import Precision
from fog_learning.core.evaluation.evaluation_sums import EXAMPLES
from fog_learning.core.method import Method, Role, no_rounds
from fog_learning.core.op import Op
from fog_learning.job.ineffective_keys import refuse_ineffective_keys
from fog_learning.job.registry_model import card_learner, registered_model
from fog_learning.job.sections import JobFile
from fog_learning.serving.exits.choice import MIN_TABLE_ROWS
from fog_learning.serving.export.plan import EXIT_ROWS, NO_INT8_MESSAGE, ExportPlan, degradation_problem, limited_metric

_WITHHOLDS_REASON: Final = "withholds evaluation results (policy in its agent's configuration)"


class Converter(Machine, kw_only=True):
    """Converts the model, checks the loss of quality, and finishes the job with the files or a reason for failing."""

    precision: Precision
    node: str
    needs_exit_table: bool = field(default=False, name="wants_table")
    """Whether the job's only purpose is to measure the accuracy of the model's side heads."""
    metric_degradation: Metrics = field(default_factory=dict, name="lost")
    """How much worse each metric is than in float32. It is empty if that was not measured, or is withheld."""
    examples: float = 0.0
    """The number of held-out rows on which `metric_degradation` was measured."""
    done: bool = False

    def step(self, event: Event, now: float) -> list[Command]:
        match event:
            case Started():
                return [RunOp("convert_model", {}, ("convert",), {"node": self.node})]
            case OpCompleted(tag=("convert",)):
                self.metric_degradation = dict(event.numbers)
                self.examples = self.metric_degradation.pop(EXAMPLES, 0.0)
                exit_rows = self.metric_degradation.pop(EXIT_ROWS, None)
                if reason := self._missing_exit_table_reason(exit_rows) or self._refusal_reason():
                    return self._finish_once(Finish(why=reason))
                return [RunOp("hand_in_files", event.refs, ("hand_in",), dict(event.numbers))]
            case OpCompleted():
                row_metrics = {"held_out_rows": self.examples} if self.examples else {}
                degradation_metrics = {f"lost_{name}": value for name, value in self.metric_degradation.items()}
                return self._finish_once(Finish(event.refs, degradation_metrics | row_metrics))
            case OpFailed():
                return self._finish_once(Finish(why=f"{self.node}: {event.why.removeprefix('convert_model: ')}"))
        return []

    def waiting(self, now: float) -> Waiting | None:
        return None if self.done else Waiting(f"exporting in {self.precision}")

    def _finish_once(self, finish: Finish) -> list[Command]:
        if self.done:
            return []
        self.done = True
        return [finish]

    def _missing_exit_table_reason(self, exit_rows: float | None) -> str | None:
        if exit_rows or not self.needs_exit_table:
            return None
        if exit_rows is None:
            return (
                "thresholds need the accuracy of the side heads, "
                f"but {self.node} {_WITHHOLDS_REASON}; choose another node"
            )
        return (
            f"thresholds need {MIN_TABLE_ROWS} held-out training examples, and no fewer than data.min_rows, "
            f"but {self.node} lacks them; choose another node, or train with a larger model.exit_holdout"
        )

    def _refusal_reason(self) -> str | None:
        # `limited_metric` names the metric whose worsening has a limit, accuracy or R², if either was measured.
        if not limited_metric(self.metric_degradation) and self.precision == "int8":
            reason = "has held-out targets that do not vary" if self.metric_degradation else _WITHHOLDS_REASON
            return (
                f"int8 needs a measurement of the accuracy that it loses, but {self.node} {reason}; choose another node"
            )
        return degradation_problem(self.precision, self.metric_degradation, int(self.examples), self.node)


def build(job: JobFile, plan: Struct, peer: Peer) -> Machine:
    """Return the converter for the node `peer.node`."""
    registry_model = registered_model(job)
    assert registry_model is not None
    has_side_heads = registry_model.card is not None and bool(registry_model.card.model.get("exits"))
    return Converter(
        precision=registry_model.precision,
        node=peer.node,
        needs_exit_table=has_side_heads and registry_model.precision == "float32",
    )


def check(job: JobFile, plan: Struct) -> None:
    """Raise ConfigError if the job file does not suit an export."""
    # A view is what one source sees of each example, in a model that joins the features of several sources.
    refuse_ineffective_keys(
        job.data, "data", ("views",), "one node has the rows of all views, which method.views names"
    )
    refuse_ineffective_keys(
        job.data, "data", ("scale", "partition"), "the model has its scale, and one node has all rows"
    )
    registry_model = registered_model(job)
    if registry_model is not None and registry_model.precision == "int8":
        card = registry_model.card
        if card_learner(card) is not None:  # the model was trained by a user's own code
            raise ConfigError(f"model.precision: {NO_INT8_MESSAGE}")
        # Quantisation measures value ranges on the rows, which would leak those that differential privacy protected.
        if card and card.privacy and card.privacy.data == job.data.name:
            raise ConfigError(
                f"data.name: the model protects the rows of {job.data.name}, "
                "but the ranges of int8 would get no noise; name public rows"
            )
    if job.stated_data_node_count != 1:
        raise ConfigError("nodes: one node exports a model; set `nodes: {count: 1}`")


METHOD = Method(
    name="export",
    title="Export a trained model to ONNX",
    source="onnxruntime's static quantisation, torch's ONNX exporter",
    plan=ExportPlan,
    # The converter runs on a node with data (a slot), and needs torch only for some models (light).
    roles=(Role("converter", Converter, bound="slot", light=True),),
    messages=(),
    ops=(
        Op(
            name="convert_model",
            function="fog_learning.serving.export.ops:convert_model",
            family="convert",  # its group in telemetry
            engine="exports",  # the kind of backend that runs it
            files=True,  # it gets the node's file store
            tells="rating",  # its metrics are evaluation results, which a node's policy may withhold
        ),
        Op(
            name="hand_in_files",
            function="fog_learning.serving.export.ops:hand_in_files",
            family="convert",
            engine="exports",
        ),
    ),
    root="converter",
    build=build,
    sections=("data",),
    check=check,
    rounds=no_rounds,
    gives_model=False,
    gives_exports=True,
    registered=True,  # the job works on a model from the registry
)
