"""Writes a codec for thin links and smaller batches for slow nodes into the file of a job that names neither.

`planning.pace` says what would help, and this module what the job's settings and its nodes allow. It does no I/O.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from math import inf
from typing import Any, Final

from msgspec import UNSET, to_builtins
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.api.states import ENDED_STATES
from fog_common.wire.text import format_list
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.jobs.pausing import pause, resume
from fog_coordinator.placement import by_cost
from fog_coordinator.placement.disk_space import disk_requirement, free_disk_bytes
from fog_coordinator.planning import planner
from fog_coordinator.planning.pace import Pace, RoundModel
from fog_coordinator.state.jobs.job import Job, JobNote
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_coordinator.state.jobs.worker_reports import replace_workers, workers_of
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_coordinator.state.problem_texts import truncate_text
from fog_learning.compression.descriptor import COMPRESSION_MODEL_COPIES
from fog_learning.core.costs.codec_levels import level_schemes_of
from fog_learning.core.costs.codec_sizes import payload_bytes
from fog_learning.core.costs.demands import value_bytes
from fog_learning.core.costs.large_models import CHECKPOINTS_ON_DISK
from fog_learning.core.registry import method_of
from fog_learning.features.batch_shares import allows_batch_shares, min_batch_share
from fog_learning.job.compression import Compression
from fog_learning.job.compression_scheme import Scheme
from fog_learning.job.node_profile import NodeProfile
from fog_learning.job.sections import JobFile, job_spec
from fog_learning.protocols.star.server import Server
from fog_learning.validation.job_reader import job_from

MIN_LEARNER_ROUNDS: Final = 5
"""A Learner with fewer rounds may share statistics, whose rounding no later round corrects."""
MIN_REMAINING_S: Final = 60.0
"""A running job is restarted with a codec only if its rounds would otherwise take longer than this."""


def stated_spec(job: Job) -> dict[str, Any]:
    """Return the job's file without the keys that the coordinator has chosen."""
    spec = {key: value for key, value in job.spec.items() if key not in job.pace.keys}
    if "train.batch_shares" in job.pace.keys:
        spec["train"] = {key: value for key, value in spec["train"].items() if key != "batch_shares"}
    return spec


def job_choices(entry: JobEntry) -> dict[str, Any]:
    """Return the changes to the job's file with which nothing is chosen anew. See `JobStatus.choices`."""
    job, file = entry.job, entry.file
    choices = {f"method.{key}": value for key, value in job.planned_settings.items()}
    if "compression" not in entry.method.sections or file.fits_from_sums:
        return choices
    choices["compression"] = "none"
    if file.compression is not None:
        defaults = to_builtins(Compression())
        section = {key: value for key, value in job.spec["compression"].items() if value != defaults.get(key)}
        if file.compression.up == "auto" and job.state in ENDED_STATES and "schedule" not in section:
            rounds = entry.history.rounds_after(0)
            section["schedule"] = to_builtins([change for each in rounds for change in each.record.codecs])
        choices["compression"] = section
    if allows_batch_shares(file):
        choices["train.batch_shares"] = file.train.batch_shares or {}
    return choices


def set_pace(job: Job, file: JobFile, node_table: NodeTable) -> JobFile:
    """Choose for a placed job that has not begun, and return its file, which is `file` itself if nothing changes.

    A later choice replaces an earlier one only if it has another codec or other slow nodes.
    """
    paced = job_from(stated_spec(job)) if job.pace.keys else file
    if (model := _round_model(job, paced, node_table)) is None:
        return file
    keys, reason = [], ""
    if thin_node := model.thin_node() if paced.stated_compression is None else "":
        try:
            paced = _with_codec(job, paced, model.model_bytes, node_table)
            keys.append("compression")
        except ConfigError as error:
            reason = truncate_text(str(error))
    # Asynchronous rounds wait for nobody.
    may_shrink = paced.train.batch_shares is UNSET and paced.rounds is None
    if may_shrink and (shares := model.balance(_byte_fraction(paced))[1]):
        paced = replace(paced, train=replace(paced.train, batch_shares=shares))
        keys.append("train.batch_shares")
    job.pace = Pace(tuple(keys), thin_node, reason)
    old_slow, new_slow = (set(each.train.batch_shares or ()) for each in (file, paced))
    if (paced.compression, new_slow) == (file.compression, old_slow):
        return file
    _replace_file(job, file, paced, model, node_table)
    return paced


