"""Opens a job's host and runs its ops. Both the real worker process and the simulator use these functions."""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import lru_cache, partial
from typing import Any, Protocol

from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.worker.effects import LogMessage
from fog_common.compat.formats import CHECKPOINT_FORMAT
from fog_common.disclosure import Problem, problem_of, wrap_problem
from fog_common.errors import FogError, OpError, WireError
from fog_common.files.store import FileStore
from fog_common.ids import TIERS
from fog_common.runtime.checkpoints.index import CheckpointIndex
from fog_common.runtime.checkpoints.record import CheckpointRecord, MethodCodec, Program, unknown_version_error
from fog_common.runtime.checkpoints.task_log import TaskLog
from fog_common.runtime.delivery.consent_gate import RowConsentGate
from fog_common.runtime.effects import Compute
from fog_common.runtime.host.host import Host
from fog_common.runtime.machine import Metrics, OpParams, Peer
from fog_common.runtime.personalised_models import COLLECTION_MESSAGES, CollectionPolicy
from fog_common.runtime.refs import BlobTable, Disk, RefStore
from fog_common.sealing.sealer import Sealer
from fog_common.transfer.blobs import LargeBlobSpace
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import Address, TransferLimits
from fog_common.wire import topics
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.data.consent import Statistic
from fog_common.wire.data.inputs import ExampleSummary
from fog_common.wire.security.privacy import NoiseSetting
from fog_common.wire.text import printable
from fog_common.wire.types import MAX_ITEMS
from fog_learning.core.backend import Backend, OpResult, OpRunner
from fog_learning.core.evaluation.baselines import CLASS_SHARE_PREFIX
from fog_learning.core.evaluation.box_histograms import packed_histograms_of
from fog_learning.core.evaluation.class_counts import COUNT_PREFIX, is_class_count
from fog_learning.core.evaluation.report_counts import without_report_counts
from fog_learning.core.method import Role
from fog_learning.core.op import BATCH_SHARE_PARAM, CONSUME_PARAM, Op, no_step
from fog_learning.core.registry import method_of, personalised_model_policy
from fog_learning.job.sections import JobFile
from fog_learning.models.groups import MODEL_GROUP_PARAM
from fog_learning.validation.job_reader import resolve_method


class NoiseReporter(Protocol):
    """The part of `fog_learning.privacy.guard.PrivacyGuard` that a worker's report needs."""

    noise: tuple[NoiseSetting, ...]


class PreparedJob(Struct, frozen=True):
    """The parts that the worker builds for a job before WorkerCore can open its host."""

    job: JobFile
    backend: Backend
    """The backend, which has passed its preflight check (see `preflight`)."""
    disk: Disk
    """Reads the blobs (large values, such as weights) of the checkpoints on this node."""
    checkpoint_index: CheckpointIndex
    speed_gauges: dict[str, float] = {}
    """The node's measured speed, as gauges (fog_common.telemetry.node_speed)."""
    space: LargeBlobSpace | None = None
    """Storage for large incoming blobs. Without it, they are assembled on the heap."""
    guard: NoiseReporter | None = None

    @property
    def dp_noise(self) -> tuple[NoiseSetting, ...] | UnsetType:
        """The noise settings for differential privacy, if the job uses it and they fit into a report."""
        return self.guard.noise if self.guard and self.job.privacy.dp and len(self.guard.noise) <= MAX_ITEMS else UNSET

    @property
    def frozen(self) -> str | UnsetType:
        """The digest of the model's frozen weights, which the worker can leave out of what it sends."""
        return getattr(self.backend, "frozen", UNSET)


