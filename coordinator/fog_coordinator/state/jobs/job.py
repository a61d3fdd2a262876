"""A job as the coordinator knows it, and its row in the journal. Pure."""

from __future__ import annotations

from collections.abc import Collection
from functools import cached_property
from math import fsum
from typing import Annotated, Any

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.ids import Id
from fog_common.runtime.machine import Blob
from fog_common.telemetry.metrics import ENERGY_SOURCES, PREPARE_USE, TRAINING_USES
from fog_common.wire.api.jobs import Energy
from fog_common.wire.api.states import CANCELLED, ENDED_STATES, FAILED, FINISHED, PLACED_STATES, WAITING
from fog_common.wire.byte_counters import BytesByPlane
from fog_common.wire.control.messages import Placement
from fog_common.wire.control.op_failures import OpFailure
from fog_common.wire.control.personalised_models import MissingModelReason
from fog_common.wire.control.preflight_findings import BlockReport, ClassSet
from fog_common.wire.data.consent import RowTerms
from fog_common.wire.data.inputs import Inputs, Moments
from fog_common.wire.files.modules import ShippedModule, pinned_module
from fog_common.wire.security.privacy import LineageAccount, RdpCurve
from fog_common.wire.serving.deployment import DEFAULT_MAX_BATCH, StoredFile
from fog_common.wire.types import (
    MAX_FLEET_ITEMS,
    MAX_ITEMS,
    MAX_SAFE_INTEGER,
    AnyFloat,
    Builtins,
    CheckpointLabels,
    Finite,
    FleetCounters,
    Hash,
    HashOrNone,
    IdOrNone,
    NonNegativeFloat,
    NonNegativeInt,
    ShortStr,
    ShortStrs,
    Task,
    Text,
)
from fog_coordinator.planning.free_tasks import worker_bytes
from fog_coordinator.planning.hysteresis import Hysteresis
from fog_coordinator.planning.planner import PlacementPlan
from fog_coordinator.state.counters import EnergyReading
from fog_coordinator.state.effects import JournalRow
from fog_coordinator.state.jobs.assignments import Assignment, AssignmentIndex
from fog_coordinator.state.jobs.usage import MAX_METERS_PER_NODE, SentMeter, TrafficMeters
from fog_coordinator.state.serving.served import NodeMemory, ServingJobState
from fog_learning.core.costs.demands import SERVING_WORKER_BYTES
from fog_learning.core.method import Method
from fog_learning.job.registry_model import registered_model
from fog_learning.job.sections import JobFile
from fog_learning.validation.job_reader import rounds_of

LongText = Annotated[str, Meta(max_length=1_000_000)]
"""What the coordinator wrote itself for a person, out of the texts of many nodes."""


class WorkerRefusal(Struct, frozen=True):
    """A node whose worker refused the job, and the facts of the node that must change before it is asked again."""

    incarnation: NonNegativeInt
    """Incarnation of that worker."""
    nonce: ShortStr
    """Nonce of the agent's connection then."""
    profile_digest: LongText = field(name="profile")
    """Digest of the parts of the node's profile that only a repair changes."""
    text: LongText
    """The worker's reason."""


class WorkerCrashes(Struct, frozen=True):
    """Workers that ended by themselves on one node, one after the other."""

    since_round: NonNegativeInt = field(name="since")
    """Rounds that were closed when the first of them ended."""
    count: NonNegativeInt = field(default=0, name="times")
    incarnation: NonNegativeInt = 0
    """Of the last one; `reason` it ended, for a person."""
    reason: LongText = field(default="", name="why")


