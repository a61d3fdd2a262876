"""Replies about jobs. Times are seconds of the coordinator's clock; `now` stands beside them, so that `now - since` is a duration.

Absent values are null. The JSON of `fogctl --json` has these fields, with the numbers of a round beside the others (see `json_form`).
"""

from __future__ import annotations

from typing import Any, Final, Literal

from msgspec import UNSET, Struct, UnsetType

from fog_common.wire.api.class_metrics import ClassMetrics
from fog_common.wire.api.contributions import ContributionReport
from fog_common.wire.api.plans import PlanReport, RowMoveRefusal, StepBytes
from fog_common.wire.api.row_movement import RowMovementReport
from fog_common.wire.api.serving import ServingInfo
from fog_common.wire.api.slots import (
    EvaluatedPeer,
    NodeEvaluations,
    PairMatrixInfo,
    PeerModelInfo,
    PersonalisedModelInfo,
    SlotInfo,
)
from fog_common.wire.data.anomalies import Threshold
from fog_common.wire.data.inputs import Inputs, Scale
from fog_common.wire.files.modules import ShippedModule
from fog_common.wire.security.privacy import JobPrivacy, LineageAccount
from fog_common.wire.types import NonNegativeInt


class MetricInfo(Struct, frozen=True, kw_only=True):
    """A number by which the rounds of a job are judged: one of its method's headline."""

    name: str
    """Its key in the numbers of a round."""
    title: str
    """For a person: 'accuracy on held-out data'."""
    unit: str = ""
    """'' for a ratio or a plain number; else a base unit: s, J, B."""
    better: Literal["more", "less"] = "more"
    most: float | None = None
    """The largest value that is possible; null: no limit."""


class SentBytes(Struct, frozen=True, kw_only=True):
    """Payload bytes by plane. total: all planes without control (BytesByPlane.payload); ideal: the tensors alone."""

    up: int = 0
    down: int = 0
    d2d: int = 0
    cast: int = 0
    ctl: int = 0
    total: int = 0
    ideal: int = 0


class LinkBytes(Struct, frozen=True, kw_only=True):
    """What the links of a job's nodes have carried for it. Unlike SentBytes, this leaves out messages that a broken connection has dropped."""

    sent: int | None
    received: int | None
    """IP bytes of its workers, with TLS, TCP and retransmissions; null until a worker has reported them."""
    downloaded: int
    """Bytes of the files that agents have fetched for it, such as a frozen base or a served model."""
    nodes_unreported: int = 0
    """Nodes that are missing from these sums, because their agents are too old or do not run on Linux."""


class TransferInfo(Struct, frozen=True, kw_only=True):
    """A transfer that has lasted for some seconds."""

    sender: str
    """A node, or `coordinator`."""
    receiver: str
    done_bytes: int
    size_bytes: int
    left_s: float | None
    """The time left at its mean rate so far, outages included; null before any progress."""


class BytesByUse(Struct, frozen=True, kw_only=True):
    """The bytes of `SentBytes.total` by use. A cast counts once, a frame that is sent again counts again."""

    payload: int = 0
    """Tensors that tasks send each other, as they are coded."""
    joiners: int = 0
    """Full models for tasks of a compressed job that have joined or fallen behind."""
    headers: int = 0
    """Messages without their tensors, heads of frames, seals."""
    acks: int = 0
    """Acknowledgements, and probes for them."""
    copies: int = 0
    """Saves on their way to a buddy, or to a task's next node."""
    result: int = 0
    """The final model and history on their way to the coordinator."""
    unknown: int = 0
    """Bytes of nodes that do not tell the use: an older version, or metrics switched off."""
    saved: int = 0
    """Saves and their copies as written to disks; not a part of the total."""
    dense: float | None = None
    """Payload of the same rounds without the job's `compression`, by formula; null without either, and until the job is finished."""


class Energy(Struct, frozen=True, kw_only=True):
    """Joules of the job's nodes by use (docs/reference/energy.md). Numbers are null, and source '', while nothing is known."""

    value: float | None = None
    """Training: computing, sending and receiving by the job's workers, beside the power at rest."""
    source: str = ""
    """measured, fitted, modelled: that of the least certain part."""
    preparing: float | None = None
    """Starting workers, reading data and the preflight, with the power at rest meanwhile."""
    idle: float | None = None
    """Boards at rest and their agents, while the job ran."""
    tail: float | None = None
    """Radios that stayed awake between transfers, while the job ran."""