def _replace_file(job: Job, file: JobFile, paced: JobFile, model: RoundModel, node_table: NodeTable) -> None:
    added_bytes = _codec_bytes(model.model_bytes) * (bool(paced.compression) - bool(file.compression))
    job.memory_needs = {role: need + added_bytes for role, need in job.memory_needs.items()}
    job.spec = job_spec(paced)
    if paced.topology == "auto":  # its heads have checkpoints only with compression
        job.assignments = [
            replace(each, stateful=job.is_compressed) if each.binding == "tree" else each for each in job.assignments
        ]
    job.plan = by_cost.current_plan(paced, method_of(paced), job, node_table.by_name)
    job.runner_up = None


def apply_measured_pace(entry: JobEntry, node_table: NodeTable) -> str | None:
    """Choose for the last time, now that the workers have measured their nodes and the model.

    Return a line for the job's log if the workers must be replaced. Raise ConfigError for a share of an unknown node.
    """
    job = entry.job
    if job.pace.is_final:
        return None
    if unknown := [name for name in entry.file.train.batch_shares or () if node_table.get(name) is None]:
        raise ConfigError(
            f"train.batch_shares: this fleet has no node {format_list(unknown, 4)}; see `fogctl node list`"
        )
    paced = set_pace(job, entry.file, node_table)
    job.pace = replace(job.pace, is_final=True)
    if paced is entry.file:
        return None
    entry.replace_spec(job.spec)
    replace_workers(job, node_table)
    return "the workers start again with settings for the links and speeds that they have measured"


def compress_if_link_turned_thin(now: float, entry: JobEntry, fleet_state: FleetState) -> None:
    """Restart a running star with a codec, if one of its links has become thin and much of the job remains."""
    job, file, node_table = entry.job, entry.file, fleet_state.node_table
    last = entry.history.newest_round
    if file.stated_compression is not None or last - 1 not in entry.history.rounds:
        return
    round_s = entry.history.rounds[last].record.closed_at - entry.history.rounds[last - 1].record.closed_at
    # A restart repeats a round, which must not spend a privacy budget twice.
    can_switch = any(role.machine is Server for role in entry.method.roles) and not file.privacy.is_enabled
    if not can_switch or job.cancel_by or job.stop_reason or (job.rounds - last - 2) * round_s < MIN_REMAINING_S:
        return
    # A node announces a new rate only rarely, but each heartbeat has what its traffic has shown.
    rates = {
        node.node: min(filter(None, (node.link.up_bytes_per_s, node.link.down_bytes_per_s)), default=None)
        for node in node_table.known(job.occupied_nodes())
        if node.link is not None
    }
    if (model := _round_model(job, file, node_table, rates)) is None or not (thin_node := model.thin_node()):
        return
    if round_s < model.balance(1.0)[0] / 2:  # the rounds do not bear out the rate that the node has reported
        return
    try:
        paced = _with_codec(job, file, model.model_bytes, node_table)
    except ConfigError as error:
        job.pace = replace(job.pace, thin_node=thin_node, no_codec_reason=truncate_text(str(error)))
        return
    job.pace = Pace(("compression", *job.pace.keys), thin_node, is_final=True, has_late_codec=True)
    # It goes last, because a client that follows the job shows only the notes that are added at the end.
    text = f"its link has become slow, so the job is compressed after round {last}, and cannot be repeated bit for bit"
    job.notes.append(JobNote(f"{text}; `compression: none` keeps a job exact", [thin_node]))
    _replace_file(job, file, paced, model, node_table)
    entry.replace_spec(job.spec)
    pause(now, job, fleet_state, f"the link of {thin_node} has become thin")
    resume(now, job, fleet_state, "the workers start again with a codec, from the last round's model")


