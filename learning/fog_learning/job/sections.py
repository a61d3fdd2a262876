"""The job file as types. Strict: an unknown key, a wrong type or an impossible value is a ConfigError with file, line and key.

Sections `method` and `model` carry the parameters of the named method or model; their types are the `Plan` of the method
(fog_learning.methods) and the parameters of the model (fog_learning.models). Ranges stand in the types, so that they hold for
a job from any source; `fog_learning.job.reading` reads files and checks all sections together.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import ceil
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.structs import replace

from fog_common.ids import Id
from fog_common.wire.consent import Sharing
from fog_learning.costs.objectives import DEFAULT_OBJECTIVE, OBJECTIVES, Prices
from fog_learning.job.adaptation import Adaptation
from fog_learning.job.aggregation import Aggregation, Rule
from fog_learning.job.arrivals import Arrivals
from fog_learning.job.asynchrony import Asynchrony
from fog_learning.job.compression import Compression
from fog_learning.job.learner import LearnerSection
from fog_learning.job.own_models import OwnModels
from fog_learning.job.participation import Participation
from fog_learning.job.public import PublicData
from fog_learning.job.schedule import Kind, Schedule
from fog_learning.job.shared import SharedData
from fog_learning.job.views import WHOLE, Transform, View

Count = Annotated[int, Meta(ge=1)]
Positive = Annotated[float, Meta(gt=0)]
NotNegative = Annotated[float, Meta(ge=0)]
Fraction = Annotated[float, Meta(gt=0, le=1)]
BlockName = Annotated[str, Meta(pattern=r"^[^,]+$", description="the name of a block of the model")]
ClassMetric = Annotated[
    str,
    Meta(pattern=r"^(accuracy|macro_f1|loss|recall_(0|[1-9][0-9]{0,2}))\Z", description="accuracy, macro_f1, loss, or recall_K for class number K"),
]
MAX_NODES: Final = 10_000


class Partition(Struct, frozen=True, forbid_unknown_fields=True):
    """Division of the training set over the roster's slots; deterministic under the job's seed."""

    kind: Literal["iid", "dirichlet", "shards", "labels"] = "iid"
    alpha: Positive = 0.5
    """dirichlet: concentration; a smaller value makes the slots less alike."""
    shards_per_node: Count = 2
    """shards: number of shards of each slot, cut from the set sorted by label."""
    labels_per_node: Count | UnsetType = UNSET
    """labels: number of labels of each slot."""


class GivenScale(Struct, frozen=True, forbid_unknown_fields=True):
    """Scaling by given numbers: a model's input is (stored value - shift) / divide."""

    shift: list[float]
    """Per channel or feature; one entry serves all."""
    divide: list[Positive]
    """As shift."""


