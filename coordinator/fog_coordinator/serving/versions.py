"""Turns a model version in the registry into the `ServedVersion` that a serving job gives its nodes. Does no I/O."""

from __future__ import annotations

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.serving.deployment import EarlyExit, Export, Precision
from fog_coordinator.registry.registry import MissingExport, ModelRegistry
from fog_coordinator.serving.joint_inputs import with_input_features
from fog_coordinator.serving.sources import check_counting_fits
from fog_coordinator.state.serving.served import ServedVersion, ServingJobState
from fog_coordinator.state.serving.splits import SplitState
from fog_learning.core.registry import plan_of
from fog_learning.job.registry_model import registered_model
from fog_learning.job.sections import JobFile, job_spec
from fog_learning.serving.exits.choice import choose_exits
from fog_learning.serving.inference.split_settings import CutKeys


def restore_from_registry(serving: ServingJobState | None, models: ModelRegistry) -> None:
    """Complete the versions of a job that was recovered from its nodes or read from the journal.

    A coordinator that has lost its database recovers versions from the nodes that serve them, and so learns the scaling
    of those nodes only. The version's `card`, its description in the registry, has that of all nodes. Only the
    registry can settle `is_built_in`, too.
    """
    if serving is None:
        return

    def restored(served: ServedVersion) -> ServedVersion:
        version = models.get(serving.model, served.version)
        if version is None or all(export.whole != served.export.whole for export in version.exports.values()):
            return served
        if version.card is not None and served.export.signature.own_scale:
            served.scales.update(version.card.scales)
        return replace(served, is_built_in=_is_built_in(version))

    serving.active = restored(serving.active)
    serving.other_versions = {number: restored(served) for number, served in serving.other_versions.items()}


def _is_built_in(version: ModelVersion) -> bool:
    """Whether the version holds only weights for a model of foglearn's. A pushed ONNX file has no card."""
    card = version.card
    return card is not None and card.learner is UNSET and card.model.keys().isdisjoint(("import", "module"))


def new_split_state(file: JobFile) -> SplitState | None:
    """Return the initial split-inference state of a new job, or None if it has no cuts and no early exits."""
    _, plan = plan_of(file)
    if not isinstance(plan, CutKeys) or not plan.runs_by_blocks:
        return None
    return SplitState(CutKeys(**{key: getattr(plan, key) for key in CutKeys.__struct_fields__}))


def served_version(
    models: ModelRegistry,
    version: ModelVersion,
    precision: Precision,
    split_state: SplitState | None,
    start: bool = True,
    *,
    has_sources: bool,
) -> ServedVersion | None:
    """Return the version as a job serves it, or None while its export is pending.

    If `start` is true, a missing float32 export is queued (see `ModelRegistry.export`).

    Raises:
        Refused: No export will be made, or the model lacks the job's cut points or early exits.
    """
    export = models.export(version, precision, start)
    if isinstance(export, MissingExport):
        if export.pending:
            return None
        raise Refused(export.reason)
    if has_sources:
        export = with_input_features(export, version)
    if split_state is None or split_state.plan.offloads(export):
        export = replace(export, blocks={}, borders={}, exits={}, exit_table=None)  # the nodes load the whole file
    scales = version.card.scales if version.card is not None and export.signature.own_scale else {}
    try:
        exits = () if split_state is None else _choose_exits(export, split_state.plan)
        return ServedVersion(version.number, export, scales, exits=exits, is_built_in=_is_built_in(version))
    except ConfigError as error:
        # A message may suggest a command, with MODEL as the placeholder for the version.
        raise Refused(f"{version.ref}: {str(error).replace('MODEL', version.ref)}") from None


def _choose_exits(export: Export, plan: CutKeys) -> tuple[EarlyExit, ...]:
    plan.segment_starts(export)  # raises if the model cannot be cut as planned
    # `exit_loss` is the accuracy that early exits may cost, in percentage points. `exit_blocks` names the parts of
    # the model after which a request may exit. It is empty for none, and None for all.
    return () if plan.exit_blocks == () else choose_exits(export, plan.exit_blocks, plan.exit_loss / 100)


def new_serving_state(file: JobFile, models: ModelRegistry, start: bool) -> ServingJobState | None:
    """Return the state with which the job starts, or None while the export is pending.

    With `start`, a missing export is queued. The split state is None unless the job cuts the model into parts, or lets
    requests exit early.
    """
    requested = registered_model(file)
    assert requested is not None
    split_state = new_split_state(file)
    version, method = models.resolve(requested.registry), job_spec(file)["method"]
    served = served_version(
        models, version, requested.precision, split_state, start, has_sources=bool(method.get("sources"))
    )
    if served is None:
        return None
    check_counting_fits(method, f"{requested.name}:{served.version}", served.export.signature)
    return ServingJobState(requested.name, served, split_state=split_state)