class BudgetUse(Struct, frozen=True, kw_only=True):
    """used and ratio are null while unknown."""

    budget: str
    """time, bytes, joules, node_cpu, node_bytes, node_joules."""
    used: float | None
    limit: float
    ratio: float | None
    node: str = ""
    """The node that used most, of a budget of nodes."""


class WaitInfo(Struct, frozen=True, kw_only=True):
    """A wait of a job. until and until_s are null where nothing bounds the wait."""

    what: str
    who: tuple[str, ...] = ()
    """Nodes."""
    since: float = 0.0
    until: float | None = None
    since_s: float = 0.0
    until_s: float | None = None
    minor: bool = False
    """A task waits for another task that waits itself."""


class TaskInfo(Struct, frozen=True, kw_only=True):
    task: str
    role: str
    slot: int
    parent: str
    node: str
    site: str
    tier: str
    live: bool
    incarnation: int
    since: int
    """View since which the task is live."""
    round: int = 0
    labels: tuple[int, ...] = ()
    """Of its durable Saves."""
    note: str = ""
    """How the task works, for a person: 'd2d: energy: …'."""
    phase: str = ""
    """Of its worker."""
    rss_bytes: float | None = None


class SourceInfo(Struct, frozen=True, kw_only=True):
    """A source of a model that has several, and what it is worth. Numbers are null where unknown."""

    name: str
    """Its key in the job file's `data.views`, else 'source-SLOT'."""
    node: str
    round: int | None = None
    """The newest round in which the source was measured."""
    adds: float | None = None
    """By how much the first headline number was better with the source than with its features at 0, in that number's unit; negative: worse."""
    share: float | None = None
    """Its part of the weights by which the model joins its sources, 0 to 1."""
    bytes_ratio: float | None = None
    """Part of the job's payload bytes that its node sent or received, 0 to 1."""
    serves: tuple[str, ...] = ()
    """Other tasks whose bytes are among them: the node runs them, or keeps copies of their Saves."""
    present: bool | None = None
    """Whether the newest closed round has the source."""


UsageCompleteness = Literal["exact", "pending", "spread"]
"""Bytes and joules of a round. pending: a node has not reported its part yet. spread: reports were lost, and their sums are divided evenly."""


class RoundInfo(Struct, frozen=True, kw_only=True):
    """A closed round. numbers: every headline number, null where it was not evaluated, and the method's further numbers."""

    round: int
    wall_s: float
    """Since the job's start."""
    updates: int
    examples: int
    bytes: int
    """Payload of all planes in this round and the earlier ones."""
    joules: float | None = None
    """Energy of training in this round and the earlier ones."""
    round_bytes: int = 0
    """Of this round alone, as `round_joules`."""
    round_joules: float | None = None
    counted: UsageCompleteness = "exact"
    absent: tuple[int, ...] = ()
    """Slots whose data is missing in the round's model, the first 30 of them, without those that were not chosen; () also if the method does not tell."""
    order: tuple[tuple[int, int, int], ...] = ()
    """Of an asynchronous round, as fog_common.wire.types.ArrivalOrder."""
    numbers: dict[str, float | None] = {}
    evaluated_peer: EvaluatedPeer | UnsetType = UNSET
    """Only where the round's evaluation is that of a single peer's model."""
    gains: tuple[tuple[int, float], ...] | UnsetType = UNSET
    """Only in a round that `contributions` has valued: (slot, its gain)."""


class JobSummary(Struct, frozen=True, kw_only=True):
    """One line about a job."""

    job: str
    name: str
    method: str
    state: str
    """One of JOB_STATES."""
    line: str
    """Where the job is and what it waits for: one sentence for a person."""
    round: int
    rounds: int
    nodes: int
    submitted_at: float
    started_at: float | None
    ended_at: float | None
    paused_s: float = 0.0
    """Seconds since started_at in which the job was paused, or waited to go on after that."""
    why: str
    headline: tuple[MetricInfo, ...] = ()
    serving: ServingInfo | None = None
    """Null for a job that does not serve."""