class Data(Struct, frozen=True, forbid_unknown_fields=True):
    name: Id = "digits"
    label: str | None = None
    """Column or array that is learned; None: a column `label`, `class`, `target` or `y`, if it is the only candidate."""
    features: list[str] = []
    """Columns from which it is learned, in the model's order; []: all others, in the natural order of their names."""
    ignore: list[str] = []
    """Columns that are left out."""
    columns: Literal["as_written"] | UnsetType = UNSET
    """as_written: every column of a CSV file but the label is a feature, in the file's order, which must be the same on all nodes."""
    id: str | None = None
    """Column or array with the ids of the rows, by which nodes know the same example; None: one called `id`. It is not a feature."""
    scale: Literal["shared", "per_node", "none"] | GivenScale = "shared"
    """Scaling of the model's inputs, which is a part of the model. shared: to mean 0 and deviation 1 by the rows of all nodes, fixed when the
    job begins; per_node: by each node's own rows; none: values as they are (token ids); or given numbers."""
    min_rows: Count = 20
    """local: a node with fewer training rows tells nobody their mean and deviation, which would say much of single rows."""
    partition: Partition = Partition()
    local: bool = False
    """Each node owns its data (the agent's `datasets:` maps the name to a path), and the set is not partitioned."""
    views: dict[Id, Transform | View] = {}
    """name -> view of one slot, in the order of the slots: each has all examples, as its source sees them. {}: the set is partitioned."""
    arrive: Arrivals | None = None
    """The rows arrive during the job; None: all are there from the beginning."""
    shared: SharedData | None = None
    """Rows of each node on which all others train, too; None: none."""
    public: PublicData | UnsetType = UNSET
    """Rows without labels that all nodes have."""
    train_limit: Count | None = None
    """Largest number of training examples, taken after a seeded shuffle."""
    test_limit: Count | None = None
    """Largest number of test examples, taken after a seeded shuffle."""

    @property
    def moves(self) -> bool:
        """Rows may move between any two nodes with data. Each pair needs consent (fog_common.wire.consent), and the job does without those that lack it."""
        return self.arrive is not None or self.shared is not None

    @property
    def seen(self) -> dict[str, View]:
        """The section `views`, whichever way each is written."""
        return {name: view if isinstance(view, View) else View(view) for name, view in self.views.items()}

    def view(self, slot: int) -> View:
        """The view of a slot; without `views` the examples as they are."""
        return list(self.seen.values())[slot] if self.views else WHOLE

    @property
    def plain(self) -> int:
        """Slot of the first view of `name` with the job's model, which is made for its examples."""
        return next((slot for slot, view in enumerate(self.seen.values()) if view.plain), 0)

    def of(self, slot: int) -> Data:
        """The section as the source of a slot reads it."""
        view = self.view(slot)
        return self if view.data is None else replace(self, name=view.data, features=[])


class Train(Struct, frozen=True, forbid_unknown_fields=True):
    rounds: Count = 30
    batch_size: Count = 32
    optimizer: Literal["sgd", "adam", "adamw"] = "sgd"
    lr: Positive = 0.1
    momentum: Annotated[float, Meta(ge=0, lt=1)] = 0.0
    weight_decay: NotNegative = 0.0
    dtype: Literal["float32", "float64"] = "float32"
    schedule: Kind | Schedule | UnsetType = UNSET
    """The learning rate over the whole job; a kind alone leaves the other keys at their defaults."""
    local_epochs: Annotated[float, Meta(gt=0, le=10_000)] | UnsetType = UNSET
    """Passes over a node's rows in each round, in place of `method.local_steps`."""
    clip_norm: Positive | UnsetType = UNSET
    """The gradient of a step is scaled down to at most this L2 norm."""
    class_weights: Literal["balanced"] | Annotated[tuple[Positive, ...], Meta(min_length=2, max_length=100_000)] | UnsetType = UNSET
    """Weight of each class in the training loss. balanced: inversely proportional to its frequency in the rows that the node trains on."""
    label_smoothing: Annotated[float, Meta(ge=0, lt=1)] | UnsetType = UNSET
    precision: Literal["float32", "bfloat16"] | UnsetType = UNSET
    """bfloat16: the forward pass of training runs under autocast. Weights, gradients and evaluation stay in float32."""

    @property
    def lr_schedule(self) -> Schedule | None:
        """The key `schedule`, whichever way it is written."""
        return None if self.schedule is UNSET else self.schedule if isinstance(self.schedule, Schedule) else Schedule(self.schedule)

    @property
    def plain_loss(self) -> bool:
        """No key changes how the training loss is computed."""
        return self.class_weights is UNSET and not self.label_smoothing and self.precision != "bfloat16"

    def steps_for(self, rows: int, local_steps: int) -> int:
        """Count the steps of a round on a node with so many training rows: by `local_epochs`, rounded up, or else `local_steps`."""
        if self.local_epochs is UNSET:
            return local_steps
        return max(1, ceil(round(self.local_epochs * max(1.0, rows / self.batch_size), 9)))


