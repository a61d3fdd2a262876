"""Checks that the result which a node delivers to the coordinator is plausible for its job.

A job's root task, such as the FedAvg server, is trusted to compute the model. What it reports about the rounds, the
metrics (`numbers` in a round's record) and the model's tensors is checked. This module does no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from math import isfinite
from typing import Final

import msgspec

from fog_common.errors import ConfigError, FogError, WireError
from fog_common.runtime.machine import Blob, RoundRecord
from fog_common.transfer.frames import is_hash
from fog_common.wire.api.states import ENDED_STATES
from fog_common.wire.control.personalised_models import MissingModelReason, overlay_tensors
from fog_common.wire.tensors import Buffer, layout, layout_of
from fog_coordinator.registry.baseline_report import baseline_report
from fog_coordinator.registry.model_card import build_model_card
from fog_coordinator.registry.photo_baseline_report import photo_baseline_report
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_coordinator.state.jobs.worker_reports import workers_of
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_learning.core.registry import personalised_model_policy
from fog_learning.job.pretrained import frozen_base_of
from fog_learning.models import is_custom_model, resolve_model
from fog_learning.models.baseline import read_baselines
from fog_learning.models.groups import job_for_group
from fog_learning.models.photo_baseline import read_photo_baselines

DEFAULT_ROUNDS_PER_S: Final = 20.0
"""The speed that is assumed for a job that has not reported any round."""
MAX_SPEEDUP: Final = 5.0
"""The largest plausible factor by which a job can have sped up since its last reported round."""


def sender_refusal(entry: JobEntry | None, task: str, node: str) -> str | None:
    """Return None if a result is expected from this task on this node.

    Otherwise return '' if the job has already ended, or the code of the reason why the result is refused.
    """
    if entry is None:
        return "unknown_job"
    if entry.job.state in ENDED_STATES:
        return ""
    root = entry.job.root_assignment
    is_expected = entry.job.is_in_progress and root is not None and (root.task, root.node) == (task, node)
    return None if is_expected else "not_placed"


def result_problem(
    now: float,
    entry: JobEntry,
    reason: str,
    metrics: Mapping[str, float],
    rounds: Iterable[RoundRecord],
    models: Mapping[int, Buffer | None],
    current_layout: str = "",
) -> str | None:
    """Return why a result is refused, as text for a user, or None if it is valid.

    Args:
        reason: Why the job has failed according to its root, or '' if it has succeeded.
        models: The final weights under key 0, and the kept weights of earlier rounds under their round. A value of None
            means that the weights did not arrive.
        current_layout: From `agreed_layout`. It is valid besides the one that the job began with.
    """
    records = list(rounds)
    ran_all_rounds = not reason and not entry.job.stop_reason
    if problem := _rounds_problem(now, entry, {record.round for record in records}, ran_all_rounds):
        return problem
    if problem := _metrics_problem(entry, [metrics, *(record.numbers for record in records)]):
        return problem
    return None if reason else _models_problem(entry, models, current_layout)


def agreed_layout(job: Job, node_table: NodeTable) -> str:
    """Return the layout that more than half of the job's nodes report now, or ''.

    An upgrade in the middle of a job can change which constants of a custom module the result holds.
    """
    counts = Counter(worker.layout for worker in workers_of(job, node_table).values())
    return next((layout for layout, count in counts.items() if 2 * count > len(job.occupied_nodes())), "")


def record_baseline_report(entry: JobEntry, content: Buffer | None) -> str | None:
    """Keep the report that a result of the model `baseline` holds. Return why the result is refused, if it is."""
    job = entry.job
    if job.inputs is None or not entry.file.learns_machines:
        return None
    try:
        if (base := frozen_base_of(entry.file.model)) is not None:
            cameras = read_photo_baselines("the model", content or b"", base.pinned.feature_shape)
            report = photo_baseline_report(cameras, job.rounds, job.roster)
        else:
            machines = read_baselines("the model", content or b"", job.inputs)
            report = baseline_report(machines, job.inputs.features, job.rounds, job.roster)
    except FogError as error:
        return None if job.stop_reason else str(error)
    job.report_json = msgspec.json.encode(report).decode()
    return None


def _rounds_problem(now: float, entry: JobEntry, reported_rounds: set[int], ran_all_rounds: bool) -> str | None:
    """Return what is implausible about the reported rounds, or None.

    `ran_all_rounds` says that the job neither failed nor was stopped. A root may have lost the records of some rounds,
    but there must have been time to run them.
    """
    job = entry.job
    newest = entry.history.newest_round
    if out_of_range := [round_number for round_number in reported_rounds if not 0 <= round_number <= job.rounds]:
        return f"it completes round {out_of_range[0]} of {job.rounds}"
    # `last_round` can exceed `newest`, because it also counts the round stored on the nodes of a paused job.
    last = max([entry.last_round, *reported_rounds])
    if ran_all_rounds and last < job.rounds:
        return f"it ends after round {last} of {job.rounds}"
    # An adopted job was recovered from its nodes after the coordinator lost its state, and with it the early rounds.
    first = min(reported_rounds, default=0) if job.adopted and not newest else newest + 1
    missing_count = sum(round_number not in reported_rounds for round_number in range(first, last))
    if missing_count and missing_count > _max_unreported_rounds(now, entry):
        return (
            f"it lacks {missing_count} of the rounds after round {newest}, and there was not enough time for that many"
        )
    return None


def _max_unreported_rounds(now: float, entry: JobEntry) -> float:
    """Return the most rounds that can have been completed since the newest reported one."""
    job = entry.job
    newest = entry.history.newest_round
    since = started_at = job.started_at if job.started_at is not None else now
    if newest in entry.history.rounds:
        since = entry.history.rounds[newest].received_at
    ran_s = since - started_at - job.paused_s
    rounds_per_s = newest / ran_s if newest and ran_s > 0 else DEFAULT_ROUNDS_PER_S
    return MAX_SPEEDUP * rounds_per_s * (now - since)


def _metrics_problem(entry: JobEntry, all_metrics: Iterable[Mapping[str, float]]) -> str | None:
    """Describe the first of the method's primary metrics that exceeds its maximum, if any."""
    # `headline_of` lists the primary metrics, and `most` is a metric's maximum, such as 1.0 for an accuracy.
    limits = {metric.name: metric.most for metric in entry.method.headline_of(entry.file) if metric.most is not None}
    for metrics in all_metrics:
        for name, limit in limits.items():
            metric = metrics.get(name, 0.0)
            if isfinite(metric) and metric > limit:
                return f"{name} is {metric:g}, more than {limit:g}"
    return None


