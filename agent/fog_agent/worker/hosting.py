"""The host of one job on one node, its ops and its slots, for the live worker and the simulator."""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import lru_cache, partial
from typing import Any, Protocol

from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.worker.effects import Note
from fog_common.compat.formats import CHECKPOINT_FORMAT, FORMAT
from fog_common.disclosure import framed, problem_of
from fog_common.errors import FogError, OpError, WireError
from fog_common.files.store import FileStore
from fog_common.ids import TIERS
from fog_common.runtime.checkpoints.index import CheckpointIndex
from fog_common.runtime.checkpoints.record import Codebook, Program, Record, unknown_version
from fog_common.runtime.checkpoints.task_log import TaskLog
from fog_common.runtime.delivery.consent_gate import RowGate
from fog_common.runtime.effects import Compute
from fog_common.runtime.host.host import Host
from fog_common.runtime.machine import Numbers, OpNumbers, Peer
from fog_common.runtime.personalised_models import MESSAGES, OwnTerms
from fog_common.runtime.refs import BlobTable, Disk, Refs
from fog_common.sealing.sealer import Sealer
from fog_common.transfer.blobs import Space
from fog_common.transfer.endpoint import Endpoint
from fog_common.transfer.messages import Address, TransferLimits
from fog_common.wire import topics
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.data.consent import Statistic
from fog_common.wire.data.inputs import ExampleSet
from fog_common.wire.security.privacy import Noise
from fog_common.wire.text import printable
from fog_common.wire.types import FEW
from fog_learning.core.backend import Backend, OpResult, OpRunner
from fog_learning.core.class_counts import COUNT, is_class_count
from fog_learning.core.method import Role
from fog_learning.core.op import CONSUME, Op
from fog_learning.core.registry import method_of, own_terms
from fog_learning.job.sections import JobFile
from fog_learning.models.groups import GROUP
from fog_learning.validation.job_reader import resolve_method


class Guard(Protocol):
    """What a report needs of `fog_learning.privacy.guard.PrivacyGuard`."""

    noise: tuple[Noise, ...]


class Prepared(Struct, frozen=True):
    """Parts that a shell builds for a job, from which the core opens the host."""

    job: JobFile
    backend: Backend
    """After its preflight."""
    disk: Disk
    shelf: CheckpointIndex
    speed: dict[str, float] = {}
    """The node's measured speed, as gauges (fog_common.telemetry.node_speed)."""
    space: Space | None = None
    guard: Guard | None = None

    @property
    def dp_noise(self) -> tuple[Noise, ...] | UnsetType:
        """See WorkerState.dp_noise."""
        return self.guard.noise if self.guard and self.job.privacy.dp and len(self.guard.noise) <= FEW else UNSET

    @property
    def frozen(self) -> str | UnsetType:
        """See WorkerState.frozen."""
        return getattr(self.backend, "frozen", UNSET)


@lru_cache(maxsize=16)
def _program(
    roles: tuple[Role, ...],
    messages: tuple[type[Struct], ...],
    lockstep: bool,
    serves: bool,
    own: OwnTerms | None,
    version: int,
    *,
    compressed: bool,
    every_s: float,
    replicate_first: bool,
) -> Program:
    """One for all hosts of a simulated fleet."""
    machines = {role.name: role.machine for role in roles}
    gathering = frozenset(role.name for role in roles if role.light and role.stateful and not lockstep)
    saves_calls = "server" in gathering and not (compressed or every_s)
    messages += () if own is None else MESSAGES
    return Program(
        machines,
        messages,
        {role.name: role.talks_to for role in roles},
        {role.name: role.casts_to for role in roles},
        lockstep,
        serves,
        own,
        version,
        gathering,
        saves_calls,
        every_s=every_s,
        replicate_first=replicate_first,
    )


def program_of(job: JobFile, withhold: tuple[Statistic, ...] = ()) -> Program:
    """Return the part of the job's method that a host needs. withhold: as in the node's policy."""
    method = method_of(job)
    own = None if (terms := own_terms(job)) is None else replace(terms, withheld="own_model" in withhold)
    reshaped = job.compression is not None and (job.rounds is not None or method.name == "fog")  # see fog_learning.migrations
    return _program(
        method.roles,
        method.messages,
        method.lockstep,
        method.serves,
        own,
        CHECKPOINT_FORMAT if reshaped else FORMAT,
        compressed=job.compression is not None,
        every_s=job.checkpoint_every_s,
        replicate_first=job.privacy.final_rounds,
    )


def current(job: JobFile, codebook: Codebook, record: Record) -> Record:
    """Return a checkpoint from the disk in the present format. FormatError if the method cannot go on from it."""
    try:
        if record.format < codebook.format:
            from fog_learning.migrations import converted  # imports five methods, which few workers need

            record = converted(record, job, codebook)
        codebook.check(record)
    except WireError as error:
        raise unknown_version(f"the checkpoint of {record.task} on this node", error) from None
    return record