def _byte_fraction(file: JobFile) -> float:
    """Return what the job's strongest codec leaves of the bytes."""
    if file.compression is None:
        return 1.0
    scheme = file.compression.up_scheme or level_schemes_of(file)[-1]
    shapes = [(1000, 1000)]
    return payload_bytes(scheme, shapes, value_bytes(file)) / payload_bytes(Scheme(), shapes, value_bytes(file))


def _round_model(
    job: Job, file: JobFile, node_table: NodeTable, rates: Mapping[str, float | None] = {}
) -> RoundModel | None:
    """Return None unless the job averages a model of known size. `rates` replace the announced bandwidths."""
    if not job.root_node or not job.roster or "compression" not in method_of(file).sections or file.fits_from_sums:
        return None
    if planner.needs_measurement(file) and not job.blocks:
        return None
    try:
        spec = planner.model_spec_of(file, job.blocks)
    except ConfigError:
        return None
    root_profile, *profiles = (
        NodeProfile(each.node, replace(each.effective_facts, bandwidth_bytes_s=rates.get(each.node) or each.bytes_s))
        for each in by_cost.node_profiles([job.root_node, *job.roster], node_table.by_name)
    )
    summaries = (worker.examples for worker in workers_of(job, node_table).values() if worker.examples is not None)
    min_share = min_batch_share(file, [each.costs.min_batch_share for each in summaries if each.costs is not UNSET])
    return RoundModel(file, spec, profiles, root_profile, min_share) if spec.parameters else None


def _with_codec(job: Job, file: JobFile, model_bytes: float, node_table: NodeTable) -> JobFile:
    """Return the file with the first codec that it allows. Raise ConfigError with the reason if it can have none."""
    if file.has_strategy:
        raise ConfigError("its own strategy may need the exact updates")
    if file.learner is not UNSET and file.train.rounds < MIN_LEARNER_ROUNDS:
        raise ConfigError(f"a Learner with fewer than {MIN_LEARNER_ROUNDS} rounds may need the exact updates")
    if file.privacy.secure:
        raise ConfigError("privacy.secure_aggregation masks the updates, which leaves nothing to compress")
    for name, task_count in Counter(assignment.node for assignment in job.assignments).items():
        if (node := node_table.get(name)) is None:
            continue
        if file.method["name"] == "fog" and file.method.get("mode") != "vertical" and node.profile.links:
            raise ConfigError("its clusters average over direct links, which a codec would rule out")
        added_bytes = task_count * _codec_bytes(model_bytes)
        needed_bytes = job.memory_on(name) + (0 if job.is_compressed else added_bytes)
        if node.free_bytes is not None:
            used_bytes = needed_bytes - node.unused_reserved_bytes(job.id, needed_bytes)
            room_bytes = min(node.free_bytes + used_bytes, node.profile.memory_bytes or inf)
            if needed_bytes > room_bytes:
                raise ConfigError(
                    f"with a codec {name} would need {needed_bytes / 1e6:.0f} MB of memory, and has {room_bytes / 1e6:.0f}"
                )
        # What a codec keeps in memory is in each checkpoint too.
        disk_bytes = disk_requirement(job).checkpoint_bytes + CHECKPOINTS_ON_DISK * added_bytes
        if (free_bytes := free_disk_bytes(node)) is not None and disk_bytes > free_bytes:
            raise ConfigError(
                f"with a codec {name} would need {disk_bytes / 1e6:.0f} MB of disk, and has {free_bytes / 1e6:.0f}"
            )
    spec = job_spec(file)
    try:
        return job_from(spec | {"compression": {"up": "auto", "sparse": False}})
    except ConfigError:  # gossip and asynchronous rounds have nobody who could choose for each round
        return job_from(spec | {"compression": {"up": {"quantize": 4}}})


def _codec_bytes(model_bytes: float) -> int:
    return int(COMPRESSION_MODEL_COPIES * model_bytes)
