"""Checks whether a model version can replace the one that a job serves, before any node tries to load it.

That switch is a rollout. Its policy may ask for canaries, nodes that first run both versions side by side, or for a
label gate, which compares their accuracy on labelled requests. A job may cut the model into blocks that run on several
nodes, or let it answer at early exits. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from fog_common.errors import Refused
from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.rollouts import RolloutPolicy
from fog_common.wire.data.media import DeclaredImage
from fog_common.wire.serving.deployment import ServedColumn, Signature, TensorSpec
from fog_common.wire.text import format_list, printable
from fog_coordinator.placement.eligible import is_available, version_refusal
from fog_coordinator.registry.registry import ModelRegistry
from fog_coordinator.serving.batch_memory import fit_to_node
from fog_coordinator.serving.sources import check_sources_fit
from fog_coordinator.serving.versions import served_version
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.problem_texts import merge_problems
from fog_coordinator.state.serving.served import ServedVersion, ServingJobState
from fog_learning.serving.inference.checks import labelling_problem
from fog_learning.serving.inference.flat_answers import is_anomaly_detector

_NO_ROOM_TO_COMPARE: Final = "the node that takes the requests compares both versions, one block at a time if it must"


def validate_candidate(
    job: Job, version: ModelVersion, policy: RolloutPolicy, models: ModelRegistry, node_table: NodeTable
) -> ServedVersion | None:
    """Check the version that is to be rolled out.

    Returns:
        The version in the job's precision, or None while its export is pending.

    Raises:
        Refused: It has no export, does not fit the job's sources, would break clients, cannot run on one of the nodes,
            or cannot be compared with the old version as the policy asks.
    """
    assert job.serving is not None
    active = job.serving.active
    if policy.labels:
        check_label_gate(job.serving)
    served = served_version(
        models, version, active.export.precision, job.split_state, has_sources=bool(job.source_names)
    )
    if served is None:
        return None
    check_sources_fit(job, version.ref, served.export.signature, node_table)
    changes = "" if policy.breaking else "; ".join(_breaking_changes(active.export.signature, served.export.signature))
    if changes:
        raise Refused(
            f"{version.ref} would break clients of {version.name}:{active.version}: {printable(changes, 1000)}; "
            "if they are ready for that, pass --breaking"
        )
    if policy.canary and (split_state := job.split_state) is not None and split_state.plan.is_cut:
        too_small = [
            assignment.node
            for assignment in job.assignments
            if assignment.slot >= 0
            and is_available(node_table.get(assignment.node))
            and not all(
                split_state.can_run_alone(assignment.task, active.version, active.export, each.export)
                for each in (active, served)
            )
        ]
        if too_small:
            raise Refused(
                f"{_NO_ROOM_TO_COMPARE}, and {format_list(too_small)} would lack the memory; pass --canary 0%"
            )
    nodes = filter(is_available, node_table.known(job.roster))
    if refusal_lines := merge_problems(
        (node.node, text) for node in nodes if (text := _node_refusal(job, node, served))
    ):
        raise Refused(
            f"{version.ref} cannot run on {'; '.join(refusal_lines[:3])}; `fogctl node drain NODE` leaves a node out"
        )
    return served


def _node_refusal(job: Job, node: Node, served: ServedVersion) -> str:
    if (refusal := version_refusal(node, served, job)) is not None:
        return refusal.text
    memory, free_bytes = job.node_memory(node.node), node.free_bytes
    if free_bytes is None or not job.can_swap():
        return ""
    memory = fit_to_node(job, node, memory, free_bytes, served)
    added_bytes = node.added_bytes(job.id, job.serving_need(node.node, memory, served))
    if added_bytes <= free_bytes:
        return ""
    return f"another {added_bytes / 1e6:.0f} MB needed even in place of the old version, {free_bytes / 1e6:.0f} MB free"


def check_label_gate(serving: ServingJobState) -> None:
    """Raise Refused if the job's nodes cannot compare the accuracy of two versions on labelled requests."""
    if reason := labelling_problem(serving.signature):
        raise Refused(f"{serving.model}: {reason}")
    if not serving.entries_can_compare:
        raise Refused(
            f"{_NO_ROOM_TO_COMPARE}, and a node of {serving.model} lacks the memory; serve it on a larger one"
        )


