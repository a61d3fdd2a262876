"""The coordinator's replies to operators about jobs, and the model card of a job's result.

Times are seconds of the coordinator's clock. Replies include `now`, so that `now - since` is a duration. Absent values
are null. `fogctl --json` prints these fields, with a round's metrics flattened into the round (see `json_form`).

Field names are part of the JSON API. In them, `numbers` means metrics, `headline` the primary metrics, `why` a reason,
and `own` personalised.
"""

from __future__ import annotations

from typing import Any, Final, Literal

from msgspec import UNSET, Struct, UnsetType

from fog_common.wire.api.baselines import Baseline
from fog_common.wire.api.class_metrics import ClassMetrics, DetectionMetrics
from fog_common.wire.api.contributions import ContributionReport
from fog_common.wire.api.plans import Chain, PlanReport, RoundLimit, RowMoveRefusal, StepBytes
from fog_common.wire.api.reports import ModelReport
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
from fog_common.wire.types import NonNegativeInt, Ratio


class MetricInfo(Struct, frozen=True, kw_only=True):
    """One of the primary metrics by which the rounds of a job are judged."""

    name: str
    """Its key in a round's metrics."""
    title: str
    """Its name for display, such as 'accuracy on held-out data'."""
    unit: str = ""
    """A base unit such as s, J or B. It is empty for a ratio or a plain number."""
    better: Literal["more", "less"] = "more"
    most: float | None = None
    """The largest possible value, or null if there is no limit."""


class SentBytes(Struct, frozen=True, kw_only=True):
    """The payload bytes that a job has sent, by route.

    `up` and `down` run between tiers, `d2d` (device to device) stays within a site, `cast` is for broadcasts, and `ctl`
    is for control messages. `total` is all of these except `ctl`, and `ideal` counts the tensors alone.
    """

    up: int = 0
    down: int = 0
    d2d: int = 0
    cast: int = 0
    ctl: int = 0
    total: int = 0
    ideal: int = 0


class LinkBytes(Struct, frozen=True, kw_only=True):
    """The traffic that the links of a job's nodes have carried for it.

    Unlike `SentBytes`, this leaves out messages that a broken connection has dropped.
    """

    sent: int | None
    received: int | None
    """IP bytes of its workers, with TLS, TCP and retransmissions; null until a worker has reported them."""
    downloaded: int
    """Bytes of the files that agents have fetched for it, such as frozen pretrained weights or a served model."""
    nodes_unreported: int = 0
    """Nodes that are missing from these sums, because they do not run on Linux."""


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
    """The bytes of `SentBytes.total` by purpose. A broadcast counts once, and a retransmitted frame counts again."""

    payload: int = 0
    """The tensors that tasks send each other, as encoded."""
    joiners: int = 0
    """Full models for tasks of a compressed job that have joined or fallen behind."""
    headers: int = 0
    """Messages without their tensors, frame headers and the overhead of encryption."""
    acks: int = 0
    """Acknowledgements, and probes for them."""
    copies: int = 0
    """Checkpoints that are sent to a replica holder, or to the node to which a task moves."""
    result: int = 0
    """The final model and history on their way to the coordinator."""
    unknown: int = 0
    """The bytes of nodes that do not report the purpose, because they have metrics switched off."""
    saved: int = 0
    """The checkpoints and replicas that were written to disk. They are not part of the total."""
    dense: float | None = None
    """The calculated payload of the same rounds without `compression`. It is null until the job has finished, and for a
    job without compression or without a formula.
    """


class Energy(Struct, frozen=True, kw_only=True):
    """The joules that the job's nodes have used, by purpose (see docs/reference/energy.md).

    While nothing is known, the values are null and `source` is empty.
    """

    value: float | None = None
    """The energy of training above idle power, for computing, sending and receiving."""
    source: str = ""
    """How the values were obtained: `measured` by a sensor, `fitted` (a sensor with a correction) or `modelled`. The
    least certain part decides.
    """
    preparing: float | None = None
    """Starting workers, reading data and checking that the job can run, with the power at rest meanwhile."""
    idle: float | None = None
    """The nodes at rest and their agents, while the job ran."""
    tail: float | None = None
    """Radios that stayed awake between transfers, while the job ran."""


class BudgetUse(Struct, frozen=True, kw_only=True):
    """How much of one budget a job has used. `used` and `ratio` are null while they are unknown."""

    budget: str
    """One of `time`, `bytes`, `joules`, `node_cpu`, `node_bytes` and `node_joules`."""
    used: float | None
    limit: float
    ratio: float | None
    node: str = ""
    """For a budget per node, the node that has used the most."""