def open_host(setup: WorkerSetup, desired: DesiredJob, prepared: Prepared, sealer: Sealer | None) -> Host:
    """Build the job's host on this node. ConfigError if the method does not take the job, or cannot go on from a checkpoint on the disk."""
    job, name = prepared.job, desired.job
    method, plan = resolve_method(job)
    program = program_of(job, setup.withhold)
    prepared.shelf.convert(partial(current, job, Codebook(program)))
    me = Address(setup.node, setup.site, setup.tier, f"{topics.BULK}~{name}")
    blobs = BlobTable(prepared.disk)
    peers = max(desired.placement.slots + 1, len(desired.placement.tasks))
    limits = TransferLimits(chunk_bytes=setup.chunk_bytes, window_chunks=max(2, min(32, 900 // peers)))
    if setup.memory_bytes:  # one peer may fill half of it with messages
        limits, program = replace(limits, peer_bytes=setup.memory_bytes // 2), replace(program, replica_bytes=setup.memory_bytes)
    return Host(
        me,
        job=name,
        incarnation=setup.incarnation,
        program=program,
        build=lambda peer: method.build(job, plan, peer),
        refs=Refs(prepared.backend, blobs, f"{setup.node}-{setup.incarnation}"),
        endpoint=Endpoint(me, setup.fleet, name, setup.incarnation, blobs, limits, sealer=sealer, space=prepared.space),
        shelf=prepared.shelf,
        gate=RowGate(setup.node, job.privacy.share_samples, setup.rows.of(job.data.name)),
    )


def preflight(job: JobFile, backend: Backend, roles: Collection[str] | None = None) -> list[str]:
    """The problems that the backend finds, or else the trials of these roles (None: all), each a sentence for a person."""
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
    """The plane of a received frame; between sites it is `up` if the sender's tier is not above this node's."""
    if route.plane in {"d2d", "cast"}:
        return route.plane
    sender = "thing" if route.kind.startswith((topics.infer_kind(""), topics.feedback_kind(""))) else host.table.tier_of(route.sender)
    return "up" if TIERS.index(tier) >= TIERS.index(sender) else "down"


def blame(host: Host, node: str, why: str | None) -> list[Note]:
    """A line of the log about frames of that node that are dropped: at the 8th, 16th, 32nd … why: of this frame; None if it was taken."""
    count = host.endpoint.blamed.get(node, 0)
    if not why or count < 8 or count.bit_count() > 1:
        return []
    return [Note(f"frames are refused node={printable(node, 80)} last={why} so_far={count}", warning=True)]


def slots_of(desired: DesiredJob, node: str) -> tuple[dict[str, int], int]:
    """(task -> slot of the node's data tasks, number of slots in the job's roster)."""
    owners = [peer for peer in desired.placement.tasks if peer.slot >= 0]
    return {peer.task: peer.slot for peer in owners if peer.node == node}, desired.placement.slots or len({peer.slot for peer in owners})


def disclosed(examples: ExampleSet | None, setup: WorkerSetup, desired: DesiredJob | None) -> ExampleSet | None:
    """The examples with the rows of the node's own slots (simulated nodes share a backend), and their class counts unless its policy withholds them."""
    if examples is None:
        return None
    own = () if desired is None else slots_of(desired, setup.node)[0].values()
    told = () if "class_counts" in setup.withhold else own
    sets = (examples, *examples.others)
    counts = {slot: each.counts[slot] for each in sets for slot in told if slot in each.counts}
    first, *others = (replace(each, counts={}, rows={slot: each.rows[slot] for slot in own if slot in each.rows}) for each in sets)
    declarations = {slot: digest for slot, digest in (examples.declarations or {}).items() if slot in own}
    return replace(first, counts=counts, others=tuple(others), declarations=declarations or UNSET)


def warnings_of(backend: Backend, setup: WorkerSetup, desired: DesiredJob) -> list[str]:
    """Return the backend's warnings. Simulated nodes share a backend, so each takes only those of its own slots."""
    warnings: dict[str, set[int]] = getattr(backend, "warnings", {})
    if not warnings or setup.backend != "simulated":
        return list(warnings)
    own = slots_of(desired, setup.node)[0].values()
    return [text for text, slots in warnings.items() if not slots.isdisjoint(own)]


def disclosed_numbers(numbers: Numbers, row: Op | None, setup: WorkerSetup) -> Numbers:
    """The numbers of an op, without those that the node's policy withholds."""
    if row is None or row.tells is None:
        return numbers
    if row.tells in setup.withhold:
        return {}
    if row.tells == "rating" and "class_counts" in setup.withhold:
        return {name: value for name, value in numbers.items() if not is_class_count(name.removeprefix(COUNT))}
    return numbers


def numbers_of(host: Host, compute: Compute) -> dict[str, Any]:
    """The numbers of an op, with the group of its task."""
    return grouped(compute.numbers, host.table.peers.get(compute.task))


def grouped(numbers: OpNumbers, peer: Peer | None) -> dict[str, Any]:
    return {**numbers, GROUP: peer.model} if peer is not None and peer.model else dict(numbers)


def run(
    host: Host,
    job: JobFile,
    backend: OpRunner,
    compute: Compute,
    files: FileStore | None = None,
    logs: Callable[[str], TaskLog] | None = None,
    *,
    on_begun: Callable[[Compute], None] | None = None,
) -> OpResult:
    """Run an op on the values of its refs, and store its outputs. files: of the node; logs: by task. OpError for a person, whatever went wrong.

    on_begun: is called once an op that consumes an input has its values.
    """
    reads_rows = True
    try:
        row = method_of(job).op(compute.op)  # a backend may know ops that the method does not name
        reads_rows = row.rows or not (row.engine == "plain" or row.secrets)
        inputs = {name: host.refs.value(compute.task, ref, compute.epoch) for name, ref in compute.refs.items()}
        if on_begun is not None and CONSUME in compute.numbers:
            on_begun(compute)
        if row.rows:
            inputs["may_move"] = host.may_move()
        if row.files:
            inputs["files"] = files
        if row.log:
            inputs["log"] = logs and logs(compute.task)
        if compute.argument is not None:
            inputs["argument"] = compute.argument
        outputs, numbers = backend.run(compute.op, compute.task, inputs, numbers_of(host, compute))
        for name, handle in compute.into.items():
            host.refs.store(compute.task, handle, outputs[name], compute.epoch)
    except Exception as error:
        raise OpError(framed(f"{compute.op}: ", problem_of(error, reads_rows=reads_rows))) from error
    return outputs, numbers