def _models_problem(entry: JobEntry, models: Mapping[int, Buffer | None], current_layout: str) -> str | None:
    """Describe the first model whose tensors differ in name, shape or type from those that the workers have built."""
    # A layout is a digest of the tensors' names, shapes and types. Some methods' results are not such a model.
    expected_layout = entry.job.layout if entry.method.gives_model else ""
    if not expected_layout:
        return None
    for round_number, content in models.items():
        name = f"the model of round {round_number}" if round_number else "the model"
        if content is None:
            return f"{name} is missing"
        try:
            actual_layout = layout_of(content)
        except WireError as error:
            return f"{name} cannot be read: {error}"
        if actual_layout not in (expected_layout, current_layout):
            return f"{name} has different tensors from those of the job's workers"
    return None


def validate_personalised_models(
    entry: JobEntry,
    reported: Mapping[int, Blob | MissingModelReason],
    shared: Buffer | None,
    contents: Mapping[str, Buffer],
) -> dict[int, Blob | MissingModelReason]:
    """Return each slot's personalised model, or the reason why it has none.

    The result names each by a Blob. An invalid model is dropped without affecting the others.

    Args:
        reported: The models as the job's root task (the one that delivers the result) has reported them, by slot.
        shared: The weights of the model that all nodes share.
        contents: The received files, by digest.

    Returns:
        A model or a reason for each slot. The reason is "silent" if nothing was reported, and "unfit" if the model is
            invalid or did not arrive. The result is empty for a job that collects no personalised models.
    """
    if (settings := personalised_model_policy(entry.file)) is None:
        return {}
    # In a job with several architectures, `assignment.model` names the group of slots that train the same one.
    groups = {assignment.slot: assignment.model or "" for assignment in entry.job.assignments if assignment.slot >= 0}
    models = {slot: reported.get(slot, "silent") for slot in sorted(groups)}
    blobs = {slot: model for slot, model in models.items() if isinstance(model, Blob)}
    # With `stays_on_node`, the nodes must keep their models, so none is accepted.
    received = {
        slot: contents[blob.digest]
        for slot, blob in blobs.items()
        if is_hash(blob.digest) and blob.digest in contents and not settings.stays_on_node
    }
    if entry.job.layout:  # a job without a layout may deliver files that hold no tensors
        # With `overlays_shared`, the shared model supplies the tensors that a personalised one lacks.
        underlying_weights = shared if settings.overlays_shared else None
        layouts = {slot: _layout(content, underlying_weights) for slot, content in received.items()}
        expected_layouts = {
            group: _expected_layouts(entry, group, [layouts[slot] for slot in layouts if groups[slot] == group])
            for group in set(groups.values())
        }
        received = {
            slot: content for slot, content in received.items() if layouts[slot] in expected_layouts[groups[slot]]
        }
    return models | {slot: "unfit" for slot in blobs if slot not in received}


def _layout(personalised: Buffer, shared: Buffer | None) -> str:
    """Return the layout of the personalised tensors laid over the shared ones, or '' if they cannot be read."""
    try:
        return layout(tensor[:3] for tensor in overlay_tensors(personalised, shared))  # name, dtype and shape
    except WireError:
        return ""


def _expected_layouts(entry: JobEntry, group: str, layouts: list[str]) -> set[str]:
    """Return the acceptable layouts for a group of slots that train the same model.

    Only nodes can build a user's custom module, so for such a model the most frequent of their `layouts` are accepted.
    """
    model = job_for_group(entry.file, group).model
    model_card = build_model_card(entry)
    if not is_custom_model(model) and model_card.inputs is not None and model_card.outputs is not None:
        try:
            shapes = resolve_model(model, model_card.inputs.shape, model_card.outputs).parameter_shapes()
        except ConfigError:
            return set()
        dtype = "F64" if entry.file.train.dtype == "float64" else "F32"
        return {layout((name, dtype, shape) for name, shape in shapes.items())}
    counts = Counter(filter(None, layouts))
    max_count = max(counts.values(), default=0)
    return {candidate for candidate, count in counts.items() if count == max_count}