class Select(Struct, frozen=True, forbid_unknown_fields=True):
    tier: list[Literal["thing", "edge", "fog", "cloud"]] = []
    site: list[Id] = []
    names: list[Id] = []
    """Exactly these nodes; the job waits for those that are offline."""


class Nodes(Struct, frozen=True, forbid_unknown_fields=True):
    """Nodes that own data slots. The roster is fixed at submit: all matching nodes, or `count` of them (the job waits for that many)."""

    select: Select = Select(tier=["thing", "edge"])
    count: Annotated[int, Meta(ge=1, le=MAX_NODES)] | None = None
    device: Literal["auto", "cpu", "cuda"] = "auto"


class Stragglers(Struct, frozen=True, forbid_unknown_fields=True):
    """Conditions under which a round closes, and the treatment of later updates (docs/how-to/train.md)."""

    quorum: Fraction = 1.0
    """Fraction of the live data tasks (rounded down, at least one) that must have answered before the adaptive deadline counts:
    0.8 of 4 nodes are 3. 1.0: a round waits for all, or for deadline_s."""
    deadline_s: Positive | None = None
    """Seconds after its opening at which a round closes with the updates that it has, at least one, at any quorum. None: no such limit."""
    mad_factor: NotNegative = 4.0
    """quorum < 1: the adaptive deadline is median + mad_factor x MAD of recent arrival times, but see grace_s."""
    grace_s: NotNegative = 1.0
    """quorum < 1: the adaptive deadline is at least this many seconds after the median."""
    late: Literal["drop", "accept"] = "drop"
    staleness: NotNegative = 0.5
    """late: accept: an update that is s rounds old counts with n x (1 + s) ** -staleness."""
    late_rounds: Count = 3
    """late: accept: an update that is older than this many rounds is dropped; a node's spool holds this many more updates."""


class Evaluation(Struct, frozen=True, forbid_unknown_fields=True):
    """Evaluation of the model: by one task (central), by each node with data (federated), or none."""

    where: Literal["central", "federated", "none"] = "central"
    every: Count = 1
    """Rounds between evaluations; the last round is always evaluated."""
    keep_best: bool = False
    """Keep the model of the best-rated round beside the last one."""
    keep_every: Count | None = None
    """Keep the models of all rounds whose number is a multiple of this, at most MOST_KEPT of them; a multiple of `every`."""
    holdout: Annotated[float, Meta(gt=0, lt=1)] = 0.2
    """federated: fraction of each node's data that is held out."""
    by: Literal["root", "data_node"] = "root"
    """central: the job's root rates, or a task `rater` on one of the nodes with data, so that the root needs no torch."""
    wait_s: Annotated[float, Meta(gt=0, le=86_400)] = 120.0
    """by: data_node: seconds that the root waits for one rating; then the rounds that wait stay without theirs."""
    batch_size: Count | UnsetType = UNSET
    """Rows in one forward pass. Without the key: at most 512, and fewer for a model that needs much memory."""
    metrics: Annotated[tuple[ClassMetric, ...], Meta(min_length=1, max_length=20)] | UnsetType = UNSET
    """Of a classifier: the metrics that people follow, the most important first. With it the job also counts the confusion matrix."""

    @property
    def at_root(self) -> bool:
        """Whether the job's root rates the model itself."""
        return self.where == "central" and self.by == "root"


class Layer(Struct, frozen=True, forbid_unknown_fields=True):
    """One layer of inner nodes, each of which heads a cluster of the next lower layer; clusters hold nodes of one site if possible."""

    on: Literal["thing", "edge", "fog", "cloud", "member"] = "member"
    """Tier of the heads, nodes of the cluster's own site first. member: the best connected member of the cluster itself."""
    size: Annotated[int, Meta(ge=2, le=MAX_NODES)] | None = None
    """Largest number of members in a cluster; None: a site has as many clusters as nodes of that tier."""