class WaitInfo(Struct, frozen=True, kw_only=True):
    """Something that a job is waiting for.

    `since` and `until` are points in time, and `since_s` and `until_s` their distances from now in seconds. `until` and
    `until_s` are null if the wait has no deadline.
    """

    what: str
    who: tuple[str, ...] = ()
    """The nodes that are being waited for."""
    since: float = 0.0
    until: float | None = None
    since_s: float = 0.0
    until_s: float | None = None
    minor: bool = False
    """The task waits for another task that is itself waiting."""


class TaskInfo(Struct, frozen=True, kw_only=True):
    """One task of a job, and the node that runs it."""

    task: str
    role: str
    slot: int
    parent: str
    """The task that aggregates this one's updates. It is empty for the root."""
    node: str
    site: str
    tier: str
    live: bool
    """The task's worker is ready."""
    incarnation: int
    """The sequence number of the task's worker process, which rises with each restart."""
    since: int
    """The view in which the task became live."""
    round: int = 0
    labels: tuple[int, ...] = ()
    """The numbers that identify the task's durable checkpoints."""
    note: str = ""
    """The task's own description of how it operates, such as why its cluster chose d2d communication."""
    phase: str = ""
    """The phase of the task's worker."""
    rss_bytes: float | None = None


class SourceInfo(Struct, frozen=True, kw_only=True):
    """One data source and its contribution, for a model that combines the features of several nodes.

    Unknown values are null.
    """

    name: str
    """Its key in the job file's `data.views`, else 'source-SLOT'."""
    node: str
    round: int | None = None
    """The newest round in which the source was measured."""
    adds: float | None = None
    """How much better the first primary metric was with the source than with its features set to 0, in the metric's
    unit. A negative value means worse.
    """
    share: float | None = None
    """Its part of the weights by which the model joins its sources, 0 to 1."""
    bytes_ratio: float | None = None
    """Part of the job's payload bytes that its node sent or received, 0 to 1."""
    serves: tuple[str, ...] = ()
    """The other tasks whose bytes are included, because the node runs them or holds replicas of their checkpoints."""
    present: bool | None = None
    """Whether the newest closed round has the source."""


UsageCompleteness = Literal["exact", "pending", "spread"]
"""How complete a round's bytes and joules are. `pending` means that a node has not reported its part yet. `spread`
means that reports were lost, and their totals were divided evenly among the rounds.
"""


class RoundInfo(Struct, frozen=True, kw_only=True):
    """A closed round.

    `numbers` holds its metrics. Every primary metric is present, and is null if it was not evaluated.
    """

    round: int
    wall_s: float
    """The seconds since the job started."""
    updates: int
    examples: int
    bytes: int
    """The payload of this round and all earlier ones."""
    joules: float | None = None
    """Energy of training in this round and the earlier ones."""
    round_bytes: int = 0
    """The payload of this round alone. `round_joules` is its energy."""
    round_joules: float | None = None
    counted: UsageCompleteness = "exact"
    absent: tuple[int, ...] = ()
    """The first 30 slots whose data is missing from the round's model, apart from those that were not chosen. It is
    also empty if the method does not report them.
    """
    order: tuple[tuple[int, int, int], ...] = ()
    """The updates of an asynchronous round in order of arrival, as (slot, its training iteration, the round that it
    started from).
    """
    numbers: dict[str, float | None] = {}
    evaluated_peer: EvaluatedPeer | UnsetType = UNSET
    """Only where the round's evaluation is that of a single peer's model."""
    gains: tuple[tuple[int, float], ...] | UnsetType = UNSET
    """The (slot, gain) pairs of a round in which `contributions` were measured. A gain is how much the slot's node has
    improved the metric.
    """


