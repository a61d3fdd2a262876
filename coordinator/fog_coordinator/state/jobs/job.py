"""A job as the coordinator knows it, which is also its row in the journal.

A task's *successor* is the node to which it is about to move.

Where a field has `name=`, that is its name in the journal.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import cached_property
from math import fsum
from typing import Annotated, Any

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType, field

from fog_common.ids import Id
from fog_common.runtime.machine import Blob
from fog_common.telemetry.metrics import ENERGY_SOURCES, PREPARE_USE, TRAINING_USES
from fog_common.wire.api.jobs import Energy
from fog_common.wire.api.reports import ModelReport
from fog_common.wire.api.states import CANCELLED, ENDED_STATES, FAILED, FINISHED, PLACED_STATES, RUNNING, WAITING
from fog_common.wire.byte_counters import BytesByPlane
from fog_common.wire.control.messages import Placement
from fog_common.wire.control.op_failures import OpFailure
from fog_common.wire.control.personalised_models import MissingModelReason
from fog_common.wire.control.preflight_findings import BlockReport, ClassSet
from fog_common.wire.data.consent import RowTerms
from fog_common.wire.data.inputs import ExampleSummary, Inputs, Moments
from fog_common.wire.files.modules import ShippedModule, pinned_module
from fog_common.wire.security.privacy import LineageAccount, RdpCurve
from fog_common.wire.serving.deployment import DEFAULT_MAX_BATCH, StoredFile
from fog_common.wire.serving.shared_memory import MemoryNeed
from fog_common.wire.types import (
    MAX_FLEET_ITEMS,
    MAX_ITEMS,
    MAX_SAFE_INTEGER,
    AnyFloat,
    Builtins,
    CheckpointLabels,
    Finite,
    FleetCounters,
    FleetItems,
    FleetItemsBy,
    Hash,
    HashOrNone,
    IdOrNone,
    Items,
    ItemsBy,
    NonNegativeFloat,
    NonNegativeInt,
    ShortStr,
    ShortStrs,
    Task,
    Text,
)
from fog_coordinator.planning.free_tasks import worker_bytes
from fog_coordinator.planning.hysteresis import Hysteresis
from fog_coordinator.planning.pace import Pace
from fog_coordinator.planning.planner import PlacementPlan
from fog_coordinator.state.counters import EnergyReading
from fog_coordinator.state.effects import JournalRow
from fog_coordinator.state.jobs.assignments import Assignment, AssignmentIndex
from fog_coordinator.state.jobs.usage import MAX_METERS_PER_NODE, SentMeter, TrafficMeters
from fog_coordinator.state.serving.memory import INTERPRETER, NodeMemory, process_need
from fog_coordinator.state.serving.rollout import Rollout
from fog_coordinator.state.serving.served import ServedVersion, ServingJobState
from fog_coordinator.state.serving.splits import SplitState
from fog_learning.core.costs.demands import SERVING_WORKER_BYTES
from fog_learning.core.method import Method
from fog_learning.core.registry import METHODS
from fog_learning.job.registry_model import registered_model
from fog_learning.job.sections import JobFile
from fog_learning.validation.job_reader import rounds_of

LongText = Annotated[str, Meta(max_length=1_000_000)]
"""Text for a user that the coordinator has composed, possibly from the texts of many nodes."""


class WorkerRefusal(Struct, frozen=True):
    """A worker's refusal of the job, with the facts about its node that must change before it is asked again."""

    incarnation: NonNegativeInt
    """The incarnation of that worker."""
    nonce: ShortStr
    """The nonce that identified the agent's connection at the time."""
    profile_digest: LongText = field(name="profile")
    """A digest of those parts of the node's self-description that only a repair changes."""
    text: LongText
    """The worker's reason."""