class Job(Struct, dict=True):
    """A job without its history and its log, which have tables of their own. Its indexes are not in its row."""

    id: Id
    name: ShortStr
    user: Text
    token: Text
    spec: Builtins
    method: ShortStr
    root_role: ShortStr
    lockstep: bool
    rounds: NonNegativeInt
    submitted_at: Finite
    order: NonNegativeInt
    """Number in the order of submission."""
    state: ShortStr = WAITING
    since: Finite = 0.0
    """Time at which the job entered its state."""
    started_at: Finite | None = None
    ended_at: Finite | None = None
    paused_at: Finite | None = None
    """Time since which the clock of a job that has begun stands still: from its pause until it runs again."""
    paused_s: NonNegativeFloat = 0.0
    """Length of its earlier pauses."""
    reason: LongText = field(default="", name="why")
    problems: Annotated[list[LongText], Meta(max_length=MAX_FLEET_ITEMS)] = []
    refused: bool = False
    """The preflight found that the nodes cannot run the job."""
    roster: Annotated[list[Id], Meta(max_length=MAX_FLEET_ITEMS)] = []
    """Node of each slot."""
    standby_nodes: Annotated[list[Id], Meta(max_length=MAX_FLEET_ITEMS)] = field(default=[], name="watching")
    """Nodes that joined late and found no free slot."""
    blocks: Annotated[tuple[BlockReport, ...], Meta(max_length=MAX_FLEET_ITEMS)] = ()
    """Blocks of a user's own module, as a worker reported them."""
    classes: ClassSet | None = None
    """Meaning of the labels on the nodes with which the job began."""
    inputs: Inputs | None = None
    """Scale and names of the model's inputs and outputs, fixed when the job began; None before that, and without data."""
    node_moments: Annotated[dict[Id, Moments], Meta(max_length=MAX_FLEET_ITEMS)] = field(default={}, name="own_moments")
    """data.scale: per_node: node -> moments of its rows, as far as it may tell them."""
    versions: Annotated[dict[ShortStr, ShortStr], Meta(max_length=MAX_ITEMS)] = {}
    """Name -> version of what computes on the root's node."""
    initial_weights_digest: ShortStr = field(default="", name="weights")
    """Digest of the file with the first weights on these nodes."""
    layout: HashOrNone = ""
    """Digest of names, types and shapes of the model's tensors, as most of its workers built it; '' = unknown."""
    adopted: bool = False
    """Its table was taken over from a node, and rounds may be missing."""
    worker_refusals: Annotated[dict[Id, WorkerRefusal], Meta(max_length=MAX_FLEET_ITEMS)] = field(
        default={}, name="refusers"
    )
    """node -> refusal of its worker, after training has begun."""
    sample_receiving_roles: Annotated[list[ShortStr], Meta(max_length=MAX_ITEMS)] = field(default=[], name="insight")
    """Roles whose tasks get samples of other nodes, see Role.insight."""
    torch_free_roles: Annotated[list[ShortStr], Meta(max_length=MAX_ITEMS)] = field(default=[], name="light")
    """Roles whose tasks need no torch."""
    evaluator_role: ShortStr = field(default="", name="rating")
    """Role that may rate in place of the root, see Role.rates."""
    shared_dataset: IdOrNone = field(default="", name="moving")
    """Data set whose rows move between nodes of the job, see Data.may_move_rows; '' = none."""
    row_terms: Annotated[dict[Id, RowTerms], Meta(max_length=MAX_FLEET_ITEMS)] = field(default={}, name="terms")
    """Node -> its terms for these rows, as the table of the present view has them."""
    memory_needs: Annotated[dict[ShortStr, NonNegativeInt], Meta(max_length=MAX_ITEMS)] = field(
        default={}, name="needs"
    )
    """Assignment.memory_key -> bytes of memory by which placement chose nodes; unknown for a role that is missing here."""
    assignments: Annotated[list[Assignment], Meta(max_length=MAX_FLEET_ITEMS)] = field(default=[], name="seats")
    view: NonNegativeInt = 0
    replica_holders: Annotated[dict[Task, Id], Meta(max_length=MAX_FLEET_ITEMS)] = field(default={}, name="buddies")
    ingress: Annotated[dict[ShortStr, ShortStrs], Meta(max_length=MAX_ITEMS)] = {}
    """Peer from outside the job -> roles whose tasks it may ask, from the next view on."""
    ingress_view: NonNegativeInt = 0
    """View in which the last of them was admitted."""
    published_ingress: Annotated[dict[ShortStr, ShortStrs], Meta(max_length=MAX_ITEMS)] = field(
        default={}, name="ingress_told"
    )
    """The same, as the table of the present view says it."""
    max_incarnations: Annotated[dict[Id, NonNegativeInt], Meta(max_length=MAX_FLEET_ITEMS)] = field(
        default={}, name="tops"
    )
    """node -> highest incarnation of its workers."""
    meters: Annotated[dict[ShortStr, SentMeter], Meta(max_length=MAX_METERS_PER_NODE * MAX_FLEET_ITEMS)] = {}
    """`node/incarnation` -> bytes that this worker sent."""
    energy_j: FleetCounters = {}
    """Joules by source."""
    energy_breakdown: FleetCounters = field(default={}, name="energy_by")
    """Joules by `role/source/use`."""
    legacy_energy_total: bool = field(default=False, name="whole_energy")
    """It ended under format version 1, which counted the power at rest and the preparation in a job's energy."""
    node_joules: FleetCounters = {}
    """Joules by node."""
    energy_readings: Annotated[dict[Id, EnergyReading], Meta(max_length=MAX_FLEET_ITEMS)] = field(
        default={}, name="readings"
    )
    """node -> its last reading whose joules are in these sums."""
    warned: Annotated[set[LongText], Meta(max_length=MAX_FLEET_ITEMS)] = set()
    """Budgets about which the job has warned, and notes of its workers that its log has."""
    overspending_node: IdOrNone = field(default="", name="spender")
    """Node with data that left because it alone used up a budget; it counts in none any more (jobs.budgets.lone_spender)."""
    stop_reason: LongText = field(default="", name="stop")
    """Reason for which the root is asked for its present model: a budget is used up, or a person ends the job. '' while it is not asked."""
    cancel_by: Finite | None = None
    """Time by which the root of a cancelled job must have stopped; None: the job was not cancelled."""
    checkpoints: Annotated[
        dict[Task, Annotated[dict[Id, CheckpointLabels], Meta(max_length=MAX_FLEET_ITEMS)]],
        Meta(max_length=MAX_FLEET_ITEMS),
    ] = field(default={}, name="saves")
    """task -> node -> labels of its Saves there, as last reported."""
    metrics: Annotated[dict[ShortStr, AnyFloat], Meta(max_length=MAX_ITEMS)] = field(default={}, name="numbers")
    """Numbers of the result."""
    digest: HashOrNone = ""
    """Digest of the result's weights."""
    registered_as: NonNegativeInt = 0
    """Number of the version that they became, under the job's name; 0: none."""
    kept_digests: Annotated[dict[NonNegativeInt, Hash], Meta(max_length=MAX_FLEET_ITEMS)] = field(
        default={}, name="kept"
    )
    """Earlier round -> digest of its weights, which came with the result."""
    personalised_models: Annotated[
        dict[NonNegativeInt, Blob | MissingModelReason], Meta(max_length=MAX_FLEET_ITEMS)
    ] = field(default={}, name="own")
    """Slot -> the stored file with its node's own model, or why the result lacks it."""
    faults: Annotated[dict[Text, OpFailure], Meta(max_length=MAX_METERS_PER_NODE * MAX_FLEET_ITEMS)] = {}
    """`task/incarnation` -> what keeps this task with data from taking part."""
    worker_crashes: Annotated[dict[Id, WorkerCrashes], Meta(max_length=MAX_FLEET_ITEMS)] = field(
        default={}, name="ends"
    )
    """node -> ends of its workers since the job began, or since one of them did lasting work."""
    plan: PlacementPlan | None = None
    """Places of the tasks and predicted cost of a step; None if unknown."""
    runner_up: PlacementPlan | None = None
    planned_settings: Builtins = field(default={}, name="settled")
    """Keys of the `method` section that placement has fixed."""
    replanned: bool = False
    """The plan was checked again after the workers measured their nodes."""
    stale_incarnations: Annotated[dict[Id, NonNegativeInt], Meta(max_length=MAX_FLEET_ITEMS)] = field(
        default={}, name="stale"
    )
    """node -> incarnation of a worker that is to be replaced, and does not count as ready. It was started for another cut, or its peers know
    a newer one of this node, started on a second machine with the same id."""
    worker_start_s: Annotated[dict[Id, NonNegativeFloat], Meta(max_length=MAX_FLEET_ITEMS)] = field(
        default={}, name="starts"
    )
    """node -> seconds that its last worker took to start."""
    hysteresis: Hysteresis = field(default_factory=Hysteresis, name="steady")
    pinned_model: tuple[Id, NonNegativeInt] | None = field(default=None, name="pinned")
    """(name, version) of the model of the registry with which it was submitted."""
    files: Annotated[tuple[StoredFile, ...], Meta(max_length=MAX_ITEMS)] = ()
    """Files that its nodes fetch before their workers start."""
    serves: bool = False
    """See Method.serves."""
    serving: ServingJobState | None = None
    """None for a job that does not serve, and while it waits for its model's export."""
    sealed: bool = False
    """Its frames are sealed, from its submit to its end."""
    adopted_round: NonNegativeInt = 0
    """Round after which it was paused, by the table from which it was taken over; 0 once its root has reported a round."""
    epsilon_spent: NonNegativeFloat | UnsetType = UNSET
    """The most that a node has reported."""
    rdp: RdpCurve | UnsetType = UNSET
    """With differential privacy, a bound on its Rényi curve on any node: zeros before the first report, and UNSET if a node's noise is unknown."""
    inherited_privacy: LineageAccount | UnsetType = field(default=UNSET, name="inherited")
    """The privacy account of the models from which it starts."""
    simulated: bool | UnsetType = UNSET
    """It is private, and has run on simulated nodes."""
    tree_view: NonNegativeInt | UnsetType = field(default=UNSET, name="tree")
    """As in Placement."""
    warnings: Annotated[
        dict[LongText, Annotated[list[Id], Meta(max_length=MAX_FLEET_ITEMS)]], Meta(max_length=MAX_ITEMS)
    ] = {}
    """A warning -> the nodes that have reported it; see `job_warnings`."""

    def apply_job_file(self, file: JobFile, method: Method) -> None:
        """Note which rows of others its nodes will see, which tasks need no torch, and which model it takes."""
        self.evaluator_role = next((role.name for role in method.roles if role.rates), "")
        self.torch_free_roles = method.light_roles(file)
        self.sample_receiving_roles = [role.name for role in method.roles if role.insight]
        self.shared_dataset = file.data.name if file.data.may_move_rows else ""
        self.serves, self.root_role = method.serves, "" if method.serves else method.root
        self.pinned_model = (model.name, model.version) if (model := registered_model(file)) is not None else None

    def serving_bytes(self, node: str = "", memory: NodeMemory | None = None) -> int:
        """Memory of a worker that serves, with room for the second version of a rollout. node: of a model that is cut, the blocks there count.

        memory: in place of what is noted for the node.
        """
        if (declared_mb := self.spec["resources"]["memory_mb"]) is not None:
            return int(declared_mb) * 1_000_000
        if self.serving is not None and not self.serving.is_cut:
            return SERVING_WORKER_BYTES + self.serving.full_model_bytes(
                memory or self.serving.memory.get(node, NodeMemory()), self.max_batch
            )
        if self.serving is None or not (assignments := self.assignment_index.on_node(node)):
            return SERVING_WORKER_BYTES
        return SERVING_WORKER_BYTES + 2 * self.serving.split_bytes(
            assignments[0].task, is_entry=assignments[0].slot >= 0
        )

    @property
    def max_batch(self) -> int:
        """Of a job that serves."""
        return int(self.spec["method"].get("max_batch", DEFAULT_MAX_BATCH))

    def memory_on(self, node: str) -> int:
        """Bytes that the job's worker on a node is expected to need; 0: unknown, or the node has no task."""
        assignments = self.assignment_index.on_node(node)
        return min(
            MAX_SAFE_INTEGER,
            self.serving_bytes(node)
            if self.serves and assignments
            else worker_bytes(self.memory_needs.get(assignment.memory_key, 0) for assignment in assignments),
        )

    @property
    def module(self) -> ShippedModule | None:
        """The shipped code that it runs."""
        return pinned_module(self.spec.get("model", {}))

    def model_versions(self) -> set[tuple[str, int]]:
        """(name, version) of the models of the registry that it needs until it ends."""
        if self.serving is not None:
            versions = (
                {self.serving.active.version}
                if self.serving.rollout is None
                else self.serving.rollout.needed_versions()
            )
            return {(self.serving.model, number) for number in versions}
        return set() if self.pinned_model is None else {self.pinned_model}

    @property
    def personalised_digests(self) -> list[str]:
        return [model.digest for model in self.personalised_models.values() if isinstance(model, Blob)]

    def is_torch_free(self, node: str, roles: Collection[str]) -> bool:
        """Whether the node's worker needs no torch. roles: of its tasks; without any, those count for which the node is prepared."""
        return all(
            role in self.torch_free_roles
            for role in roles or (assignment.role for assignment in self.assignments if assignment.successor == node)
        )

    def is_stale(self, node: str, incarnation: int) -> bool:
        """Whether the worker of a node is to be replaced."""
        return incarnation <= self.stale_incarnations.get(node, -1)

    @property
    def worker_spec(self) -> dict[str, Any]:
        """The job file for workers, with the keys that placement has fixed."""
        return (
            {**self.spec, "method": {**self.spec["method"], **self.planned_settings}}
            if self.planned_settings
            else self.spec
        )

    @property
    def assignment_index(self) -> AssignmentIndex:
        index: AssignmentIndex | None = vars(self).get("_assignment_index")
        if index is None or not index.is_index_of(self.assignments):
            index = vars(self)["_assignment_index"] = AssignmentIndex(self.assignments, self.root_role)
        return index

    @cached_property
    def traffic(self) -> TrafficMeters:
        return TrafficMeters(self.meters)

    @cached_property
    def checkpointed_tasks(self) -> dict[str, set[str]]:
        """node -> tasks of which `checkpoints` has labels there, or had them."""
        tasks: dict[str, set[str]] = {}
        for task, labels_by_node in self.checkpoints.items():
            for node in labels_by_node:
                tasks.setdefault(node, set()).add(task)
        return tasks

    @property
    def root(self) -> str:
        return self.assignment_index.root

    @property
    def owners(self) -> dict[str, str]:
        """See AssignmentIndex.owners."""
        return self.assignment_index.owners

    def assignment_of(self, task: str) -> Assignment | None:
        return self.assignment_index.by_task.get(task)

    def record_incarnations(self) -> None:
        """Workers that a table names count in `max_incarnations`."""
        for assignment in self.assignments:
            for node, incarnation in ((assignment.node, assignment.incarnation), assignment.last_instance):
                if node and incarnation:
                    self.max_incarnations[node] = max(self.max_incarnations.get(node, 0), incarnation)

    def placement(self, locations: dict[str, tuple[str, str]]) -> Placement:
        """The present table. places: node -> (site, tier)."""
        task_nodes = {assignment.node for assignment in self.assignments}
        checkpoint_sources = {
            assignment.task: assignment.checkpoint_source
            for assignment in self.assignments
            if assignment.checkpoint_source
        }
        others = sorted(
            {*checkpoint_sources.values(), *self.replica_holders.values(), *self.published_ingress} - task_nodes
        )
        return Placement(
            job=self.id,
            view=self.view,
            root=self.root,
            tasks=tuple(assignment.peer() for assignment in self.assignments),
            buddies=dict(self.replica_holders),
            fetch=checkpoint_sources,
            places={node: locations[node] for node in others if node in locations},
            stop=self.stop_reason,
            ingress=dict(self.published_ingress),
            terms=dict(self.row_terms),
            tree=self.tree_view,
        )

    def participants(self) -> set[str]:
        """Nodes with a task of this job, or with a Save that a task fetches, or prepared as a successor."""
        if self.state not in PLACED_STATES:
            return set()
        return {
            node
            for assignment in self.assignments
            for node in (
                assignment.node,
                assignment.successor,
                "" if assignment.checkpoint_fetched else assignment.checkpoint_source,
            )
            if node
        }

    def involves(self, node: str) -> bool:
        """Whether the node is one of the participants."""
        return self.state in PLACED_STATES and any(
            node
            in (
                assignment.node,
                assignment.successor,
                "" if assignment.checkpoint_fetched else assignment.checkpoint_source,
            )
            for assignment in self.assignment_index.involving(node)
        )

    def sent_bytes(self) -> BytesByPlane:
        planes = zip(*(msgspec.structs.astuple(meter.sent) for meter in self.meters.values()), strict=True)
        return BytesByPlane(*(min(MAX_SAFE_INTEGER, sum(plane)) for plane in planes))

    def ideal_bytes(self) -> int:
        return sum(meter.ideal_bytes for meter in self.meters.values())

    def energy(self) -> Energy:
        """Joules of the job by use. The label is that of the least certain part."""
        sources = [source for source in ENERGY_SOURCES if source in self.energy_j]
        if not sources:
            return Energy()
        if self.legacy_energy_total:
            return Energy(value=sum(joules for _, joules in sorted(self.energy_j.items())), source=sources[-1])

        def joules_of(*uses: str) -> float:
            return fsum(joules for key, joules in self.energy_breakdown.items() if key.rpartition("/")[2] in uses)

        return Energy(
            value=joules_of(*TRAINING_USES),
            source=sources[-1],
            preparing=joules_of(PREPARE_USE),
            idle=joules_of("idle"),
            tail=joules_of("tail"),
        )

    def final_state(self, reason: str) -> str:
        """State of the job when its root has finished. why: reason of a failure, or ''."""
        return CANCELLED if self.cancel_by is not None else FAILED if reason else FINISHED

    def age_s(self, now: float) -> float:
        """Job time at `now`: seconds since the first training step could begin, without pauses."""
        return (
            0.0
            if self.started_at is None
            else max(0.0, (now if self.paused_at is None else self.paused_at) - self.started_at - self.paused_s)
        )

    def wall_s(self, now: float) -> float:
        """Job time at `now`, or at the job's end if it has ended."""
        return self.age_s(self.ended_at if self.ended_at is not None else now)

    def total_paused_s(self, now: float) -> float:
        """Seconds until `now` for which the job's clock has stood still."""
        return self.paused_s + (0.0 if self.paused_at is None else max(0.0, now - self.paused_at))

    @property
    def under_way(self) -> bool:
        """Whether the job has begun and not ended, so that it may have a model; it need not run now."""
        return self.started_at is not None and self.state not in ENDED_STATES

    def nodes_with_files(self) -> set[str]:
        """Nodes that may have files of the job."""
        return {
            *self.max_incarnations,
            *(node for assignment in self.assignments for node in (assignment.node, assignment.successor) if node),
        }

    def row(self) -> JournalRow:
        return JournalRow("jobs", (self.id,), msgspec.msgpack.encode(self))


def new_job(
    file: JobFile, method: Method, spec: dict[str, Any], *, id: str, user: str, token: str, submitted_at: float
) -> Job:
    """A job that has no nodes and no place in the order of submission yet. spec: the job file as builtins."""
    return Job(
        id,
        file.name,
        user,
        token,
        spec,
        method.name,
        method.root,
        method.lockstep,
        rounds_of(file),
        submitted_at,
        order=0,
    )


decode_job = msgspec.msgpack.Decoder(Job).decode