def _breaking_changes(old: Signature, new: Signature) -> Iterator[str]:
    """Describe each difference between two signatures that would break clients.

    Class and feature names are compared only if both versions know them.
    """
    new = _as_old_clients_see_it(old, new)
    if old.classes and new.classes:
        old, new = _without_unknown(old), _without_unknown(new)
    if (old.accepted_image and not new.accepted_image) or (old.text and not new.text) or (old.sound and not new.sound):
        if old.accepted_image:
            yield "it takes no image files"
        elif old.sound:
            yield "it takes no WAV files"
        else:
            yield "it takes no text"
    elif old.takes_files and (old_units := _input_units(old)) != (new_units := _input_units(new)):
        yield f"its tensors hold {new_units}, not {old_units}"
    if old.accepted_image and new.accepted_image and bool(old.detector) != bool(new.detector):
        yield (
            "it answers photos with boxes, not tensors" if new.detector else "it answers photos with tensors, not boxes"
        )
    if old.windows and new.windows:  # how clients cut a time series into examples
        # The distance between windows (`step`) and the handling of missing values may differ without breaking clients.
        comparable_windows = replace(new.windows, step=old.windows.step, skips_missing=old.windows.skips_missing)
        same_windows = comparable_windows.is_compatible_with(old.windows)
        if not same_windows or (old.windows.forecast and old.windows.label != new.windows.label):
            yield f"its windows have {new.windows}, not {old.windows}"
    for kind, before, after in (
        ("input", _describe_tensors(old.inputs), _describe_tensors(new.inputs)),
        ("output", _describe_tensors(old.outputs), _describe_tensors(new.outputs)),
        ("class", old.classes, new.classes),
        ("class", old.detector.classes if old.detector else (), new.detector.classes if new.detector else ()),
        ("feature", old.features, new.features),
    ):
        if before and after and len(before) != len(after):
            yield f"its {kind} list is {format_list(after)}, not {format_list(before)}"
        elif before and after and before != after:
            index = next(index for index, name in enumerate(before) if name != after[index])
            yield f"its {kind} {index} is {after[index]!r}, not {before[index]!r}"
    if new.needs_names and not old.needs_names:
        yield "it refuses values without names"
    old_columns = {column.name: column for column in old.columns or map(ServedColumn, old.features)}
    for column in new.columns or map(ServedColumn, new.features):
        old_column = old_columns.get(column.name, column)
        if old_column.kind != column.kind:
            yield f"its column {column.name!r} takes a {column.kind}, not a {old_column.kind}"
        elif old_column.optional and not column.optional:
            yield f"its column {column.name!r} may not be missing"


def _without_unknown(signature: Signature) -> Signature:
    """A version may gain or lose that last class, since the others keep their columns."""
    if not signature.ends_with_unknown:
        return signature
    scores, *others = signature.outputs
    scores = replace(scores, shape=(*scores.shape[:-1], len(signature.classes) - 1))
    return replace(signature, classes=signature.classes[:-1], outputs=(scores, *others))


def _as_old_clients_see_it(old: Signature, new: Signature) -> Signature:
    """`baseline` takes the longer windows of an earlier anomaly model, and has its outputs among its own."""
    if not (new.baselines and is_anomaly_detector(old)):
        return new
    if new.outputs[: len(old.outputs)] == old.outputs:
        new = replace(new, outputs=old.outputs)
    if not (old.windows and new.windows):
        return new
    if old.windows.length < new.windows.length or old.inputs[0].name != new.inputs[0].name:
        return new
    return replace(
        new, inputs=old.inputs, windows=replace(new.windows, length=old.windows.length, resampled=old.windows.resampled)
    )


def _input_units(signature: Signature) -> str:
    """Return the units of the input tensors of a model that takes files. The default is plain pixels."""
    # The image size (1, 1) is a placeholder, which does not affect the units.
    return (signature.declared_input or DeclaredImage((1, 1))).units


def _describe_tensors(specs: Sequence[TensorSpec]) -> tuple[str, ...]:
    return tuple(f"{spec.name} {spec.datatype} {list(spec.shape)}" for spec in specs)
