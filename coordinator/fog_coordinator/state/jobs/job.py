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
from fog_common.telemetry.metrics import PREPARE, SOURCES, TRAINING
from fog_common.wire.api.jobs import Energy
from fog_common.wire.api.states import CANCELLED, ENDED, FAILED, FINISHED, PLACED, WAITING
from fog_common.wire.byte_counters import Planes
from fog_common.wire.control.messages import Placement
from fog_common.wire.control.op_failures import OpFault
from fog_common.wire.control.personalised_models import OwnLack
from fog_common.wire.control.preflight_findings import BlockReport, ClassSet
from fog_common.wire.data.consent import RowTerms
from fog_common.wire.data.inputs import Inputs, Moments
from fog_common.wire.files.modules import ShippedModule, pinned_module
from fog_common.wire.security.privacy import LineageAccount, RdpCurve
from fog_common.wire.serving.deployment import MAX_BATCH, StoredFile
from fog_common.wire.types import (
    FEW,
    LARGEST,
    MANY,
    AllSums,
    Amount,
    AnyFloat,
    Builtins,
    Finite,
    Hash,
    HashOrNone,
    IdOrNone,
    SaveLabels,
    Task,
    Text,
    Whole,
    Word,
    Words,
)
from fog_coordinator.planning.free_tasks import worker_bytes
from fog_coordinator.planning.hysteresis import Hysteresis
from fog_coordinator.planning.planner import Plan
from fog_coordinator.state.counters import Reading
from fog_coordinator.state.effects import Row
from fog_coordinator.state.jobs.assignments import Seat, Seating
from fog_coordinator.state.jobs.usage import MOST_METERS, Metering, SentMeter
from fog_coordinator.state.serving.served import NodeMemory, Serving
from fog_learning.core.costs.demands import SERVING_BYTES
from fog_learning.core.method import Method
from fog_learning.job.registry_model import registered_model
from fog_learning.job.sections import JobFile
from fog_learning.validation.job_reader import rounds_of

Passage = Annotated[str, Meta(max_length=1_000_000)]
"""What the coordinator wrote itself for a person, out of the texts of many nodes."""


class Refuser(Struct, frozen=True):
    """A node whose worker refused the job, and the facts of the node that must change before it is asked again."""

    incarnation: Whole
    """Incarnation of that worker."""
    nonce: Word
    """Nonce of the agent's connection then."""
    profile: Passage
    """Digest of the parts of the node's profile that only a repair changes."""
    text: Passage
    """The worker's reason."""


class WorkerEnds(Struct, frozen=True):
    """Workers that ended by themselves on one node, one after the other."""

    since: Whole
    """Rounds that were closed when the first of them ended."""
    times: Whole = 0
    incarnation: Whole = 0
    """Of the last one; `why` it ended, for a person."""
    why: Passage = ""