class JobStatus(JobSummary, frozen=True, kw_only=True):
    """The full status of a job."""

    now: float
    view: int
    user: str
    wall_s: float
    """Seconds from `started_at` until now or `ended_at`, without `paused_s`; 0 before the start."""
    refused: bool
    """The preflight found that the nodes cannot run the job. `problems` has the reasons."""
    problems: tuple[str, ...]
    waits: tuple[WaitInfo, ...]
    watching: tuple[str, ...]
    """Online nodes that came later and stand by for the next free slot."""
    tasks: tuple[TaskInfo, ...]
    history: tuple[RoundInfo, ...]
    """The rounds after the one asked for, at most MAX_ROUNDS of them."""
    metrics: dict[str, float]
    """The last value of every metric in the history, and after the end also those of the result."""
    bytes: SentBytes
    byte_parts: BytesByUse = BytesByUse()
    energy_j: Energy
    step_bytes: StepBytes | None
    """The bytes of a training step; null if the method has no formula, or the coordinator lacks a fact about the model or the data."""
    plan: PlanReport | None
    """Null where the costs of the method are not known."""
    sources: tuple[SourceInfo, ...] = ()
    """The model's sources in the order of their slots; empty for a model with one source, and until a round has measured their contributions."""
    contributions: ContributionReport | UnsetType = UNSET
    """Only in a job with the key `contributions`."""
    slots: tuple[SlotInfo, ...] = ()
    by_node: NodeEvaluations | None = None
    """Null unless nodes have evaluated a model on their own data."""
    slots_move: bool = False
    """The slots are bound to no data."""
    own_models: tuple[PersonalisedModelInfo, ...] = ()
    """The personalised models in the order of the slots; empty before the end, and for a job that collects none."""
    pairs: PairMatrixInfo | None = None
    """The relations between nodes in the latest round that reports them; null for most methods."""
    spec: dict[str, Any] = {}
    """The job file as it was submitted, with the defaults of all sections but `method` and `model`."""
    budgets: tuple[BudgetUse, ...]
    buddies: dict[str, str]
    """The node that holds the replica of each task's checkpoints, by task."""
    heads_with_data: str = ""
    """A sentence if the heads of a tier that `topology.layers` names also train; otherwise ''."""
    rows_stay: tuple[RowMoveRefusal, ...] = ()
    rows_moved: RowMovementReport | None = None
    """Null for a job during which no samples arrive."""
    digest: str
    """The digest of the weights; '' before the end."""
    version: str = ""
    """`NAME:N` of its model, as long as the registry has it."""
    module: ShippedModule | None = None
    """The shipped code that it runs."""
    sealed: bool = False
    class_metrics: ClassMetrics | UnsetType = UNSET
    """The metrics by class of an ended job whose evaluation counted classes."""
    peer_models: tuple[PeerModelInfo, ...] | UnsetType = UNSET
    """Only of an ended job whose result is the mean of its peers' models: whose models it holds, in the order of the slots."""
    privacy: JobPrivacy | UnsetType = UNSET
    """Of a job with secure aggregation or differential privacy."""
    link_bytes: LinkBytes | UnsetType = UNSET
    """Absent until a node has reported them."""
    transfers: tuple[TransferInfo, ...] = ()
    """Those with the most bytes left."""
    warnings: tuple[str, ...] = ()
    """What its nodes have found wrong with its code although it goes on, each with the nodes' names and a remedy."""


class JobSubmitted(Struct, frozen=True, kw_only=True):
    job: str
    state: str
    repeated: bool
    """The token was submitted before."""
    replaced: bool = False
    """An earlier try had this name, and was removed."""


class JobList(Struct, frozen=True, kw_only=True):
    now: float
    jobs: tuple[JobSummary, ...]
    """Newest first."""


class JobStateReply(Struct, frozen=True, kw_only=True):
    """The answer to a verb that changes the state of a job. A job that is to end runs on until the nodes have handed in its model."""

    job: str
    state: str


class JobRemoved(Struct, frozen=True, kw_only=True):
    job: str


class JobEvent(Struct, frozen=True, kw_only=True):
    at: float
    text: str
    number: int = 0


class JobLog(Struct, frozen=True, kw_only=True):
    now: float
    job: str
    events: tuple[JobEvent, ...]
    """Oldest first."""
    ended: bool = False