class Topology(Struct, frozen=True, forbid_unknown_fields=True):
    """The tree of a method with inner nodes (fog). Without this section it follows from the tiers and sites of the nodes."""

    layers: list[Layer] | None = None
    """Layers from the nodes with data up; the root is above the last. []: a star."""
    parents: dict[Id, Id] = {}
    """node -> the node that aggregates for it, to any depth. A node without a parent is under the root. Excludes `layers`."""


class Resources(Struct, frozen=True, forbid_unknown_fields=True):
    """Resources of each worker of the job."""

    memory_mb: Count | None = None
    """Memory of a worker, in MB; None: estimated from the model."""
    threads: Annotated[int, Meta(ge=1, le=1024)] = 1


class Where(Struct, frozen=True, forbid_unknown_fields=True):
    """Nodes that may take a task: they fulfil all conditions, even in a recovery."""

    tier: list[Literal["thing", "edge", "fog", "cloud"]] = []
    """Only nodes of these tiers; [] = any."""
    site: list[Id] = []
    names: list[Id] = []
    labels: dict[Id, str] = {}
    """Only nodes whose agents have all these labels."""

    def admits(self, node: str, tier: str, site: str, labels: Mapping[str, str]) -> bool:
        wanted = ((self.names, node), (self.tier, tier), (self.site, site))
        return all(not some or own in some for some, own in wanted) and self.labels.items() <= labels.items()


class GroupSelect(Where, frozen=True, forbid_unknown_fields=True):
    """Nodes with data that fulfil all conditions."""

    slots: list[Annotated[int, Meta(ge=0, lt=MAX_NODES)]] = []
    """Only the nodes of these slots, the first being 0."""


class ModelGroup(Struct, frozen=True, forbid_unknown_fields=True):
    """Nodes with another model than the job's."""

    select: GroupSelect
    model: dict[str, Any]
    """As the job's `model`, whose `input_shape` and `classes` hold here too."""


class Placing(Where, frozen=True, forbid_unknown_fields=True):
    """Placement of tasks without data, including heads of clusters, and choice of the cut (`method.cut: auto`).

    Without this section free tasks go to the best nodes of the cloud. With it they go where a training step costs least, by the
    measured speeds of nodes and links. `fogctl plan` shows the choice.
    """

    roles: dict[Id, Where] = {}
    """role -> conditions for its tasks, which replace the conditions for all."""
    objective: str = DEFAULT_OBJECTIVE
    """A row of `OBJECTIVES` in `fog_learning.costs.objectives`."""
    weights: Prices = Prices()
    margin: Annotated[float, Meta(ge=0, le=10)] | None = None
    """A running task moves only to a place that is better by this fraction of its present cost, for hold_s. None: 0.2; in serving 0.15."""
    hold_s: NotNegative | None = None
    """Seconds for which a better place must stay better before a task moves there. None: 60; in serving 30."""

    def __post_init__(self) -> None:
        if self.objective not in OBJECTIVES:
            raise ValueError(f"objective: expected one of {', '.join(OBJECTIVES)}, got {self.objective!r}")

    def steadiness(self, serves: bool = False) -> tuple[float, float]:
        """(margin, hold_s). A cut of serving moves without a state, and so sooner."""
        margin, hold_s = (0.15, 30.0) if serves else (0.2, 60.0)
        return margin if self.margin is None else self.margin, hold_s if self.hold_s is None else self.hold_s

    def of(self, role: str, rates: bool = False) -> Where:
        """Conditions for the tasks of a role. rates: it rates on a node with data, so the conditions for all do not hold."""
        return self.roles.get(role, Where() if rates else self)


class Privacy(Struct, frozen=True, forbid_unknown_fields=True):
    """Consent of the job's owner."""

    share_samples: Sharing = False
    """Nodes to which raw samples of others may go. fleet: all, which is kept as true; none: none, kept as false; site: those of the owner's site; or
    the nodes that are named. A method that sends samples refuses a job without this."""

    def __post_init__(self) -> None:
        if self.share_samples in ("fleet", "none"):
            msgspec.structs.force_setattr(self, "share_samples", self.share_samples == "fleet")