@lru_cache(maxsize=16)
def _cached_program(
    roles: tuple[Role, ...],
    messages: tuple[type[Struct], ...],
    lockstep: bool,
    serves: bool,
    collection_policy: CollectionPolicy | None,
    *,
    compressed: bool,
    checkpoint_every_s: float,
    replicate_first: bool,
    paces_replicas: bool,
) -> Program:
    """Build a Program, the description of a learning method from which a host runs its tasks.

    It is cached so that all hosts in a simulation share one.

    Args:
        lockstep: Whether all tasks advance, and roll back, together.
        collection_policy: How the nodes' personalised models are collected at the end, if they are.
        replicate_first: Whether messages that follow a checkpoint wait until another node holds a copy of it.
    """
    machines = {role.name: role.machine for role in roles}
    # A `light` role needs no torch, and a `stateful` one has replicated checkpoints. Such a role aggregates updates.
    aggregating_roles = frozenset(role.name for role in roles if role.light and role.stateful and not lockstep)
    # Whether every model that the server sends out is also part of one of its checkpoints.
    checkpoints_sent_models = "server" in aggregating_roles and not (compressed or checkpoint_every_s)
    if collection_policy is not None:
        messages += COLLECTION_MESSAGES
    return Program(
        machines,
        messages,
        {role.name: role.talks_to for role in roles},
        {role.name: role.casts_to for role in roles},  # the roles that receive its broadcasts
        lockstep,
        serves,
        collection_policy,
        CHECKPOINT_FORMAT,
        aggregating_roles,
        checkpoints_sent_models,
        checkpoint_interval_s=checkpoint_every_s,
        replicate_first=replicate_first,
        paces_replicas=paces_replicas,
    )


def program_of(job: JobFile, withhold: tuple[Statistic, ...] = ()) -> Program:
    """Return the part of the job's method that a host needs.

    `withhold` lists what the node's policy keeps on the node. Its value "own_model" means the personalised model.
    """
    method = method_of(job)
    policy = personalised_model_policy(job)
    collection_policy = None if policy is None else replace(policy, withheld="own_model" in withhold)
    return _cached_program(
        method.roles,
        method.messages,
        method.lockstep,
        method.serves,
        collection_policy,
        compressed=job.compression is not None,
        checkpoint_every_s=job.checkpoint_every_s,
        replicate_first=job.privacy.forbids_repeated_rounds,
        paces_replicas=method.paces_replicas(job),
    )


def migrate_checkpoint(job: JobFile, codebook: MethodCodec, record: CheckpointRecord) -> CheckpointRecord:
    """Convert a stored checkpoint to the current format. Raise FormatError if the method cannot resume from it.

    `codebook` encodes and decodes the method's states and messages.
    """
    try:
        if record.format < codebook.format:
            from fog_learning.migrations import convert_checkpoint  # imports five methods, which few workers need

            record = convert_checkpoint(record, job, codebook)
        codebook.check(record)
    except WireError as error:
        raise unknown_version_error(f"the checkpoint of {record.task} on this node", error) from None
    return record