class Job(Struct, dict=True):
    """A job without its history and its log, which have tables of their own. Its indexes are not in its row."""

    id: Id
    name: Word
    user: Text
    token: Text
    spec: Builtins
    method: Word
    root_role: Word
    lockstep: bool
    rounds: Whole
    submitted_at: Finite
    order: Whole
    """Number in the order of submission."""
    state: Word = WAITING
    since: Finite = 0.0
    """Time at which the job entered its state."""
    started_at: Finite | None = None
    ended_at: Finite | None = None
    paused_at: Finite | None = None
    """Time since which the clock of a job that has begun stands still: from its pause until it runs again."""
    paused_s: Amount = 0.0
    """Length of its earlier pauses."""
    why: Passage = ""
    problems: Annotated[list[Passage], Meta(max_length=MANY)] = []
    refused: bool = False
    """The preflight found that the nodes cannot run the job."""
    roster: Annotated[list[Id], Meta(max_length=MANY)] = []
    """Node of each slot."""
    watching: Annotated[list[Id], Meta(max_length=MANY)] = []
    """Nodes that joined late and found no free slot."""
    blocks: Annotated[tuple[BlockReport, ...], Meta(max_length=MANY)] = ()
    """Blocks of a user's own module, as a worker reported them."""
    classes: ClassSet | None = None
    """Meaning of the labels on the nodes with which the job began."""
    inputs: Inputs | None = None
    """Scale and names of the model's inputs and outputs, fixed when the job began; None before that, and without data."""
    own_moments: Annotated[dict[Id, Moments], Meta(max_length=MANY)] = {}
    """data.scale: per_node: node -> moments of its rows, as far as it may tell them."""
    versions: Annotated[dict[Word, Word], Meta(max_length=FEW)] = {}
    """Name -> version of what computes on the root's node."""
    weights: Word = ""
    """Digest of the file with the first weights on these nodes."""
    layout: HashOrNone = ""
    """Digest of names, types and shapes of the model's tensors, as most of its workers built it; '' = unknown."""
    adopted: bool = False
    """Its table was taken over from a node, and rounds may be missing."""
    refusers: Annotated[dict[Id, Refuser], Meta(max_length=MANY)] = {}
    """node -> refusal of its worker, after training has begun."""
    insight: Annotated[list[Word], Meta(max_length=FEW)] = []
    """Roles whose tasks get samples of other nodes, see Role.insight."""
    light: Annotated[list[Word], Meta(max_length=FEW)] = []
    """Roles whose tasks need no torch."""
    rating: Word = ""
    """Role that may rate in place of the root, see Role.rates."""
    moving: IdOrNone = ""
    """Data set whose rows move between nodes of the job, see Data.moves; '' = none."""
    terms: Annotated[dict[Id, RowTerms], Meta(max_length=MANY)] = {}
    """Node -> its terms for these rows, as the table of the present view has them."""
    needs: Annotated[dict[Word, Whole], Meta(max_length=FEW)] = {}
    """Seat.kind -> bytes of memory by which placement chose nodes; unknown for a role that is missing here."""
    seats: Annotated[list[Seat], Meta(max_length=MANY)] = []
    view: Whole = 0
    buddies: Annotated[dict[Task, Id], Meta(max_length=MANY)] = {}
    ingress: Annotated[dict[Word, Words], Meta(max_length=FEW)] = {}
    """Peer from outside the job -> roles whose tasks it may ask, from the next view on."""
    ingress_view: Whole = 0
    """View in which the last of them was admitted."""
    ingress_told: Annotated[dict[Word, Words], Meta(max_length=FEW)] = {}
    """The same, as the table of the present view says it."""
    tops: Annotated[dict[Id, Whole], Meta(max_length=MANY)] = {}
    """node -> highest incarnation of its workers."""
    meters: Annotated[dict[Word, SentMeter], Meta(max_length=MOST_METERS * MANY)] = {}
    """`node/incarnation` -> bytes that this worker sent."""
    energy_j: AllSums = {}
    """Joules by source."""
    energy_by: AllSums = {}
    """Joules by `role/source/use`."""
    whole_energy: bool = False
    """It ended under format version 1, which counted the power at rest and the preparation in a job's energy."""
    node_joules: AllSums = {}
    """Joules by node."""
    readings: Annotated[dict[Id, Reading], Meta(max_length=MANY)] = {}
    """node -> its last reading whose joules are in these sums."""
    warned: Annotated[set[Passage], Meta(max_length=MANY)] = set()
    """Budgets about which the job has warned, and notes of its workers that its log has."""
    spender: IdOrNone = ""
    """Node with data that left because it alone used up a budget; it counts in none any more (jobs.budgets.lone_spender)."""
    stop: Passage = ""
    """Reason for which the root is asked for its present model: a budget is used up, or a person ends the job. '' while it is not asked."""
    cancel_by: Finite | None = None
    """Time by which the root of a cancelled job must have stopped; None: the job was not cancelled."""
    saves: Annotated[dict[Task, Annotated[dict[Id, SaveLabels], Meta(max_length=MANY)]], Meta(max_length=MANY)] = {}
    """task -> node -> labels of its Saves there, as last reported."""
    numbers: Annotated[dict[Word, AnyFloat], Meta(max_length=FEW)] = {}
    """Numbers of the result."""
    digest: HashOrNone = ""
    """Digest of the result's weights."""
    registered_as: Whole = 0
    """Number of the version that they became, under the job's name; 0: none."""
    kept: Annotated[dict[Whole, Hash], Meta(max_length=MANY)] = {}
    """Earlier round -> digest of its weights, which came with the result."""
    own: Annotated[dict[Whole, Blob | OwnLack], Meta(max_length=MANY)] = {}
    """Slot -> the stored file with its node's own model, or why the result lacks it."""
    faults: Annotated[dict[Text, OpFault], Meta(max_length=MOST_METERS * MANY)] = {}
    """`task/incarnation` -> what keeps this task with data from taking part."""
    ends: Annotated[dict[Id, WorkerEnds], Meta(max_length=MANY)] = {}
    """node -> ends of its workers since the job began, or since one of them did lasting work."""
    plan: Plan | None = None
    """Places of the tasks and predicted cost of a step; None if unknown."""
    runner_up: Plan | None = None
    settled: Builtins = {}
    """Keys of the `method` section that placement has fixed."""
    replanned: bool = False
    """The plan was checked again after the workers measured their nodes."""
    stale: Annotated[dict[Id, Whole], Meta(max_length=MANY)] = {}
    """node -> incarnation of a worker that is to be replaced, and does not count as ready. It was started for another cut, or its peers know
    a newer one of this node, started on a second machine with the same id."""
    starts: Annotated[dict[Id, Amount], Meta(max_length=MANY)] = {}
    """node -> seconds that its last worker took to start."""
    steady: Hysteresis = field(default_factory=Hysteresis)
    pinned: tuple[Id, Whole] | None = None
    """(name, version) of the model of the registry with which it was submitted."""
    files: Annotated[tuple[StoredFile, ...], Meta(max_length=FEW)] = ()
    """Files that its nodes fetch before their workers start."""
    serves: bool = False
    """See Method.serves."""
    serving: Serving | None = None
    """None for a job that does not serve, and while it waits for its model's export."""
    sealed: bool = False
    """Its frames are sealed, from its submit to its end."""
    adopted_round: Whole = 0
    """Round after which it was paused, by the table from which it was taken over; 0 once its root has reported a round."""
    epsilon_spent: Amount | UnsetType = UNSET
    """The most that a node has reported."""
    rdp: RdpCurve | UnsetType = UNSET
    """With differential privacy, a bound on its Rényi curve on any node: zeros before the first report, and UNSET if a node's noise is unknown."""
    inherited: LineageAccount | UnsetType = UNSET
    """The privacy account of the models from which it starts."""
    simulated: bool | UnsetType = UNSET
    """It is private, and has run on simulated nodes."""
    tree: Whole | UnsetType = UNSET
    """As in Placement."""
    warnings: Annotated[dict[Passage, Annotated[list[Id], Meta(max_length=MANY)]], Meta(max_length=FEW)] = {}
    """A warning -> the nodes that have reported it; see `job_warnings`."""

    def heed(self, file: JobFile, method: Method) -> None:
        """Note which rows of others its nodes will see, which tasks need no torch, and which model it takes."""
        self.rating = next((role.name for role in method.roles if role.rates), "")
        self.light = method.light_roles(file)
        self.insight = [role.name for role in method.roles if role.insight]
        self.moving = file.data.name if file.data.moves else ""
        self.serves, self.root_role = method.serves, "" if method.serves else method.root
        self.pinned = (model.name, model.version) if (model := registered_model(file)) is not None else None

    def serving_bytes(self, node: str = "", memory: NodeMemory | None = None) -> int:
        """Memory of a worker that serves, with room for the second version of a rollout. node: of a model that is cut, the blocks there count.

        memory: in place of what is noted for the node.
        """
        if (told := self.spec["resources"]["memory_mb"]) is not None:
            return int(told) * 1_000_000
        if self.serving is not None and not self.serving.is_cut:
            return SERVING_BYTES + self.serving.whole_bytes(memory or self.serving.memory.get(node, NodeMemory()), self.max_batch)
        if self.serving is None or not (seats := self.seating.on(node)):
            return SERVING_BYTES
        return SERVING_BYTES + 2 * self.serving.split_bytes(seats[0].task, is_entry=seats[0].slot >= 0)

    @property
    def max_batch(self) -> int:
        """Of a job that serves."""
        return int(self.spec["method"].get("max_batch", MAX_BATCH))

    def memory_on(self, node: str) -> int:
        """Bytes that the job's worker on a node is expected to need; 0: unknown, or the node has no task."""
        seats = self.seating.on(node)
        return min(LARGEST, self.serving_bytes(node) if self.serves and seats else worker_bytes(self.needs.get(seat.kind, 0) for seat in seats))

    @property
    def module(self) -> ShippedModule | None:
        """The shipped code that it runs."""
        return pinned_module(self.spec.get("model", {}))

    def model_versions(self) -> set[tuple[str, int]]:
        """(name, version) of the models of the registry that it needs until it ends."""
        if self.serving is not None:
            numbers = {self.serving.active.version} if self.serving.rollout is None else self.serving.rollout.versions()
            return {(self.serving.model, number) for number in numbers}
        return set() if self.pinned is None else {self.pinned}

    @property
    def own_digests(self) -> list[str]:
        return [model.digest for model in self.own.values() if isinstance(model, Blob)]

    def is_light(self, node: str, roles: Collection[str]) -> bool:
        """Whether the node's worker needs no torch. roles: of its tasks; without any, those count for which the node is prepared."""
        return all(role in self.light for role in roles or (seat.role for seat in self.seats if seat.successor == node))

    def is_stale(self, node: str, incarnation: int) -> bool:
        """Whether the worker of a node is to be replaced."""
        return incarnation <= self.stale.get(node, -1)

    @property
    def told_spec(self) -> dict[str, Any]:
        """The job file for workers, with the keys that placement has fixed."""
        return {**self.spec, "method": {**self.spec["method"], **self.settled}} if self.settled else self.spec

    @property
    def seating(self) -> Seating:
        seating: Seating | None = vars(self).get("_seating")
        if seating is None or not seating.is_of(self.seats):
            seating = vars(self)["_seating"] = Seating(self.seats, self.root_role)
        return seating

    @cached_property
    def metering(self) -> Metering:
        return Metering(self.meters)

    @cached_property
    def saved_on(self) -> dict[str, set[str]]:
        """node -> tasks of which `saves` has labels there, or had them."""
        tasks: dict[str, set[str]] = {}
        for task, places in self.saves.items():
            for node in places:
                tasks.setdefault(node, set()).add(task)
        return tasks

    @property
    def root(self) -> str:
        return self.seating.root

    @property
    def owners(self) -> dict[str, str]:
        """See Seating.owners."""
        return self.seating.owners

    def seat(self, task: str) -> Seat | None:
        return self.seating.by_task.get(task)

    def note_workers(self) -> None:
        """Workers that a table names count in `tops`."""
        for seat in self.seats:
            for node, incarnation in ((seat.node, seat.incarnation), seat.last):
                if node and incarnation:
                    self.tops[node] = max(self.tops.get(node, 0), incarnation)

    def placement(self, places: dict[str, tuple[str, str]]) -> Placement:
        """The present table. places: node -> (site, tier)."""
        with_task = {seat.node for seat in self.seats}
        fetch = {seat.task: seat.fetch for seat in self.seats if seat.fetch}
        others = sorted({*fetch.values(), *self.buddies.values(), *self.ingress_told} - with_task)
        return Placement(
            job=self.id,
            view=self.view,
            root=self.root,
            tasks=tuple(seat.peer() for seat in self.seats),
            buddies=dict(self.buddies),
            fetch=fetch,
            places={node: places[node] for node in others if node in places},
            stop=self.stop,
            ingress=dict(self.ingress_told),
            terms=dict(self.terms),
            tree=self.tree,
        )

    def participants(self) -> set[str]:
        """Nodes with a task of this job, or with a Save that a task fetches, or prepared as a successor."""
        if self.state not in PLACED:
            return set()
        return {node for seat in self.seats for node in (seat.node, seat.successor, "" if seat.fetched else seat.fetch) if node}

    def involves(self, node: str) -> bool:
        """Whether the node is one of the participants."""
        return self.state in PLACED and any(
            node in (seat.node, seat.successor, "" if seat.fetched else seat.fetch) for seat in self.seating.naming(node)
        )

    def sent(self) -> Planes:
        planes = zip(*(msgspec.structs.astuple(meter.sent) for meter in self.meters.values()), strict=True)
        return Planes(*(min(LARGEST, sum(plane)) for plane in planes))

    def ideal_bytes(self) -> int:
        return sum(meter.ideal for meter in self.meters.values())

    def energy(self) -> Energy:
        """Joules of the job by use. The label is that of the least certain part."""
        sources = [source for source in SOURCES if source in self.energy_j]
        if not sources:
            return Energy()
        if self.whole_energy:
            return Energy(value=sum(joules for _, joules in sorted(self.energy_j.items())), source=sources[-1])

        def used(*uses: str) -> float:
            return fsum(joules for key, joules in self.energy_by.items() if key.rpartition("/")[2] in uses)

        return Energy(value=used(*TRAINING), source=sources[-1], preparing=used(PREPARE), idle=used("idle"), tail=used("tail"))

    def ends_as(self, why: str) -> str:
        """State of the job when its root has finished. why: reason of a failure, or ''."""
        return CANCELLED if self.cancel_by is not None else FAILED if why else FINISHED

    def age_s(self, now: float) -> float:
        """Job time at `now`: seconds since the first training step could begin, without pauses."""
        return 0.0 if self.started_at is None else max(0.0, (now if self.paused_at is None else self.paused_at) - self.started_at - self.paused_s)

    def wall_s(self, now: float) -> float:
        """Job time at `now`, or at the job's end if it has ended."""
        return self.age_s(self.ended_at if self.ended_at is not None else now)

    def stood_s(self, now: float) -> float:
        """Seconds until `now` for which the job's clock has stood still."""
        return self.paused_s + (0.0 if self.paused_at is None else max(0.0, now - self.paused_at))

    @property
    def under_way(self) -> bool:
        """Whether the job has begun and not ended, so that it may have a model; it need not run now."""
        return self.started_at is not None and self.state not in ENDED

    def visited(self) -> set[str]:
        """Nodes that may have files of the job."""
        return {*self.tops, *(node for seat in self.seats for node in (seat.node, seat.successor) if node)}

    def row(self) -> Row:
        return Row("jobs", (self.id,), msgspec.msgpack.encode(self))


def new_job(file: JobFile, method: Method, spec: dict[str, Any], *, id: str, user: str, token: str, submitted_at: float) -> Job:
    """A job that has no nodes and no place in the order of submission yet. spec: the job file as builtins."""
    return Job(id, file.name, user, token, spec, method.name, method.root, method.lockstep, rounds_of(file), submitted_at, order=0)


decode_job = msgspec.msgpack.Decoder(Job).decode