class WorkerCrashes(Struct, frozen=True):
    """A series of consecutive crashes of a job's workers on one node."""

    since_round: NonNegativeInt = field(name="since")
    """The number of completed rounds at the first crash."""
    count: NonNegativeInt = field(default=0, name="times")
    incarnation: NonNegativeInt = 0
    """The incarnation of the last worker that crashed. `reason` tells a user why it did."""
    reason: LongText = field(default="", name="why")


class JobNote(Struct):
    """A note on how data was read, in the words of the first of the nodes that have made it."""

    text: LongText
    nodes: Annotated[list[Id], Meta(max_length=MAX_FLEET_ITEMS)]
    texts_differ: bool = False
    """Whether other nodes have named other files or numbers."""


class Job(Struct, dict=True):
    """The durable state of one job. Its history and log have separate tables, and its indexes are not stored.

    **Phases** (`state`).

    - WAITING or QUEUED: the job lacks suitable nodes, or they are busy. Admission fills `roster` and `assignments`.
    - PREPARING: the job is placed, and its workers run the preflight, a check of data, code and resources that
      decides whether it runs or fails.
    - RUNNING: `started_at` is set and the job's clock runs, until the root delivers a result or the job is ended.
    - PAUSED: it keeps its assignments, but has no workers. It resumes by way of QUEUED and PREPARING.
    - FINISHED, FAILED or CANCELLED: the job has ended, and no longer occupies its nodes.

    **Invariants** (checked by `state.invariants`).

    - Each task has one assignment, and the task of a slot is on the node that `roster` has for that slot.
    - A placed job has assignments, unless it is a serving job.
    - Once the job has begun, its clock stands still exactly while it is not RUNNING, and then no task is live.
    - No task has gone live in a view later than `view`.

    **After a crash** the job is decoded from its row. One that was recovered from its nodes instead is marked
    `adopted`.
    """

    id: Id
    name: ShortStr
    user: Text
    token: Text
    """The idempotency token of the submission."""
    spec: Builtins
    """The user's job file as plain values."""
    method: ShortStr
    root_role: ShortStr
    lockstep: bool
    """Whether all tasks must advance together. See `Method.lockstep`."""
    rounds: NonNegativeInt
    submitted_at: Finite
    order: NonNegativeInt
    """The job's position in the order of submission."""
    state: ShortStr = WAITING
    since: Finite = 0.0
    """The time at which the job entered its state."""
    started_at: Finite | None = None
    ended_at: Finite | None = None
    paused_at: Finite | None = None
    """The time since which the clock of a started job has stood still. It is set from a pause until the job runs again.
    """
    paused_s: NonNegativeFloat = 0.0
    """The total length of its earlier pauses."""
    reason: LongText = field(default="", name="why")
    """Why the job is in its state, as text for a user."""
    problems: Annotated[list[LongText], Meta(max_length=MAX_FLEET_ITEMS)] = []
    refused: bool = False
    """Whether the preflight has found that the nodes cannot run the job."""
    roster: Annotated[list[Id], Meta(max_length=MAX_FLEET_ITEMS)] = []
    """The node of each slot."""
    standby_nodes: Annotated[list[Id], Meta(max_length=MAX_FLEET_ITEMS)] = field(default=[], name="watching")
    """Nodes that joined late and found no free slot."""
    blocks: FleetItems[BlockReport] = ()
    """The shapes and costs of the blocks (groups of layers) of a user's custom model, as a worker has reported them."""
    classes: ClassSet | None = None
    """What the labels mean on the nodes with which the job began."""
    inputs: Inputs | None = None
    """The scale and names of the model's inputs and outputs. They are fixed when a job with data begins, and None
    otherwise.
    """
    node_moments: FleetItemsBy[Id, Moments] = field(default={}, name="own_moments")
    """With `data.scale: per_node`, the statistical moments of each node's examples, as far as it may share them."""
    reference_examples: ItemsBy[Id, ExampleSummary] = {}
    """What some nodes have reported when the job began. A later worker's broken column stands out against them."""
    versions: ItemsBy[ShortStr, ShortStr] = {}
    """The versions of the software that computes on the root's node, by name."""
    initial_weights_digest: ShortStr = field(default="", name="weights")
    """The digest of the file with the initial weights on the job's nodes."""
    layout: HashOrNone = ""
    """A digest of the names, types and shapes of the model's tensors as most workers built it, or '' if unknown."""
    report_json: Annotated[str, Meta(max_length=1 << 23)] | UnsetType = UNSET
    """The report of a model that tests itself, which is made from its result."""
    adopted: bool = False
    """Whether the job's table was recovered from a node, in which case rounds may be missing from its history."""
    worker_refusals: FleetItemsBy[Id, WorkerRefusal] = field(default={}, name="refusers")
    """The nodes whose workers have refused the job after training began."""
    sample_receiving_roles: Annotated[list[ShortStr], Meta(max_length=MAX_ITEMS)] = field(default=[], name="insight")
    """The roles whose tasks receive samples of other nodes. See `Role.insight`."""
    torch_free_roles: Annotated[list[ShortStr], Meta(max_length=MAX_ITEMS)] = field(default=[], name="light")
    """Roles whose tasks need no torch."""
    evaluator_role: ShortStr = field(default="", name="rating")
    """The role that may evaluate the model in place of the root. See `Role.rates`."""
    shared_dataset: IdOrNone = field(default="", name="moving")
    """The data set whose examples may move between the job's nodes, or '' if none does. See `Data.may_move_rows`."""
    row_terms: FleetItemsBy[Id, RowTerms] = field(default={}, name="terms")
    """Each node's policy on sending and seeing those examples, as the table of the current view has it."""
    memory_needs: ItemsBy[ShortStr, NonNegativeInt] = field(default={}, name="needs")
    """The bytes of memory that placement has assumed, by task or `Assignment.memory_key`. See `memory_of`."""
    assignments: Annotated[list[Assignment], Meta(max_length=MAX_FLEET_ITEMS)] = field(default=[], name="seats")
    view: NonNegativeInt = 0
    replica_holders: FleetItemsBy[Task, Id] = field(default={}, name="buddies")
    """For each stateful task, the node that holds the replica of its checkpoints."""
    ingress: ItemsBy[ShortStr, ShortStrs] = {}
    """For each client outside the job, the roles whose tasks it may send requests to from the next view on."""
    ingress_view: NonNegativeInt = 0
    """The view in which the last of those clients was admitted."""
    published_ingress: ItemsBy[ShortStr, ShortStrs] = field(default={}, name="ingress_told")
    """`ingress` as the table of the current view has it."""
    max_incarnations: FleetItemsBy[Id, NonNegativeInt] = field(default={}, name="tops")
    """The highest incarnation of the job's workers on each node."""
    meters: Annotated[dict[ShortStr, SentMeter], Meta(max_length=MAX_METERS_PER_NODE * MAX_FLEET_ITEMS)] = {}
    """The bytes that each worker has sent, by `node/incarnation`."""
    energy_j: FleetCounters = {}
    """Joules by source, which says how they were obtained: measured, fitted (a corrected sensor) or modelled."""
    energy_breakdown: FleetCounters = field(default={}, name="energy_by")
    """Joules by `role/source/use`, where the use is what they were spent on, such as `compute` or `idle`."""
    node_joules: FleetCounters = {}
    energy_readings: FleetItemsBy[Id, EnergyReading] = field(default={}, name="readings")
    """For each node, the last reading whose joules are included in these totals."""
    warned: Annotated[set[LongText], Meta(max_length=MAX_FLEET_ITEMS)] = set()
    """The budget warnings that are in the log already, so that none is repeated."""
    overspending_node: IdOrNone = field(default="", name="spender")
    """A node with data that was removed because it alone exhausted a budget, and now counts towards none.

    See `jobs.budgets.find_overspending_node`.
    """
    stop_reason: LongText = field(default="", name="stop")
    """Why the root is asked to finish early with its current model, such as a spent budget. It is empty otherwise."""
    cancel_by: Finite | None = None
    """The time by which the root of a cancelled job must have stopped, or None if no such cancellation is pending."""
    checkpoints: FleetItemsBy[Task, FleetItemsBy[Id, CheckpointLabels]] = field(default={}, name="saves")
    """The labels (numbers) of each task's checkpoints on each node, as last reported."""
    metrics: ItemsBy[ShortStr, AnyFloat] = field(default={}, name="numbers")
    digest: HashOrNone = ""
    registered_as: NonNegativeInt = 0
    """The version that those weights became in the registry, under the job's name, or 0 if none."""
    kept_digests: FleetItemsBy[NonNegativeInt, Hash] = field(default={}, name="kept")
    """The digests of the weights of earlier rounds that came with the result, by round."""
    personalised_models: FleetItemsBy[NonNegativeInt, Blob | MissingModelReason] = field(default={}, name="own")
    """For each slot, the stored file with its personalised model, or why the result lacks it."""
    faults: Annotated[dict[Text, OpFailure], Meta(max_length=MAX_METERS_PER_NODE * MAX_FLEET_ITEMS)] = {}
    """The failed computation that keeps a task with data from taking part, by `task/incarnation`."""
    worker_crashes: FleetItemsBy[Id, WorkerCrashes] = field(default={}, name="ends")
    """Each node's worker crashes since the job began, or since its worker last made progress (e.g. a checkpoint)."""
    plan: PlacementPlan | None = None
    """Where the tasks run and the predicted cost of a training step, or None if unknown."""
    runner_up: PlacementPlan | None = None
    """The second-best plan."""
    planned_settings: Builtins = field(default={}, name="settled")
    """The keys of the `method` section that placement has chosen."""
    pace: Pace = Pace()
    """What the coordinator has chosen for thin links and slow nodes. The chosen keys are also in `spec`."""
    replanned: bool = False
    """Whether the plan was checked again after the workers had measured their nodes."""
    stale_incarnations: FleetItemsBy[Id, NonNegativeInt] = field(default={}, name="stale")
    """For each node, the incarnation up to which a worker must be replaced and does not count as ready.

    For example, the worker was started for another split of the model, or its peers know a newer worker that was
    started on a second machine with the same id.
    """
    worker_start_s: FleetItemsBy[Id, NonNegativeFloat] = field(default={}, name="starts")
    """The seconds that each node's last worker took to start."""
    hysteresis: Hysteresis = field(default_factory=Hysteresis, name="steady")
    """Since when a better plan has been known. The job switches only after it has stayed better for a while."""
    pinned_model: tuple[Id, NonNegativeInt] | None = field(default=None, name="pinned")
    """The (name, version) of the registry's model with which the job was submitted."""
    files: Items[StoredFile] = ()
    """Files that its nodes fetch before their workers start."""
    serves: bool = False
    """Whether the job serves a model instead of training one. See `Method.serves`."""
    serving: ServingJobState | None = None
    """The state of serving. It is None for other jobs, and while the job waits for its model's export to ONNX."""
    sealed: bool = False
    """Whether the job's messages are encrypted end to end. This is fixed at submission."""
    adopted_round: NonNegativeInt = 0
    """The round after which the job was paused, according to its adopted table. It is 0 once the root has reported a
    round.
    """
    epsilon_spent: NonNegativeFloat | UnsetType = UNSET
    """The highest differential privacy epsilon that any node has reported as spent."""
    rdp: RdpCurve | UnsetType = UNSET
    """With differential privacy, a bound on the job's Rényi DP (RDP) curve on any node.

    It is all zeros before the first report, and UNSET if some node's noise is unknown.
    """
    inherited_privacy: LineageAccount | UnsetType = field(default=UNSET, name="inherited")
    """The combined privacy cost of the earlier jobs from whose models it starts."""
    simulated: bool | UnsetType = UNSET
    """Whether this is a job with privacy protection that has run on simulated nodes, where that protects nothing."""
    tree_view: NonNegativeInt | UnsetType = field(default=UNSET, name="tree")
    """With `topology: auto`, the view in which the current aggregation tree was formed. See `Placement.tree`."""
    warnings: ItemsBy[LongText, Annotated[list[Id], Meta(max_length=MAX_FLEET_ITEMS)]] = {}
    """Each warning with the nodes that have reported it. See `job_warnings`."""
    notes: Annotated[list[JobNote], Meta(max_length=MAX_ITEMS)] = []
    """The nodes' notes on their data. See `job_notes`."""
    starting_spare: IdOrNone = ""
    """A chain's spare whose worker is not ready, so that other nodes still hold the replicas."""

    def apply_job_file(self, file: JobFile, method: Method) -> None:
        """Set the fields that follow from the job file and its method, such as the roles' properties and the model."""
        self.evaluator_role = next((role.name for role in method.roles if role.rates), "")
        self.torch_free_roles = method.light_roles(file)
        self.sample_receiving_roles = [role.name for role in method.roles if role.insight]
        self.shared_dataset = file.data.name if file.data.may_move_rows else ""
        self.serves = method.serves
        self.lockstep = method.lockstep
        self.root_role = "" if method.serves else method.root
        model = registered_model(file)
        self.pinned_model = (model.name, model.version) if model is not None else None

    def enter(self, now: float, state: str, reason: str = "") -> None:
        self.state, self.since, self.reason = state, now, reason

    def run_on(self, now: float) -> None:
        """Enter the state `running`, in which the job's clock goes on."""
        self.paused_s, self.paused_at = self.total_paused_s(now), None
        self.enter(now, RUNNING)

    def serving_need(
        self, node: str = "", memory: NodeMemory | None = None, candidate: ServedVersion | None = None
    ) -> MemoryNeed:
        """Return the memory that serving needs on a node. No part is shared if the job needs a process of its own.

        If the model is cut, only the blocks on `node` count. `memory` overrides what is
        recorded for the node, and `candidate` is a version that is about to be rolled out.
        """
        declared_bytes = int(self.spec["resources"]["memory_mb"] or 0) * 1_000_000
        if (serving := self.serving) is None:
            return MemoryNeed(declared_bytes or SERVING_WORKER_BYTES)
        memory = memory or self.node_memory(node)
        versions = [*serving.held_versions(node), *filter(None, [candidate])]
        process, model = process_need(memory), MemoryNeed(0)
        if not serving.is_cut:
            model = serving.model_need(versions, memory, self.max_batch)
        elif assignments := self.assignment_index.on_node(node):
            model = MemoryNeed(serving.split_bytes(node, assignments[0].task) + max(0, int(memory.extra_bytes)))
        alone_bytes = declared_bytes or max(0, process.alone_bytes + model.alone_bytes)
        if not serving.may_share_process(versions, memory):
            return MemoryNeed(alone_bytes)
        parts = {INTERPRETER: 0} if declared_bytes else {**process.shared, **model.shared}
        return MemoryNeed(alone_bytes, {name: min(MAX_SAFE_INTEGER, size) for name, size in parts.items()})

    def serving_bytes(self, node: str = "") -> int:
        """Return what serving needs on a node that runs no other job."""
        return self.serving_need(node).alone_bytes

    def shared_memory(self, node: str) -> dict[str, int]:
        """Return the node's `DesiredJob.shared_memory`, which is empty if the job needs a process of its own.

        A node stays in the shared process until it is sent a version that may not run there, so that a rollout which
        fails on its canaries restarts no other worker.
        """
        if (serving := self.serving) is None:
            return {}
        sent_versions = [served for served in serving.all_versions if served.version in serving.versions_of(node)]
        if not serving.may_share_process(sent_versions, self.node_memory(node)):
            return {}
        return dict(self.serving_need(node).shared) or {INTERPRETER: 0}

    def node_memory(self, node: str) -> NodeMemory:
        return NodeMemory() if self.serving is None else self.serving.memory.get(node, NodeMemory())

    def can_swap(self) -> bool:
        """Whether a node reserves a second version only in a rollout. A declared `memory_mb` has to include it."""
        return self.serving is not None and self.serving.can_swap() and not self.spec["resources"]["memory_mb"]

    @property
    def report(self) -> ModelReport | None:
        return msgspec.json.decode(self.report_json, type=ModelReport) if self.report_json else None

    @property
    def rollout(self) -> Rollout | None:
        """The last rollout of a serving job, which may have settled."""
        return self.serving.rollout if self.serving else None

    @property
    def split_state(self) -> SplitState | None:
        return self.serving.split_state if self.serving else None

    @property
    def model_section(self) -> dict[str, Any]:
        return self.spec.get("model") or {}

    @property
    def is_compressed(self) -> bool:
        return isinstance(self.spec.get("compression"), dict)

    @property
    def source_names(self) -> Sequence[str]:
        """The cameras and sensors that feed a serving job's model."""
        return self.spec["method"].get("sources", ()) if self.serves else ()

    @property
    def event_broker(self) -> str | None:
        """The name of the broker on which a serving job publishes the answers for its sources."""
        return self.spec["method"].get("events") if self.serves else None

    @property
    def max_batch(self) -> int:
        """The largest batch of a serving job."""
        return int(self.spec["method"].get("max_batch", DEFAULT_MAX_BATCH))

    def memory_of(self, assignment: Assignment) -> int:
        """Return the bytes that a worker with only this task should need, or 0 if unknown."""
        return self.memory_needs.get(assignment.task) or self.memory_needs.get(assignment.memory_key, 0)

    def memory_on(self, node: str) -> int:
        """Return the bytes that the job's worker on a node should need, or 0 if unknown or the node has no task."""
        assignments = self.assignment_index.on_node(node)
        if self.serves and assignments:
            needed_bytes = self.serving_bytes(node)
        else:
            needed_bytes = worker_bytes(map(self.memory_of, assignments))
        return min(MAX_SAFE_INTEGER, needed_bytes)

    @property
    def module(self) -> ShippedModule | None:
        """The custom module that the coordinator ships to the job's nodes, if any."""
        return pinned_module(self.model_section)

    def model_versions(self) -> set[tuple[str, int]]:
        """Return the (name, version) of each model in the registry that the job needs until it ends."""
        if self.serving is not None:
            rollout = self.serving.rollout
            versions = {self.serving.active.version} if rollout is None else rollout.needed_versions()
            return {(self.serving.model, number) for number in versions}
        return set() if self.pinned_model is None else {self.pinned_model}

    @property
    def personalised_digests(self) -> list[str]:
        return [model.digest for model in self.personalised_models.values() if isinstance(model, Blob)]

    def is_torch_free(self, node: str, roles: Collection[str]) -> bool:
        """Whether the node's worker can do without torch.

        `roles` are those of the node's tasks. If it has none, the tasks for which it is the successor or the spare
        count.
        """
        if not roles and node == self.spare_node:
            roles = (self.root_role,)
        roles_to_run = roles or (assignment.role for assignment in self.assignments if assignment.successor == node)
        return all(role in self.torch_free_roles for role in roles_to_run)

    def is_stale(self, node: str, incarnation: int) -> bool:
        """Whether this incarnation of a node's worker must be replaced."""
        return incarnation <= self.stale_incarnations.get(node, -1)

    @property
    def worker_spec(self) -> dict[str, Any]:
        """The job file as workers receive it, with the keys that placement has chosen."""
        if not self.planned_settings:
            return self.spec
        return {**self.spec, "method": {**self.spec["method"], **self.planned_settings}}

    @property
    def assignment_index(self) -> AssignmentIndex:
        # The cache is in the instance's `__dict__`, so it is no field of the struct and stays out of the journal.
        index: AssignmentIndex | None = vars(self).get("_assignment_index")
        if index is None or not index.is_index_of(self.assignments):
            index = vars(self)["_assignment_index"] = AssignmentIndex(self.assignments, self.root_role)
        return index

    @cached_property
    def traffic(self) -> TrafficMeters:
        return TrafficMeters(self.meters)

    @cached_property
    def checkpointed_tasks(self) -> dict[str, set[str]]:
        """For each node, the tasks for which `checkpoints` lists or once listed that node."""
        tasks: dict[str, set[str]] = {}
        for task, labels_by_node in self.checkpoints.items():
            for node in labels_by_node:
                tasks.setdefault(node, set()).add(task)
        return tasks

    @property
    def cuts_model(self) -> bool:
        return self.method in METHODS and METHODS[self.method].segments is not None

    @property
    def is_chain(self) -> bool:
        """Whether several tasks hold parts of a cut model. They follow one that loses its part back to the start."""
        return self.lockstep and self.cuts_model

    @property
    def spare_node(self) -> str:
        """The node that runs a worker only to hold replicas of a cut model and to take over, or ''."""
        holder = self.starting_spare or self.replica_holders.get(self.root, "")
        return holder if holder and not self.occupies(holder) and self.cuts_model else ""

    @property
    def root(self) -> str:
        return self.assignment_index.root

    @property
    def root_assignment(self) -> Assignment | None:
        return self.assignment_of(self.root)

    @property
    def root_node(self) -> str:
        """The node of the root task, or '' if that has none."""
        return root.node if (root := self.root_assignment) else ""

    @property
    def free_assignments(self) -> list[Assignment]:
        return [assignment for assignment in self.assignments if assignment.binding == "free"]

    @property
    def owners(self) -> dict[str, str]:
        """The node of each task with a slot, both by the task's name and by a name such as 'slot 3'."""
        return self.assignment_index.owners

    @property
    def by_slot(self) -> dict[int, Assignment]:
        """The assignments of the tasks with a slot, in the order of their slots."""
        return {each.slot: each for each in sorted(self.assignments, key=lambda each: each.slot) if each.slot >= 0}

    @property
    def state_words(self) -> str:
        return self.state.replace("_", " ")

    def assignment_of(self, task: str) -> Assignment | None:
        return self.assignment_index.by_task.get(task)

    def record_incarnations(self) -> None:
        """Raise `max_incarnations` to cover the workers that run the tasks now or ran them last."""
        for assignment in self.assignments:
            for node, incarnation in ((assignment.node, assignment.incarnation), assignment.last_instance):
                if node and incarnation:
                    self.record_incarnation(node, incarnation)

    def record_incarnation(self, node: str, incarnation: int) -> None:
        self.max_incarnations[node] = max(self.max_incarnations.get(node, 0), incarnation)

    def placement(self, locations: dict[str, tuple[str, str]]) -> Placement:
        """Return the current table, as nodes receive it.

        `locations` gives the site and tier of nodes that it names but that have no task.
        """
        task_nodes = {assignment.node for assignment in self.assignments}
        checkpoint_sources = {
            assignment.task: assignment.checkpoint_source
            for assignment in self.assignments
            if assignment.checkpoint_source
        }
        named_nodes = {*checkpoint_sources.values(), *self.replica_holders.values(), *self.published_ingress}
        nodes_without_task = sorted(named_nodes - task_nodes)
        return Placement(
            job=self.id,
            view=self.view,
            root=self.root,
            tasks=tuple(assignment.peer() for assignment in self.assignments),
            buddies=dict(self.replica_holders),
            fetch=checkpoint_sources,
            places={node: locations[node] for node in nodes_without_task if node in locations},
            stop=self.stop_reason,
            ingress=dict(self.published_ingress),
            terms=dict(self.row_terms),
            tree=self.tree_view,
        )

    def participants(self) -> set[str]:
        """Return the nodes that run a worker of this placed job: those that it occupies, and its spare."""
        nodes = self.occupied_nodes()
        return nodes | {self.spare_node} if nodes and self.spare_node else nodes

    def occupied_nodes(self) -> set[str]:
        """Return the nodes that have a task of this placed job, are the source of a checkpoint, or are a successor."""
        if self.state not in PLACED_STATES:
            return set()
        return {
            node
            for assignment in self.assignments
            for node in (assignment.node, assignment.successor, assignment.pending_source)
            if node
        }

    def involves(self, node: str) -> bool:
        """Whether the node is one of the participants."""
        return self.occupies(node) or (self.state in PLACED_STATES and node == self.spare_node)

    def occupies(self, node: str) -> bool:
        """Whether the node is one of `occupied_nodes`. A spare is not, because it gives way to other jobs."""
        if self.state not in PLACED_STATES:
            return False
        for assignment in self.assignment_index.involving(node):
            if node in (assignment.node, assignment.successor, assignment.pending_source):
                return True
        return False

    def sent_bytes(self) -> BytesByPlane:
        """Return the bytes that the job's workers have sent, by plane (kind of traffic, such as broadcasts)."""
        planes = zip(*(msgspec.structs.astuple(meter.sent) for meter in self.meters.values()), strict=True)
        return BytesByPlane(*(min(MAX_SAFE_INTEGER, sum(plane)) for plane in planes))

    def ideal_bytes(self) -> int:
        """Return the payload of the tensors that the job's workers have sent, each counted once."""
        return sum(meter.ideal_bytes for meter in self.meters.values())

    def energy(self) -> Energy:
        """Return the job's joules by use, labelled with the least certain of their sources.

        `tail` is what a radio spends by staying powered after a transfer.
        """
        # ENERGY_SOURCES is ordered from the most certain to the least.
        sources = [source for source in ENERGY_SOURCES if source in self.energy_j]
        if not sources:
            return Energy()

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
        """Return the job's state once its root has finished. `reason` says why it failed, and is '' if it did not."""
        if self.cancel_by is not None:
            return CANCELLED
        return FAILED if reason else FINISHED

    def age_s(self, now: float) -> float:
        """Return the job's clock at `now`: the seconds since training could begin, without pauses."""
        if self.started_at is None:
            return 0.0
        until = now if self.paused_at is None else self.paused_at
        return max(0.0, until - self.started_at - self.paused_s)

    def wall_s(self, now: float) -> float:
        """Return the job's clock at `now`, or at its end if it has ended."""
        return self.age_s(self.ended_at if self.ended_at is not None else now)

    def total_paused_s(self, now: float) -> float:
        """Return the seconds up to `now` for which the job's clock has stood still."""
        return self.paused_s + (0.0 if self.paused_at is None else max(0.0, now - self.paused_at))

    @property
    def is_in_progress(self) -> bool:
        """Whether the job has begun and not ended, so that it may have a model. It may be paused."""
        return self.started_at is not None and self.state not in ENDED_STATES

    def nodes_with_files(self) -> set[str]:
        """Return the nodes that may have files of the job."""
        return {
            *self.max_incarnations,
            *(node for assignment in self.assignments for node in (assignment.node, assignment.successor) if node),
        }

    def row(self) -> JournalRow:
        return JournalRow("jobs", (self.id,), msgspec.msgpack.encode(self))


def new_job(
    file: JobFile, method: Method, spec: dict[str, Any], *, id: str, user: str, token: str, submitted_at: float
) -> Job:
    """Create a job without nodes or a position in the order of submission. `spec` is the job file as plain values."""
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