def open_host(setup: WorkerSetup, desired: DesiredJob, prepared: PreparedJob, sealer: Sealer | None) -> Host:
    """Build the job's host on this node. `sealer` encrypts its messages end to end, if the job asks for that.

    Raises:
        ConfigError: The method rejects the job, or cannot resume from a checkpoint on disk.
    """
    job = prepared.job
    method, method_settings = resolve_method(job)
    program = program_of(job, setup.withhold)
    prepared.checkpoint_index.convert(partial(migrate_checkpoint, job, MethodCodec(program)))
    # The last part is the level of the MQTT topic that marks this job's bulk data.
    address = Address(setup.node, setup.site, setup.tier, f"{topics.BULK}~{desired.job}")
    blobs = BlobTable(prepared.disk)
    peer_count = max(desired.placement.slots + 1, len(desired.placement.tasks))
    # All peers together should have at most 900 chunks in flight, because brokers drop messages once 1000 are queued.
    window_chunks = max(2, min(32, 900 // peer_count))
    limits = TransferLimits(chunk_bytes=setup.chunk_bytes, window_chunks=window_chunks)
    if setup.memory_bytes:  # one peer's messages may take up to half of the worker's memory
        limits = replace(limits, peer_bytes=setup.memory_bytes // 2)
        program = replace(program, max_replica_bytes=setup.memory_bytes)
    return Host(
        address,
        job=desired.job,
        incarnation=setup.incarnation,
        program=program,
        build=lambda peer: method.build(job, method_settings, peer),
        refs=RefStore(prepared.backend, blobs, f"{setup.node}-{setup.incarnation}"),
        # The reliable transport to other nodes. `setup.fleet` names the set of a coordinator and its nodes.
        endpoint=Endpoint(
            address, setup.fleet, desired.job, setup.incarnation, blobs, limits, sealer=sealer, space=prepared.space
        ),
        shelf=prepared.checkpoint_index,
        # Decides whether training samples (rows) may leave this node.
        gate=RowConsentGate(setup.node, job.privacy.share_samples, setup.rows.for_dataset(job.data.name)),
    )


def preflight(job: JobFile, backend: Backend, roles: Collection[str] | None = None) -> list[str]:
    """Check that the backend can run the job, and return the problems as sentences for the user.

    If the backend finds none itself, the dry-run op (`Role.trial`) of each role in `roles` is run. None means all
    roles.
    """
    if problems := backend.preflight():
        return problems
    for role in method_of(job).roles:
        if role.trial and (roles is None or role.name in roles):
            try:
                backend.run(role.trial, role.name, {}, {})
            except FogError as error:
                problems.append(problem_of(error))
    return problems


def plane_of(route: topics.Route, host: Host, tier: str) -> str:
    """Return the traffic category under which a received frame (one MQTT message) is counted.

    It is "d2d" (device to device) within a site, that is, a local network, and "cast" for a broadcast. A frame between
    sites is "up" unless the sender's tier is above this node's, and then it is "down".
    """
    if route.plane in {"d2d", "cast"}:
        return route.plane
    is_from_device = route.kind.startswith((topics.infer_kind(""), topics.feedback_kind("")))
    sender_tier = "thing" if is_from_device else host.table.tier_of(route.sender)
    return "up" if TIERS.index(tier) >= TIERS.index(sender_tier) else "down"


def dropped_frame_warnings(host: Host, node: str, reason: str | None) -> list[LogMessage]:
    """Return a warning for the 8th, 16th, 32nd and so on of the frames from `node` that were dropped.

    `reason` says why the current frame was dropped, and is None if it was accepted.
    """
    count = host.endpoint.rejected_by_node.get(node, 0)
    if not reason or count < 8 or count.bit_count() > 1:
        return []
    return [LogMessage(f"frames are refused node={printable(node, 80)} last={reason} so_far={count}", warning=True)]


def slots_of(desired: DesiredJob, node: str) -> tuple[dict[str, int], int]:
    """Return the slot of each task on this node that has one, and the total number of slots in the job."""
    slot_holders = [peer for peer in desired.placement.tasks if peer.slot >= 0]
    local_slots = {peer.task: peer.slot for peer in slot_holders if peer.node == node}
    slot_count = desired.placement.slots or len({peer.slot for peer in slot_holders})
    return local_slots, slot_count


def _local_slot_numbers(desired: DesiredJob, node: str) -> Collection[int]:
    slot_by_task, _ = slots_of(desired, node)
    return slot_by_task.values()


def disclosable_examples(
    examples: ExampleSummary | None, setup: WorkerSetup, desired: DesiredJob | None
) -> ExampleSummary | None:
    """Return the part of the summary of the training examples that this node reports.

    It covers only the node's slots, which matters because simulated nodes share a backend. Class counts are left out if
    the node's policy withholds them.
    """
    if examples is None:
        return None
    local_slots = () if desired is None else _local_slot_numbers(desired, setup.node)
    disclosed_slots = () if "class_counts" in setup.withhold else local_slots
    counts = {}
    local_summaries = []
    for summary in (examples, *examples.other_datasets):
        counts.update({slot: summary.class_counts[slot] for slot in disclosed_slots if slot in summary.class_counts})
        row_counts = {slot: summary.rows[slot] for slot in local_slots if slot in summary.rows}
        local_summaries.append(replace(summary, class_counts={}, rows=row_counts))
    first, *others = local_summaries
    # A declaration is the digest of the classes and features that the user's training code declares for a slot.
    declarations = {slot: digest for slot, digest in (examples.declarations or {}).items() if slot in local_slots}
    return replace(first, class_counts=counts, other_datasets=tuple(others), declarations=declarations or UNSET)


def warnings_of(backend: Backend, setup: WorkerSetup, desired: DesiredJob) -> list[str]:
    """Return the backend's warnings. Simulated nodes share a backend, so each takes only those of its own slots."""
    warnings: dict[str, set[int]] = getattr(backend, "warnings", {})
    if not warnings or setup.backend != "simulated":
        return list(warnings)
    local_slots = _local_slot_numbers(desired, setup.node)
    return [text for text, slots in warnings.items() if not slots.isdisjoint(local_slots)]


def notes_of(backend: Backend, setup: WorkerSetup, desired: DesiredJob) -> list[str] | None:
    """Return the backend's notes on the files that this node has read, or None if it has read none."""
    notes_by_slot: dict[int, tuple[str, ...]] = getattr(backend, "notes", {})
    slots = list(notes_by_slot)
    if setup.backend == "simulated":  # all nodes share the backend
        local_slots = _local_slot_numbers(desired, setup.node)
        slots = [slot for slot in slots if slot in local_slots]
    notes = (_without_state_folder(note, setup.state_dir) for slot in slots for note in notes_by_slot[slot])
    return list(dict.fromkeys(notes)) if slots else None


def _without_state_folder(note: str, state_dir: str) -> str:
    """Shorten the path with which a note on a recording begins, since the user has never named that folder."""
    folder = f"{state_dir}/"
    if not note.startswith(f"{folder}recordings/"):
        return note
    if isinstance(note, Problem):
        return Problem(note.removeprefix(folder), note.public, note.unsealed.removeprefix(folder))
    return note.removeprefix(folder)


def disclosable_metrics(metrics: Metrics, op: Op | None, setup: WorkerSetup) -> Metrics:
    """Return an op's metrics without those that the node's policy withholds.

    `op.tells` is the kind of statistic that the metrics disclose, and "rating" stands for evaluation results.
    """
    if "class_counts" in setup.withhold:
        if packed_histograms_of(metrics):  # a detector's whole evaluation is by class
            return {}
        metrics = {name: value for name, value in metrics.items() if not name.startswith(CLASS_SHARE_PREFIX)}
        metrics = without_report_counts(metrics)
    if op is None or op.tells is None:
        return metrics
    if op.tells in setup.withhold:
        return {}
    if op.tells == "rating" and "class_counts" in setup.withhold:
        return {name: value for name, value in metrics.items() if not is_class_count(name.removeprefix(COUNT_PREFIX))}
    return metrics


def op_params(job: JobFile, op: str, params: OpParams, peer: Peer | None) -> dict[str, Any]:
    """Return an op's params, plus what sets its task apart: its model group, and its node's share of a batch."""
    result = dict(params)
    if peer is None:
        return result
    if peer.model:
        result[MODEL_GROUP_PARAM] = peer.model
    is_slow = job.train.batch_share(peer.node) < 1
    if is_slow and any(known.name == op and known.steps is not no_step for known in method_of(job).ops):
        result[BATCH_SHARE_PARAM] = job.batch_share_in_round(peer.node, int(params.get("round", 0)))
    return result


def run_op(
    host: Host,
    job: JobFile,
    backend: OpRunner,
    compute: Compute,
    files: FileStore | None = None,
    logs: Callable[[str], TaskLog] | None = None,
    *,
    on_begun: Callable[[Compute], None] | None = None,
) -> OpResult:
    """Run an op on the values that its refs (references to the host's values) point to, and store its outputs there.

    Args:
        files: The node's file store, for ops that use files.
        logs: Returns a task's durable local storage, for ops that use it.
        on_begun: Called once an op that consumes an input, that is, may empty it to free memory, has fetched its
            values.

    Returns:
        The op's outputs and its metrics.

    Raises:
        OpError: Anything went wrong. Its text is meant for the user.
    """
    reads_rows = True
    try:
        op = method_of(job).op(compute.op)  # a backend may know ops that the method does not name
        # The error of an op that can read rows may quote them, and has to be redacted. `op.rows`
        # marks an op that moves rows between nodes. An op that uses only numpy ("plain") or the node's keys reads none.
        reads_rows = op.rows or not (op.engine == "plain" or op.secrets)
        # The epoch tells this instance of the task from those before a rollback.
        inputs = {name: host.refs.value(compute.task, ref, compute.epoch) for name, ref in compute.refs.items()}
        if on_begun is not None and CONSUME_PARAM in compute.params:
            on_begun(compute)
        if op.rows:
            inputs["may_move"] = host.row_permissions()
        if op.files:
            inputs["files"] = files
        if op.log:
            inputs["log"] = None if logs is None else logs(compute.task)
        if compute.argument is not None:
            inputs["argument"] = compute.argument
        params = op_params(job, compute.op, compute.params, host.table.peers.get(compute.task))
        outputs, metrics = backend.run(compute.op, compute.task, inputs, params)
        for name, handle in compute.into.items():  # the handle under which each output is stored
            host.refs.store(compute.task, handle, outputs[name], compute.epoch)
    except Exception as error:
        raise OpError(wrap_problem(f"{compute.op}: ", problem_of(error, reads_rows=reads_rows))) from error
    return outputs, metrics