MODEL_CARD_KEY: Final = "foglearn"
"""Key of the model's card, as JSON, in the metadata of JOB.safetensors."""
FORMAT_KEY: Final = "foglearn_format"
"""Key of the file's format version in that metadata."""


class Version1Data(Struct, frozen=True):
    """What a job of format version 1 stored about its data. It stored neither scale nor columns."""

    name: str = ""
    """The job file's `data.name`; '': unknown."""
    local: bool = False
    """Each node had files of its own, and scaled them by their own mean and deviation."""
    classes: tuple[str, ...] = ()
    """Names of the outputs; (): they are numbers, or not all were stored."""


class SourceInputs(Struct, frozen=True, kw_only=True):
    """What one source of a model over several sources gives it."""

    channels: tuple[NonNegativeInt, ...] = ()
    """Its channels or columns of the examples in its data set, in this order; () = all."""
    node: str = ""
    """The source's node; with `scale: per_node` its scale is that of the source."""
    data: str = ""
    """Its data set, a key of `ModelCard.inputs.others`; "": that of `ModelCard.inputs`."""
    model: dict[str, Any] = {}
    """The job file's `model` section of the source, whose last block is left out; {}: it has the first blocks of `ModelCard.model`."""


class ModelCard(Struct, frozen=True, kw_only=True):
    """The description of a result's model, in JOB.safetensors (CARD) and in JOB.json (`model`)."""

    job: str
    model: dict[str, Any]
    """The job file's `model` section: a name with its parameters, or `arguments` with `import` or `module` (a ShippedModule)."""
    outputs: int | None = None
    inputs: Inputs | None = None
    """Shape, scale and names of inputs and outputs; null: they were never stored."""
    sources: dict[str, SourceInputs] = {}
    """Sources that see the same examples, by name, in the order of their slots; {}: the model takes the examples themselves."""
    scale: str = "shared"
    """shared, per_node, none or given: the job file's `data.scale`."""
    scales: dict[str, Scale] = {}
    """per_node: node -> scale by its rows, of nodes with data.min_rows rows or more."""
    label: str | None = None
    """Name of the column or array that was learned, if the job file says it."""
    loss: str = "cross_entropy"
    versions: dict[str, str] = {}
    """Name -> version of foglearn, Python and libraries on the node of the job's root. With `learner`, those that the Learners had imported on the
    nodes with data when the job began; where nodes differ, a list such as "2.8.0, 2.5.1", with the version of most nodes first."""
    owner: str | UnsetType = UNSET
    """Of a job whose nodes have models of their own: the node whose model this is; '' for the shared weights."""
    version1: Version1Data | UnsetType = UNSET
    """Of a job that stored no inputs. With `scale: shared`, `inputs` are those of the usual files of its data set."""
    learner: dict[str, Any] | UnsetType = UNSET
    """The job file's `learner` section, without the path of its project. Then `model` is {}, and the result holds the arrays that were shared."""
    strategy: str | UnsetType = UNSET
    """With `learner.flower`: the strategy that ran, such as `FedProx(proximal_mu=0.1)`, or the job's keys that took its place."""
    base_digest: str | UnsetType = UNSET
    """With `learner`: its digest of the frozen weights, which the result lacks; '': it gave none."""
    seed: NonNegativeInt | UnsetType = UNSET
    """With `learner`, or with `method.layers` and a frozen base (`inputs.frozen`): the job's seed, with which the base is built again."""
    threshold: Threshold | UnsetType = UNSET
    """With `loss: reconstruction`, unless no round of the job was evaluated."""
    privacy: JobPrivacy | UnsetType = UNSET
    lineage: LineageAccount | UnsetType = UNSET
    """Of a job with differential privacy, or one that starts from given weights. Read `privacy.lineage` for the guarantee."""


class JobResult(Struct, frozen=True, kw_only=True):
    """The weights are the stored file `digest` for an hour at least (OpenFile); '' if there are none."""

    now: float
    job: str
    state: str
    numbers: dict[str, float]
    rounds: int
    digest: str
    status: JobStatus
    model: ModelCard | None = None
    round: int = 0
    """The earlier round of these weights and numbers; 0: the last one."""
    overlaid: bool = False
    """The weights give the tensors that the nodes' own models lack."""