class JobSummary(Struct, frozen=True, kw_only=True):
    """One line about a job."""

    job: str
    name: str
    method: str
    state: str
    """One of `fog_common.wire.api.states.JOB_STATES`, such as `running`."""
    line: str
    """One sentence for a person about the job's progress and what it waits for."""
    round: int
    rounds: int
    nodes: int
    submitted_at: float
    started_at: float | None
    ended_at: float | None
    paused_s: float = 0.0
    """Seconds since started_at in which the job was paused, or waited to go on after that."""
    why: str
    """The reason for the job's state, if there is one."""
    headline: tuple[MetricInfo, ...] = ()
    """The primary metrics of the job's method."""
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
    """The nodes' checks before the start found that they cannot run the job. `problems` has the reasons."""
    problems: tuple[str, ...]
    waits: tuple[WaitInfo, ...]
    watching: tuple[str, ...]
    """The online nodes that joined later, and stand by for the next free slot."""
    tasks: tuple[TaskInfo, ...]
    history: tuple[RoundInfo, ...]
    """The rounds after the one asked for, up to the coordinator's limit for one reply."""
    metrics: dict[str, float]
    """The last value of every metric in the history, and after the end also those of the result."""
    bytes: SentBytes
    byte_parts: BytesByUse = BytesByUse()
    energy_j: Energy
    step_bytes: StepBytes | None
    """The bytes of a training step; null if the method has no formula, or the coordinator lacks a fact about the model
    or the data.
    """
    plan: PlanReport | None
    """The predicted and the measured costs of the placement. It is null where the costs of the method are not known."""
    chain: Chain | UnsetType = UNSET
    """Only for a cut model whose blocks are known."""
    limit: RoundLimit | UnsetType = UNSET
    """Absent if no node stands out."""
    sources: tuple[SourceInfo, ...] = ()
    """The model's sources in the order of their slots; empty for a model with one source, and until a round has
    measured their contributions.
    """
    contributions: ContributionReport | UnsetType = UNSET
    """Only in a job with the key `contributions`."""
    slots: tuple[SlotInfo, ...] = ()
    by_node: NodeEvaluations | None = None
    """Null unless nodes have evaluated a model on their own data."""
    slots_move: bool = False
    """The slots are not tied to one node's data, so they can move between nodes."""
    own_models: tuple[PersonalisedModelInfo, ...] = ()
    """The personalised models in the order of the slots; empty before the end, and for a job that collects none."""
    pairs: PairMatrixInfo | None = None
    """A value for each pair of nodes, such as a similarity, from the latest round that reports them; null for most
    methods.
    """
    spec: dict[str, Any] = {}
    """The job file as it was submitted, with the defaults of all sections but `method` and `model`."""
    choices: dict[str, Any] = {}
    """The values of the keys that the coordinator may choose, by dotted key. The job file with these changes repeats the
    job on any links. `compression.schedule` is added when the job ends.
    """
    budgets: tuple[BudgetUse, ...]
    buddies: dict[str, str]
    """The node that holds the replica of each task's checkpoints, by task."""
    heads_with_data: str = ""
    """A sentence if the cluster heads (intermediate aggregators) of a tier that `topology.layers` names also train;
    otherwise ''.
    """
    rows_stay: tuple[RowMoveRefusal, ...] = ()
    """The nodes between which rows of training data may not move, with the reasons."""
    rows_moved: RowMovementReport | None = None
    """How rows of training data were offloaded between nodes. It is null for a job during which no new rows arrive."""
    digest: str
    """The digest of the weights; '' before the end."""
    version: str = ""
    """The `NAME:N` of the job's model, as long as the model registry has it."""
    set_aside: str | UnsetType = UNSET
    """Why the model's name alone does not mean that version."""
    module: ShippedModule | None = None
    """The Python file of a custom model, which was sent to the nodes."""
    sealed: bool = False
    """The job's messages are encrypted end to end."""
    class_metrics: ClassMetrics | UnsetType = UNSET
    """The metrics by class of an ended job whose evaluation counted classes."""
    detection_metrics: DetectionMetrics | UnsetType = UNSET
    """The metrics by class of an ended job that has evaluated a detector."""
    baseline: Baseline | UnsetType = UNSET
    """How the model of an ended job compares with trivial predictions, if they could be measured."""
    peer_models: tuple[PeerModelInfo, ...] | UnsetType = UNSET
    """For an ended job whose result is the mean of its peers' models, each peer's part in it, in the order of the
    slots.
    """
    privacy: JobPrivacy | UnsetType = UNSET
    """Set for a job with secure aggregation or differential privacy."""
    link_bytes: LinkBytes | UnsetType = UNSET
    """Absent until a node has reported them."""
    transfers: tuple[TransferInfo, ...] = ()
    """The transfers with the most bytes left."""
    warnings: tuple[str, ...] = ()
    """Problems that nodes have found in the job's code although it continues, each with the nodes' names and a remedy.
    """
    notes: tuple[str, ...] | UnsetType = UNSET
    """Notes on what the coordinator has chosen and on how the nodes have read their data, each with the nodes' names.
    Later ones are added at the end.
    """
    report: ModelReport | UnsetType = UNSET
    """How good the model is, for an ended job that has one."""


class JobSubmitted(Struct, frozen=True, kw_only=True):
    job: str
    state: str
    repeated: bool
    """A job was already submitted with the request's idempotency token, so no new one was created."""
    replaced: bool = False
    """An earlier attempt had this name, and was removed."""
    note: str | UnsetType = UNSET
    """For a job that serves a model by its name alone, which newer versions were skipped and why."""
    notes: tuple[str, ...] | UnsetType = UNSET
    """What the coordinator has chosen so far for thin links and slow nodes, as in `JobStatus.notes`."""


class JobList(Struct, frozen=True, kw_only=True):
    now: float
    jobs: tuple[JobSummary, ...]
    """Newest first."""


