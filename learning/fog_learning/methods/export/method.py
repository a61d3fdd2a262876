"""Export: one node writes a version of the registry as ONNX files of `model.precision`, where that needs rows or torch (ADR 29).

| op            | inputs            | numbers in | outputs                              | numbers out                 |
|---------------|-------------------|------------|--------------------------------------|-----------------------------|
| convert_model | the node's files  | node       | converted                            | metrics lost, `examples`    |
| hand_in_files | converted         | the rating | `exports` (JSON), each file          |                             |

With side heads `convert_model` also gives `exit_rows`; their table is handed in only if that number has passed the node's policy.
The task saves nothing: after a crash it begins again, and writes the same bytes.
"""

from __future__ import annotations

from msgspec import Struct

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Machine, Peer
from fog_learning.core.method import Method, Role, no_rounds
from fog_learning.core.op import Op
from fog_learning.job.checks import refuse_idle
from fog_learning.job.registered import card_learner, registered_model
from fog_learning.job.sections import JobFile
from fog_learning.methods.export.converter import Converter
from fog_learning.serving.export.limits import NO_INT8
from fog_learning.serving.export.plan import ExportPlan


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
    if (job.nodes.count or len(job.nodes.select.names)) != 1:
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