class Budgets(Struct, frozen=True, forbid_unknown_fields=True):
    """Limits of the job. At 80 % of a limit the job warns, at 100 % it ends with its present model. None: no limit."""

    time_s: Positive | None = None
    """Seconds since training began."""
    bytes: Count | None = None
    """Payload bytes of all nodes on all planes."""
    joules: Positive | None = None
    """Joules of all nodes together, as far as nodes know their energy."""
    node_cpu_s: Positive | None = None
    """CPU seconds of the workers of any single node that measures them."""
    node_bytes: Count | None = None
    """Payload bytes that any single node sends on all planes."""
    node_joules: Positive | None = None
    """Joules of any single node that knows its energy."""


class JobFile(Struct, frozen=True, forbid_unknown_fields=True):
    """One job file."""

    name: Id
    method: dict[str, Any]
    model: dict[str, Any] = {}
    """Empty in a job with `learner`."""
    models: Annotated[dict[Id, ModelGroup], Meta(max_length=100)] | None = None
    """Groups by name; a node belongs to the first that selects it. None: all nodes have `model`."""
    data: Data = Data()
    train: Train = Train()
    loss: Literal["cross_entropy", "mse"] = "cross_entropy"
    """Loss by which the model is trained and rated; a rating also holds its metrics. cross_entropy: classes (accuracy); mse: numbers, a regression
    (rmse in the unit of the target, and r2)."""
    nodes: Nodes = Nodes()
    participation: Participation | None = None
    """None: all nodes with data train in every round."""
    rounds: Asynchrony | None = None
    """None: a round waits for the nodes that take part in it. The number of rounds is `train.rounds`."""
    stragglers: Stragglers = Stragglers()
    aggregation: Rule | Aggregation = "mean"
    """How a round's updates become one model; a rule alone leaves the other keys at their defaults."""
    compression: Compression | None = None
    """None: whole models travel as they are."""
    evaluation: Evaluation = Evaluation()
    adaptation: Adaptation | None = None
    """None: all nodes with data train, and none adapts the result."""
    own_models: OwnModels | None = None
    """Of a job whose nodes end with models of their own. None: the defaults."""
    topology: Topology = Topology()
    resources: Resources = Resources()
    privacy: Privacy = Privacy()
    placement: Placing | None = None
    budgets: Budgets = Budgets()
    seed: Annotated[int, Meta(ge=0, lt=2**31)] = 0
    learner: LearnerSection | UnsetType = UNSET
    """The user's own training code, in place of `model`, `loss` and `data`."""

    @property
    def averaging(self) -> Aggregation:
        """The section `aggregation`, whichever way it is written."""
        return self.aggregation if isinstance(self.aggregation, Aggregation) else Aggregation(self.aggregation)

    @property
    def held_out(self) -> int:
        """Number of slots that never train."""
        return 0 if self.adaptation is None else self.adaptation.held_out

    @property
    def regression(self) -> bool:
        """The job learns numbers, not classes."""
        return self.loss == "mse"

    @property
    def shape_said(self) -> bool:
        """The job gives the shape of its model. A regression has one output unless it says more."""
        return {"input_shape"} | (set() if self.regression else {"classes"}) <= set(self.model)


NEWER_SECTIONS: Final = ("models", "compression", "rounds", "adaptation", "own_models")
"""Sections that agents of 0.1.0 refuse; a spec has them only if the job does."""


def job_spec(job: JobFile) -> dict[str, Any]:
    """The job as builtins with all defaults, as fog_learning.job.reading.job_from reads and the coordinator stores it."""
    return {key: value for key, value in msgspec.to_builtins(job).items() if value is not None or key not in NEWER_SECTIONS}