class JobStateReply(Struct, frozen=True, kw_only=True):
    """The reply to a command that changes a job's state.

    A job that is told to end keeps running until the nodes have delivered its model.
    """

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
    """The job file's `data.name`. It is empty if unknown."""
    local: bool = False
    """Each node had files of its own, and scaled them by their own mean and deviation."""
    classes: tuple[str, ...] = ()
    """The names of the outputs. It is empty if the classes are only numbered, or not all names were stored."""


class SourceInputs(Struct, frozen=True, kw_only=True):
    """The inputs that one source contributes to a model that combines several."""

    channels: tuple[NonNegativeInt, ...] = ()
    """The channels or columns that the source takes from its data set, in order. If it is empty, it takes all."""
    node: str = ""
    """The source's node. With `scale: per_node`, the source uses this node's scale."""
    data: str = ""
    """The source's data set, as a key of `ModelCard.inputs.others`. If it is empty, `ModelCard.inputs` applies."""
    model: dict[str, Any] = {}
    """The source's `model` section in the job file. The source runs that model without its last block of layers. If it
    is empty, the source runs the first blocks of `ModelCard.model`.
    """


class ModelCard(Struct, frozen=True, kw_only=True):
    """The description of a result's model. It is in the metadata of JOB.safetensors, and under `model` in JOB.json."""

    job: str
    model: dict[str, Any]
    """The job file's `model` section: a name with its parameters, or `arguments` with `import` or `module` (a
    ShippedModule).
    """
    outputs: int | None = None
    inputs: Inputs | None = None
    """The shape, scale and names of the inputs and outputs, or null if they were never stored."""
    sources: dict[str, SourceInputs] = {}
    """The sources that see different features of the same examples, by name, in the order of their slots. It is empty
    for a model with a single source.
    """
    scale: str = "shared"
    """The job file's `data.scale`, which is `shared`, `per_node`, `none` or `given`."""
    scales: dict[str, Scale] = {}
    """With `per_node`, the scale of each node that has at least `data.min_rows` rows."""
    label: str | None = None
    """Name of the column or array that was learned, if the job file says it."""
    loss: str = "cross_entropy"
    versions: dict[str, str] = {}
    """Name -> version of foglearn, Python and libraries on the node of the job's root. With `learner`, those that the
    Learners had imported on the nodes with data when the job began; where nodes differ, a list such as "2.8.0, 2.5.1",
    with the version of most nodes first.
    """
    owner: str | UnsetType = UNSET
    """In a job with personalised models, the node to which this one belongs. It is empty for the shared weights."""
    version1: Version1Data | UnsetType = UNSET
    """Set for a job that stored no inputs. With `scale: shared`, `inputs` then describes the standard files of its data
    set.
    """
    learner: dict[str, Any] | UnsetType = UNSET
    """The job file's `learner` section, without the path of its project. Then `model` is {}, and the result holds the
    arrays that were shared.
    """
    strategy: str | UnsetType = UNSET
    """With `learner.flower`: the strategy of the Flower framework that ran, such as `FedProx(proximal_mu=0.1)`, or the
    job's keys that took its place.
    """
    base_digest: str | UnsetType = UNSET
    """With `learner`, the Learner's digest of the frozen weights, which the result leaves out. It is empty if the
    Learner gave none.
    """
    seed: NonNegativeInt | UnsetType = UNSET
    """With `learner`, or with `method.layers` and frozen base weights (`inputs.frozen`): the job's seed, with which
    those weights are built again.
    """
    threshold: Threshold | UnsetType = UNSET
    """The anomaly threshold of a job with `loss: reconstruction`, unless no round was evaluated."""
    min_score: Ratio | UnsetType = UNSET
    """The score from which a detector reports a box, if one was chosen on held-out photos. Otherwise it is 0.25."""
    privacy: JobPrivacy | UnsetType = UNSET
    lineage: LineageAccount | UnsetType = UNSET
    """The privacy totals of the model and of all models that it descends from, for a job with differential privacy or
    one that starts from given weights. Read `privacy.lineage` for the guarantee.
    """


class JobResult(Struct, frozen=True, kw_only=True):
    """The result of a job. `numbers` holds its metrics.

    `digest` names the stored file with the weights, which `file.open` offers for at least an hour. It is empty if there
    are no weights.
    """

    now: float
    job: str
    state: str
    numbers: dict[str, float]
    rounds: int
    digest: str
    status: JobStatus
    model: ModelCard | None = None
    round: int = 0
    """The earlier round to which these weights and metrics belong, or 0 for the last round."""
    overlaid: bool = False
    """The personalised models are partial, and these weights supply the tensors that they lack."""
    baseline: Baseline | UnsetType = UNSET
    """How the model of this round compares with trivial predictions, if they could be measured."""
    report: ModelReport | UnsetType = UNSET
    """Only for an earlier round. The report on the last model is in `status`."""
