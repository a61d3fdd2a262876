"""The types of the job file, the YAML file in which a user describes a job, and of its sections.

The docstrings of their fields are shown to users in the reference, which also explains the learning methods that they
mention, such as `fedavg`, `fog` (hierarchical averaging) and `fpl`. `fogctl` is the command-line client.

Parsing is strict: an unknown key, a wrong type or an impossible value gives a ConfigError with file, line and key.
Ranges are part of the types, so they hold for a job from any source. The sections `method` and `model` are plain
mappings here, because their types depend on the method (`Method.plan`) and the model (`fog_learning.models`) that they
name. `fog_learning.validation.job_reader` reads files and checks all sections together.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import ceil
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType, field
from msgspec.structs import force_setattr, replace

from fog_common.ids import Id
from fog_common.wire.data.inputs import ColumnKind
from fog_common.wire.types import MAX_ITEMS, PositiveRatio, RatioBelowOne, StrictStruct, WaitSeconds
from fog_learning.job.aggregation import Aggregation, Rule
from fog_learning.job.compression import Compression
from fog_learning.job.contributions import ContributionRule, Contributions
from fog_learning.job.images import ImageSection
from fog_learning.job.learner import LearnerSection
from fog_learning.job.lr_schedule import Schedule, ScheduleKind
from fog_learning.job.model_traits import traits_of
from fog_learning.job.objectives import DEFAULT_OBJECTIVE, OBJECTIVES, Prices
from fog_learning.job.participation import Participation
from fog_learning.job.pretrained import is_numpy_model, is_pretrained
from fog_learning.job.privacy import Privacy as Privacy  # noqa: PLC0414
from fog_learning.job.retraining import Retrain
from fog_learning.job.strategy import StrategySection
from fog_learning.job.sums import is_from_sums
from fog_learning.job.table_format import TableFormat
from fog_learning.job.views import FULL_VIEW, Transform, View
from fog_learning.job.windows import Windows


class Asynchrony(StrictStruct):
    mode: Literal["async"]
    """Set this to `async`, which is the only mode."""
    buffer: Annotated[int, Meta(ge=1, le=MAX_ITEMS)]
    """The number of updates, each from a different node, that closes a round. About a fifth of the nodes is a good
    start. In `fog`, each update is that of a cluster directly below the root. A buffer of 1 needs a `server_lr` below
    1, here or in the server optimiser.
    """
    max_staleness: Annotated[int, Meta(ge=0)] | None = None
    """Rejects an update if more than this many rounds have closed since the model that it was trained from. If it is
    left out, there is no limit.
    """
    server_lr: Annotated[float, Meta(gt=0, le=100)] = 1.0
    """The server's learning rate: each round adds the mean of its updates, multiplied by this, to the model. A server
    optimiser or a strategy takes that product as the round's mean update.
    """


class Adaptation(StrictStruct):
    steps: Annotated[tuple[Annotated[int, Meta(ge=0, le=10_000)], ...], Meta(min_length=1, max_length=8)] = (
        0,
        1,
        5,
        20,
    )
    """The numbers of fine-tuning steps after which the model is evaluated, in ascending order. The steps are plain SGD,
    without a schedule or clipping.
    """
    lr: Annotated[float, Meta(gt=0)] | None = None
    """The learning rate of these steps. If it is left out, it is `method.adapt_lr` for `per_fedavg` and `train.lr` for
    other methods.
    """
    held_out: Annotated[int, Meta(ge=0, le=10_000)] = 0
    """The number of slots, counted from the first, that never train. They show how well the model adapts to nodes that
    join later.
    """

    def __post_init__(self) -> None:
        if list(self.steps) != sorted(set(self.steps)):
            raise ValueError(f"steps: expected ascending numbers, e.g. [0, 1, 5, 20], got {list(self.steps)}")


class PersonalisedModelsSection(StrictStruct):
    to: Literal["result", "nodes", "nowhere"] | None = None
    """Where the models go. `result` sends them to the coordinator as part of the job's result. `nodes` keeps each on
    its node, as `models/JOB.safetensors` in the agent's state folder. `nowhere` discards them. If it is left out, it is
    `nodes` for `fedavg` with `layers`, and `result` for other methods.
    """
    wait_s: WaitSeconds = 120.0
    """How many seconds the job waits for the nodes' models at its end."""
    most_mb: Annotated[int, Meta(ge=1, le=16_000)] = 1000
    """The largest total size of the models in the result, in MB. The root's node and the coordinator hold them all in
    memory. If they exceed this, the largest are left out.
    """


class Arrivals(StrictStruct):
    """Makes each node's training examples arrive over time, in a seeded random order or as its files grow."""

    intervals: Annotated[int, Meta(ge=0, le=1_000_000)] = 0
    """The number of intervals over which the examples arrive, in a random order that depends on the seed. Leave it out
    with `rate: live`.
    """
    rate: Literal["steady", "uniform", "poisson", "live"] = "uniform"
    """How many examples arrive in an interval. `steady` is always the mean, `uniform` is between 0 and twice the mean,
    and `poisson` follows a Poisson distribution. `live` takes the examples that were added to the node's files since
    the last round.
    """
    part: PositiveRatio = 1.0
    """The fraction of a node's examples that arrives over all intervals, on average."""

    def __post_init__(self) -> None:
        if (self.rate == "live") == (self.intervals > 0):
            raise ValueError(
                "intervals: set the number of intervals over which the examples arrive; with rate: "
                "live leave the key out"
            )


class SharedData(StrictStruct):
    """Each node shares a part of its rows for all others to train on (Zhao et al. 2018)."""

    part: PositiveRatio = 0.05
    """The fraction of each node's training examples that is shared. The sample has as equal a number of each class as
    the node's data allow.
    """
    to: Literal["all", "lacking"] = "all"
    """With `all`, every node receives all shared examples. With `lacking`, a node receives only the classes of which it
    has few.
    """
    most_mb: Annotated[float, Meta(gt=0, le=1e6)] = 100.0
    """The largest total size of the shared examples, in MB. If necessary, each node shares fewer."""


class PublicData(StrictStruct):
    """The same rows on every node with data. No job sends them, and their labels are not used."""

    rows: Annotated[int, Meta(ge=1)]
    """The number of public examples. They are drawn with the job's seed."""
    name: Id | None = None
    """A separate data set that every node has, which is required with `data.local`. If it is left out, the examples are
    taken out of `data.name` before that is partitioned.
    """


Count = Annotated[int, Meta(ge=1)]
Positive = Annotated[float, Meta(gt=0)]
NonNegative = Annotated[float, Meta(ge=0)]
BlockName = Annotated[str, Meta(pattern=r"^[^,]+$", description="the name of a block of the model")]
ClassMetric = Annotated[
    str,
    Meta(
        pattern=r"^(accuracy|macro_f1|loss|recall_(0|[1-9][0-9]{0,2}))\Z",
        description="accuracy, macro_f1, loss, or recall_K for class number K",
    ),
]
MAX_NODES: Final = 10_000


class Partition(StrictStruct):
    """How the training set is divided between the slots. The job's seed determines the result."""

    kind: Literal["iid", "dirichlet", "shards", "labels"] = "iid"
    """`iid` shuffles the examples and divides them evenly. `dirichlet` divides each class in proportions drawn from a
    Dirichlet distribution. `shards` sorts the examples by label, cuts them into shards and deals these out at random.
    `labels` gives each slot a fixed number of labels. A regression can use only `iid` and `shards`.
    """
    alpha: Positive = 0.5
    """For `dirichlet`, the concentration parameter. A smaller value makes the slots' data more different."""
    shards_per_node: Count = 2
    """For `shards`, the number of shards that each slot gets."""
    labels_per_node: Count | UnsetType = UNSET
    """For `labels`, the number of different labels that each slot gets. That kind requires it."""


class FixedScale(StrictStruct):
    """Scaling by given numbers: a model's input is (stored value - shift) / divide."""

    shift: list[float]
    """The value that is subtracted from each input. Give one number for all inputs, or one for each channel or feature.
    """
    divide: list[Positive]
    """The value by which each input is divided after the shift. Give one number for all inputs, or one for each channel
    or feature.
    """


class Data(StrictStruct):
    name: Id = "digits"
    """The data set: a built-in one such as `digits`, or a name that the agents know from `datasets` in their
    configuration or from a folder in `$FOGLEARN_DATA`.
    """
    label: str | None = None
    """The column or array that the model learns to predict. If it is left out, the column named `label`, `class`,
    `target` or `y` is used, provided that there is only one of these. For an anomaly model, it is the column that
    marks the faults to leave out, if its name and its words do not say so. With `none`, no row counts as a fault.
    """
    features: list[str] = []
    """The columns that the model takes as input, in this order. An empty list means all other columns, in the order of
    the files. If the nodes differ in that, the columns are sorted by name, and the model refuses values without names.
    """
    ignore: list[str] = []
    """Columns to leave out of the features."""
    conditions: list[str] | UnsetType = UNSET
    """For the model `baseline`, the quantities that the machine does not decide, such as the weather and the load. They
    raise no alarm, and the others are judged by what they leave unexplained. They are inputs even if `features` does
    not list them. A refit keeps those of its parent.
    """
    columns: Literal["as_written"] | UnsetType = UNSET
    """With `as_written`, every column of a CSV file except the label is a feature, in the order of the file. That order
    must then be the same on all nodes.
    """
    id: str | None = None
    """The column or array with the ids by which different nodes recognise the same example. If it is left out, the one
    named `id` is used. It is not used as a feature unless `features` lists it.
    """
    scale: Literal["shared", "per_node", "none"] | FixedScale = "shared"
    """How inputs are scaled. The scaling is stored with the model, so the result works on raw values. `shared`
    standardises with the mean and standard deviation of all nodes' training data, fixed when the job starts. `per_node`
    uses each node's own mean and standard deviation, and needs `local: true`. `none` leaves the values as they are,
    which suits token ids. You can also give the numbers as `{shift: [0], divide: [255]}`.
    """
    min_rows: Count = 20
    """With `local: true`, a node that has fewer training examples than this does not share their mean, standard
    deviation or class counts, because those would reveal too much about single examples.
    """
    partition: Partition = Partition()
    """How the training set is divided between the slots. The same seed always gives the same partition. It cannot be
    combined with `local: true`.
    """
    local: bool = False
    """If `true`, each node trains on its own files, which its agent finds under `name`, and nothing is partitioned. If
    `false`, all nodes have the same data set and each uses one part of it. If it is left out, it is `true` where the
    nodes' files differ and the job asks for no `partition`.
    """
    views: dict[Id, Transform | View] = {}
    """Gives each slot its own view of all examples, instead of a part of them. `fpl` and `split` need this, and
    `fedavg` accepts it. It maps each source's name to a transform or to a section that describes the view, in slot
    order.
    """
    arrive: Arrivals | None = None
    """Makes the training examples arrive gradually while the job runs, as network-aware learning needs. If the section
    is left out, all examples are there from the start.
    """
    shared: SharedData | None = None
    """Each node contributes a part of its examples for the other nodes to train on, which helps when their data differs
    (Zhao et al. 2018). It works with `fedavg` and `fog`, and needs `privacy.share_samples`.
    """
    public: PublicData | UnsetType = UNSET
    """Unlabelled examples that every node has, for the `fedmd` and `dsfl` variants of `distill`. The job never sends
    them, and ignores any labels that they have.
    """
    train_limit: Count | None = None
    """Uses at most this many training examples, chosen by a seeded shuffle."""
    test_limit: Count | None = None
    """Uses at most this many test examples, chosen by a seeded shuffle."""
    missing: Literal["refuse", "drop", "mean"] | Annotated[float, Meta(ge=-1e30, le=1e30)] | UnsetType = UNSET
    """What happens to a row of a table that lacks a value. `refuse`, the default, stops the job and names the line.
    `drop` leaves the row out. `mean` fills in the column's mean over all nodes, and a number fills in that number; the
    model then does the same when it predicts.
    """
    kinds: dict[str, ColumnKind] | UnsetType = UNSET
    """Maps the name of a feature column to `number`, `boolean`, `time` or `word`. The kind of any other column is
    inferred from its values. Use it for codes that look like numbers, as in `{room: word}`.
    """
    format: TableFormat | UnsetType = UNSET
    """How the files of a table are written: separator, decimal mark, encoding and so on. Whatever is left out is
    inferred from each file.
    """
    windows: Windows | UnsetType = UNSET
    """For a time series: each example is a window of consecutive rows of the table, and examples are held out by time.
    If the section is left out, each row is an example.
    """
    image: ImageSection | UnsetType = UNSET
    """For folders of images: their size, their augmentation, and what happens to broken files."""

    @property
    def may_move_rows(self) -> bool:
        """Whether rows may move between nodes with data.

        Each pair of nodes needs consent (`fog_common.wire.data.consent`), and the job skips the pairs that lack it.
        """
        return self.arrive is not None or self.shared is not None

    @property
    def fills_missing(self) -> bool:
        """Whether a number takes the place of a missing value."""
        return self.missing not in (UNSET, "refuse", "drop")

    @property
    def resolved_views(self) -> dict[str, View]:
        """The section `views`, whichever way each is written."""
        return {name: view if isinstance(view, View) else View(view) for name, view in self.views.items()}

    def view(self, slot: int) -> View:
        """Return the view of a slot. Without `views`, every slot sees the examples unchanged."""
        return list(self.resolved_views.values())[slot] if self.views else FULL_VIEW

    @property
    def default_view_slot(self) -> int:
        """The first slot whose view uses the job's data set and model. The model is sized for its examples."""
        return next((slot for slot, view in enumerate(self.resolved_views.values()) if view.uses_job_defaults), 0)

    def for_slot(self, slot: int) -> Data:
        """Return the section as one slot reads it, which differs if its view names another data set."""
        view = self.view(slot)
        return self if view.data is None else replace(self, name=view.data, features=[])


class Train(StrictStruct):
    rounds: Count = 30
    """The number of rounds."""
    batch_size: Count = 32
    """The batch size on each node."""
    optimizer: Literal["sgd", "adam", "adamw"] = "sgd"
    """The optimiser: `sgd`, `adam`, or `adamw`, which is Adam with decoupled weight decay. In `fedavg`, a node starts
    each round with a fresh optimiser state.
    """
    lr: Positive = 0.1
    """The learning rate. If it is left out, it is 0.001 for `adam` and `adamw`. For a pretrained model with `train: all` it
    is 0.00002, and the default optimiser is then `adam`.
    """
    momentum: RatioBelowOne = 0.0
    """The momentum of `sgd`."""
    weight_decay: NonNegative = 0.0
    """The weight decay. Set it when you use `adamw`, because the default here is 0, unlike in torch."""
    dtype: Literal["float32", "float64"] = "float32"
    """The floating-point type of the weights and of all computation."""
    schedule: ScheduleKind | Schedule | UnsetType = UNSET
    """How the learning rate changes over the whole job. Give a kind, such as `cosine`, or a section with `kind` and its
    parameters. Lengths are in rounds, so nodes that take different numbers of steps follow the same curve. If it is
    left out, the learning rate is constant.
    """
    local_epochs: Annotated[float, Meta(gt=0, le=10_000)] | UnsetType = UNSET
    """The number of passes over a node's data in each round, which replaces `method.local_steps`. It may be a fraction.
    A node takes epochs * examples / `batch_size` steps, rounded up. Every batch is full, so a batch may span two
    epochs.
    """
    clip_norm: Positive | UnsetType = UNSET
    """Clips the gradient of each step to this L2 norm. If it is left out, gradients are not clipped."""
    class_weights: (
        Literal["balanced"] | Annotated[tuple[Positive, ...], Meta(min_length=2, max_length=100_000)] | UnsetType
    ) = UNSET
    """Weights the classes in the training loss. Give one weight for each class, in the order of the model's outputs, or
    `balanced`, which makes each weight inversely proportional to the frequency of the class in the node's training
    data. Evaluation reports the unweighted loss.
    """
    label_smoothing: RatioBelowOne | UnsetType = UNSET
    """The fraction of each target that is spread over all classes in the training loss. Evaluation reports the loss
    without smoothing.
    """
    precision: Literal["float32", "bfloat16"] | UnsetType = UNSET
    """With `bfloat16`, the forward pass of training runs under autocast, while weights, gradients and evaluation stay
    in float32. This saves time only on hardware with bfloat16 instructions.
    """
    batch_shares: dict[Id, PositiveRatio] | UnsetType = UNSET
    """The share of `batch_size` that each slow node trains on, by the node's name, as in `{pi-3: 0.25}`. Such a node takes
    the same steps on smaller batches, and its update counts in full. The last tenth of the rounds, at most three, have
    full batches. If it is left out, the coordinator chooses the shares from the nodes' speeds. With `{}`, all nodes
    train on full batches.
    """

    @property
    def lr_schedule(self) -> Schedule | None:
        """The key `schedule`, whichever way it is written."""
        if self.schedule is UNSET:
            return None
        return self.schedule if isinstance(self.schedule, Schedule) else Schedule(self.schedule)

    @property
    def has_default_loss(self) -> bool:
        """Whether no key changes how the training loss is computed."""
        return self.class_weights is UNSET and not self.label_smoothing and self.precision != "bfloat16"

    def batch_share(self, node: str) -> float:
        return (self.batch_shares or {}).get(node, 1.0)

    def steps_for(self, rows: int, local_steps: int) -> int:
        """Return the steps of a round on a node with `rows` examples: by `local_epochs`, or else `local_steps`."""
        if self.local_epochs is UNSET:
            return local_steps
        steps_per_epoch = max(1.0, rows / self.batch_size)
        # Round first, so that a floating-point error does not add a step.
        return max(1, ceil(round(self.local_epochs * steps_per_epoch, 9)))


class NodeSelector(StrictStruct):
    tier: list[Literal["thing", "edge", "fog", "cloud"]] = []
    """Selects only nodes in these tiers. If you write `select` without `tier`, nodes of every tier match. It is ignored
    if `names` is set.
    """
    site: list[Id] = []
    """Selects only nodes at these sites. An empty list allows every site."""
    names: list[Id] = []
    """Selects exactly these nodes, and assigns the slots in this order. The job waits for any that are offline."""
    labels: dict[Id, str] | UnsetType = UNSET
    """Selects only nodes with all of these labels, as in `{line: "3"}`. They come from the agent's file or from `fogctl
    node set --label`.
    """

    def admits(self, node: str, tier: str, site: str, labels: Mapping[str, str]) -> bool:
        return (
            (node in self.names if self.names else not self.tier or tier in self.tier)
            and (not self.site or site in self.site)
            and (self.labels or {}).items() <= labels.items()
        )


class Nodes(StrictStruct):
    """The nodes that hold the job's data. They are chosen when the job is submitted: all matching nodes, or `count` of
    them, in which case the job waits for that many.
    """

    select: NodeSelector = NodeSelector(tier=["thing", "edge"])
    """The conditions that a node must meet to get a slot."""
    count: Annotated[int, Meta(ge=1, le=MAX_NODES)] | None = None
    """The number of nodes to use. The job waits until that many match. If it is left out, the job uses all nodes that
    match when it is submitted.
    """
    device: Literal["auto", "cpu", "cuda"] = "auto"
    """Where torch computes. `auto` uses a CUDA GPU if the node has one, and otherwise the CPU. `cpu` always uses the
    CPU, and `cuda` requires a GPU.
    """


class Stragglers(StrictStruct):
    """Conditions under which a round closes, and the treatment of later updates."""

    quorum: PositiveRatio = 1.0
    """The fraction of the live nodes with data that must answer before a round can close at the adaptive deadline. It
    is rounded down, to at least one node, so 0.8 of 4 nodes is 3. With 1.0, a round waits for every node or until
    `deadline_s`.
    """
    deadline_s: Positive | None = None
    """Closes a round this many seconds after it opened, whatever the quorum, provided that at least one update has
    arrived. If it is left out, there is no fixed deadline.
    """
    mad_factor: NonNegative = 4.0
    """With a quorum below 1, the adaptive deadline is the median of recent arrival times plus this many times their
    median absolute deviation.
    """
    grace_s: NonNegative = 1.0
    """With a quorum below 1, the adaptive deadline is at least this many seconds after the median arrival time."""
    late: Literal["drop", "accept"] = "drop"
    """What happens to an update that arrives after its round has closed. `drop` discards it. `accept` counts it in a
    later round with a lower weight, and needs `aggregation: mean`.
    """
    staleness: NonNegative = 0.5
    """With `late: accept`, the weight of an update that is s rounds old is multiplied by `(1 + s) ** -staleness`."""
    late_rounds: Count = 3
    """With `late: accept`, updates that are more than this many rounds old are dropped. Each node keeps this many more
    updates on its disk.
    """

    @property
    def max_lateness(self) -> int:
        """The number of rounds by which an update may be late and still count."""
        return self.late_rounds if self.late == "accept" else 0


class Evaluation(StrictStruct):
    """Evaluation of the model: by one task (central), by each node with data (federated), or none."""

    where: Literal["central", "federated", "none"] = "central"
    """`central` evaluates the model on the test part of the data set, which the evaluating node must have. `federated`
    has each node evaluate it on a held-out part of its own data, or with `data.local` on the test part of its files if
    they have one. Under `privacy.dp` that gives a noisy accuracy with an error bar. `none` turns evaluation off. If it
    is left out, it is `federated` where only the nodes that train have the data set.
    """
    every: Count = 1
    """The number of rounds between evaluations. The last round is always evaluated. With `federated` under
    `privacy.dp`, fewer evaluations have smaller error bars.
    """
    keep_best: bool = False
    """Also keeps the model of the best evaluated round, judged by the job's first metric. Fetch it with `fogctl job
    result JOB --round best`.
    """
    keep_every: Count | None = None
    """Also keeps the model of every round whose number is a multiple of this, which may be at most 10 models. It must
    be a multiple of `every`. Fetch one with `fogctl job result JOB --round N`.
    """
    holdout: Annotated[float, Meta(gt=0, lt=1)] = 0.2
    """For `federated`, the fraction of each node's data that is held out for evaluation. It does not apply to a
    node that evaluates on the test part of its files.
    """
    by: Literal["root", "data_node"] = "root"
    """For `central`, which task evaluates. `root` is the job's root. `data_node` is a task with the role `rater` on one
    of the nodes with data, so that the root does not need torch. That sends one more model for each evaluation, and
    cannot be combined with `data.local`.
    """
    wait_s: WaitSeconds = 120.0
    """With `by: data_node`, how many seconds the root waits for one evaluation. After that, the rounds that are waiting
    stay unevaluated. With `where: federated` in asynchronous rounds, the root then uses the answers that it has.
    """
    batch_size: Count | UnsetType = UNSET
    """The number of examples in one forward pass. If it is left out, it is the largest power of two up to 512 for which
    three copies of the model's largest activation fit into 256 MiB, or into a quarter of `resources.memory_mb` if that
    is set.
    """
    metrics: Annotated[tuple[ClassMetric, ...], Meta(min_length=1, max_length=20)] | UnsetType = UNSET
    """For a classifier, the metrics to follow, with the most important first: any of `accuracy`, `macro_f1`, `loss`,
    and `recall_K` for class number K. `keep_best` uses the first. With this key, the job also computes a confusion
    matrix.
    """
    false_alarms: Annotated[float, Meta(gt=0, le=0.5)] | UnsetType = UNSET
    """With `loss: reconstruction`, the share of normal examples that may be reported as anomalies. The threshold is set
    from the scores of the held-out examples so that this holds. If it is left out, it is 0.01.
    """

    @property
    def false_alarm_share(self) -> float:
        """The key `false_alarms`, or its default."""
        return 0.01 if self.false_alarms is UNSET else self.false_alarms

    @property
    def at_root(self) -> bool:
        """Whether the job's root evaluates the model itself."""
        return self.where == "central" and self.by == "root"

    def is_due(self, round_number: int, rounds: int) -> bool:
        """Return whether the model of this round, one of `rounds`, is evaluated."""
        return self.where != "none" and (round_number % self.every == 0 or round_number >= rounds)


class Layer(StrictStruct):
    """One layer of inner nodes, each of which heads a cluster of the next lower layer; clusters hold nodes of one site
    if possible.
    """

    on: Literal["thing", "edge", "fog", "cloud", "member"] = "member"
    """The tier whose nodes head the clusters of this layer. Nodes at the cluster's own site are preferred. With
    `member`, the best connected member heads its own cluster.
    """
    size: Annotated[int, Meta(ge=2, le=MAX_NODES)] | None = None
    """The largest number of members in a cluster. If it is left out, a site has one cluster for each of its nodes in
    that tier.
    """


class Topology(StrictStruct):
    """The aggregation tree of a hierarchical method (`fog`). Without this section it follows from the tiers and sites
    of the nodes.
    """

    layers: list[Layer] | None = None
    """The layers of cluster heads, from the nodes with data upwards. The root is above the last layer, so an empty list
    gives a star.
    """
    parents: dict[Id, Id] = {}
    """Spells out the tree, to any depth, as a mapping from each node to the node that aggregates for it. A node without
    a parent is directly under the root. It cannot be combined with `layers`.
    """


class Resources(StrictStruct):
    """Resources of each worker of the job."""

    memory_mb: Count | None = None
    """The memory of one worker, in MB. If it is left out, it is estimated from the model."""
    chosen_threads: Annotated[int, Meta(ge=1, le=1024)] | UnsetType = field(default=UNSET, name="threads")
    """The number of threads with which a worker computes. If it is left out, that is 1, but a model that is served from
    a camera or a folder of photos uses all of its node's cores but one, and at most 8.
    """

    @property
    def threads(self) -> int:
        return self.chosen_threads or 1


class Checkpointing(StrictStruct):
    """How often the job's root and its replica holder write the model to their disks."""

    every_s: Annotated[float, Meta(ge=0, le=7 * 86_400)] = 0.0
    """The least time between two checkpoints, in seconds; `0` writes one in every round. If the root crashes, the
    rounds of up to this time are trained again. Rounds enter the history only with a checkpoint. The job's end, a pause
    and a planned move write one at once.
    """


class NodeConstraints(StrictStruct):
    """The conditions that a node must all meet to run a task, even when the task is moved after a failure."""

    tier: list[Literal["thing", "edge", "fog", "cloud"]] = []
    """Allows only nodes in these tiers. An empty list allows every tier."""
    site: list[Id] = []
    """Allows only nodes at these sites. An empty list allows every site."""
    names: list[Id] = []
    """Allows only the nodes with these names. An empty list allows every node."""
    labels: dict[Id, str] = {}
    """Allows only nodes with all of these labels, as in `{gpu: "yes"}`. They come from the agent's file or from `fogctl
    node set --label`.
    """

    def admits(self, node: str, tier: str, site: str, labels: Mapping[str, str]) -> bool:
        conditions = ((self.names, node), (self.tier, tier), (self.site, site))
        return (
            all(not allowed_values or actual_value in allowed_values for allowed_values, actual_value in conditions)
            and self.labels.items() <= labels.items()
        )


class GroupSelector(NodeConstraints):
    """Nodes with data that fulfil all conditions."""

    slots: list[Annotated[int, Meta(ge=0, lt=MAX_NODES)]] = []
    """Allows only the nodes in these slots, counted from 0. This is useful with `fogctl sim` and `fogctl demo`."""


class ModelGroup(StrictStruct):
    """Nodes with another model than the job's."""

    select: GroupSelector
    """The nodes in this group. A node must meet all of the conditions."""
    model: dict[str, Any]
    """The group's model, written like the job's `model`. It takes `input_shape` and `classes` from the job's `model`.
    """


class PlacementSection(NodeConstraints):
    """Placement of tasks without data, including heads of clusters, and choice of the cut (`method.cut: auto`).

    Without this section such tasks go to the best nodes of the cloud. With it they go where a training step costs
    least, by the measured speeds of nodes and links. `fogctl plan` shows the choice.
    """

    roles: dict[Id, NodeConstraints] = {}
    """Conditions for the tasks of single roles, as in `{aggregator: {tier: [edge]}}`. For such a role they replace the
    section's own `tier`, `site`, `names` and `labels`.
    """
    objective: str = DEFAULT_OBJECTIVE
    """What placement minimises for one training step or one served example. `latency` is the time, `energy` the joules
    of all nodes involved, and `bytes` the network traffic. `weighted` is the sum of all three at the prices in
    `weights`.
    """
    weights: Prices = Prices()
    """For `objective: weighted`, the prices of a second, a joule and a megabyte."""
    margin: Annotated[float, Meta(ge=0, le=10)] | None = None
    """A running task moves only if the new place is cheaper by this fraction of its current cost. If it is left out, it
    is 0.2 for training and 0.15 for serving.
    """
    hold_s: NonNegative | None = None
    """How many seconds a better place must stay better before a task moves there. If it is left out, it is 60 for
    training and 30 for serving.
    """

    def __post_init__(self) -> None:
        if self.objective not in OBJECTIVES:
            raise ValueError(f"objective: expected one of {', '.join(OBJECTIVES)}, got {self.objective!r}")

    def hysteresis(self, serves: bool = False) -> tuple[float, float]:
        """Return `margin` and `hold_s`, or their defaults. A serving task moves sooner, because it has no state."""
        margin, hold_s = (0.15, 30.0) if serves else (0.2, 60.0)
        if self.margin is not None:
            margin = self.margin
        if self.hold_s is not None:
            hold_s = self.hold_s
        return margin, hold_s

    def constraints_for(self, role: str, evaluates: bool = False) -> NodeConstraints:
        """Return the conditions for the tasks of a role.

        A role that `evaluates` runs on a node with data, so the section's general conditions do not apply to it.
        """
        return self.roles.get(role, NodeConstraints() if evaluates else self)


class Budgets(StrictStruct):
    """Limits of the job. At 80 % of a limit the job warns, at 100 % it ends with its present model. None: no limit."""

    time_s: Positive | None = None
    """The limit on the seconds since training began."""
    bytes: Count | None = None
    """The limit on the payload bytes that all nodes send together."""
    joules: Positive | None = None
    """The limit on the joules that all nodes use together. Only nodes that measure or model their energy are counted.
    """
    node_cpu_s: Positive | None = None
    """The limit on the CPU seconds of the job's workers on any one node."""
    node_bytes: Count | None = None
    """The limit on the payload bytes that any one node sends."""
    node_joules: Positive | None = None
    """The limit on the joules that any one node uses, if it measures or models its energy."""


MAX_CLOSING_ROUNDS: Final = 3


class JobFile(StrictStruct):
    """One job file."""

    name: Id
    """The job's name: up to 32 lower-case letters, digits and `-`. Two running jobs cannot have the same name. Once a
    job has ended you can use its name again, and the new job gets a suffix, as in `digits-2`. If it is left out, it is the
    `data.name` that the file states.
    """
    method: dict[str, Any]
    """The method that the job runs. `name` chooses it, as in `{name: fedavg}`, and the other keys are those of that
    method. `fogctl methods` lists the methods, and `fogctl methods show NAME` the keys of one.
    """
    model: dict[str, Any] = {}
    """The model. It is required unless the job has `learner`. `name` chooses a built-in model, whose parameters go
    beside it (`fogctl architectures` lists them). For a custom torch module, set `import: "package.module:Factory"` if
    it is installed on the nodes, or `module: NAME:N` if it is in the registry, and put its keyword arguments in
    `arguments`. `registry` names a trained model to serve or export. `input_shape` (one example, such as `[1, 28, 28]`)
    and `classes` (the number of outputs) override what the data says; if they are left out, the nodes give them.
    `weights` gives the initial weights, either as a name that each agent maps to a file or as `NAME:N` in the registry.
    `send_frozen: true` also sends the frozen parameters of a custom module, which are otherwise left out where the
    method allows it.
    """
    models: Annotated[dict[Id, ModelGroup], Meta(max_length=100)] | None = None
    """Gives groups of nodes a different model, as a mapping from a group's name to its `select` and `model`. A node
    belongs to the first group that selects it, and all other nodes use `model`. The job waits while a group selects
    none of its nodes. Only methods that send no weights between nodes, such as `distill`, accept this section, and it
    cannot be combined with `model.weights` or `model.exits`.
    """
    data: Data = Data()
    """The data set, and how it is divided between the nodes and prepared for the model."""
    train: Train = Train()
    """The length of the job and the settings of the training loop. A job with `learner` reads only `rounds`. If the
    method does not support a key, `fogctl validate` rejects it and gives the reason.
    """
    loss: Literal["cross_entropy", "mse", "reconstruction", "boxes"] = "cross_entropy"
    """The loss for training and evaluation. `cross_entropy` is for classification, and the job reports accuracy. `mse`
    is for regression, and the job reports `rmse`, in the unit of the target, and `r2`. `reconstruction` trains the
    model `kmeans` or `autoencoder` without labels to find anomalies, and the job reports `mean_score` and `threshold`.
    The model `detector` implies `boxes`, and the job reports `map50`.
    """
    nodes: Nodes = Nodes()
    """The nodes that hold the job's data, one for each slot. They are chosen when the job is submitted."""
    participation: Participation | None = None
    """Client sampling: only some of the nodes train in each round. Set either `fraction` or `count`. The section works
    with `fedavg`, `fog`, `distill`, `fmtl`, `fcddt`, `network_aware` and the personalised methods. If it is left out,
    every node with data trains in every round.
    """
    rounds: Asynchrony | None = None
    """Asynchronous rounds for `fedavg`, `per_fedavg`, `ditto`, `fedper` and `fog` (FedBuff): a round closes as soon as
    `buffer` updates have arrived, and slower nodes or clusters contribute to later rounds. If the section is left out,
    each round waits for its nodes. `train.rounds` sets the number of rounds in both cases.
    """
    stragglers: Stragglers = Stragglers()
    """When a round closes without waiting for slow nodes, and what happens to their late updates."""
    aggregation: Rule | Aggregation = "mean"
    """How the updates of a round are combined into one model. Give a rule, such as `median`, or a section with `rule`
    and its parameters.
    """
    stated_compression: Compression | Literal["none"] | None = msgspec.field(default=None, name="compression")
    """Compresses the updates and models that nodes exchange. If the section is left out, the coordinator turns
    compression on where a thin link would slow the job down. `none` keeps the job exact.
    """
    evaluation: Evaluation = Evaluation()
    """Where and how often the model is evaluated, and which rounds' models are kept."""
    adaptation: Adaptation | None = None
    """At the end of the job, each node fine-tunes the result on its own data and evaluates it. This needs
    `evaluation.where: federated`. If the section is left out, there is no fine-tuning.
    """
    own_models: PersonalisedModelsSection | None = None
    """What happens to the nodes' personalised models, in jobs that leave each node with its own model."""
    topology: Literal["auto"] | Topology = Topology()
    """The aggregation tree of the method `fog`. With `auto`, it is chosen from the links between the nodes, for
    `placement.objective`, and chosen again when they change. If the section is left out, the tree is derived from the
    tiers and sites of the nodes.
    """
    resources: Resources = Resources()
    """The memory and threads of each of the job's workers."""
    privacy: Privacy = Privacy()
    """What the job may reveal of the nodes' data."""
    placement: PlacementSection | None = None
    """Where tasks that hold no data run, such as the server and cluster heads, and how `method.cut: auto` chooses the
    cut. With this section, they go where a training step costs least, judged by the measured speeds of nodes and links.
    Without it, they go to the best nodes in the cloud. `fogctl plan` shows the choice.
    """
    budgets: Budgets = Budgets()
    """Limits on what the job may use. The job warns at 80 % of a limit, and at 100 % it finishes with its current
    model. A limit that is left out does not apply.
    """
    seed: Annotated[int, Meta(ge=0, lt=2**31)] = 0
    """The seed for everything random in the job, including initial weights, batches, partitions and clusters."""
    learner: LearnerSection | UnsetType = UNSET
    """Your own training code, which replaces `model`, `data`, `loss` and the built-in training loop."""
    strategy: StrategySection | UnsetType = UNSET
    """Your own rule for making the next model from a round's updates, in place of `method.server_optimizer`. If the
    section is left out, the next model is what `aggregation` gives.
    """
    checkpoint: Checkpointing | UnsetType = UNSET
    """Fewer checkpoints, to spare SD cards. If the section is left out, every round has one, but `fcddt` sends large
    replicas less often.
    """
    retrain: Retrain | UnsetType = UNSET
    """Start from an earlier version of the model, whether it is built in, a Learner's or a Flower client's. `fogctl
    loop` sets this in each cycle.
    """
    contributions: ContributionRule | Contributions | UnsetType = UNSET
    """Makes the root of `fedavg` or `fog` compute each node's share of the gain in each round, which `fogctl job
    contributions` shows. Give a rule, such as `shapley`, or a section with `by` and its parameters.
    """

    def __post_init__(self) -> None:
        if not self.method.get("sources"):  # otherwise each node chooses, by its cameras and its cores
            force_setattr(self, "resources", replace(self.resources, chosen_threads=self.resources.threads))

    def batch_share_in_round(self, node: str, round_number: int) -> float:
        """Return the node's share, or 1 in the job's last rounds, which take the noise of small batches out again."""
        # Otherwise `round_number` counts the node's own trainings.
        counts_job_rounds = self.rounds is None and self.method.get("period", 1) == 1
        is_closing = round_number > self.train.rounds - min(MAX_CLOSING_ROUNDS, self.train.rounds // 10)
        return 1.0 if counts_job_rounds and is_closing else self.train.batch_share(node)

    @property
    def specified_topology(self) -> Topology:
        """The part of the aggregation tree that the job specifies, which is nothing for `auto`."""
        return Topology() if self.topology == "auto" else self.topology

    @property
    def compression(self) -> Compression | None:
        """The section `compression`, or None if whole models are sent."""
        return None if self.stated_compression == "none" else self.stated_compression

    @property
    def valuation(self) -> Contributions | None:
        """The section `contributions`, which values each node's updates, whichever way it is written."""
        if isinstance(self.contributions, str):
            return Contributions(self.contributions)
        return self.contributions or None

    @property
    def root_aggregation(self) -> Aggregation:
        """The root's aggregation rule, which is usually `averaging`.

        Contributions need the single updates, so a rule that sums them on arrival is then replaced by "each", which
        also gives the mean, but keeps them.
        """
        if self.contributions and self.averaging.sums_updates_on_arrival:
            return replace(self.averaging, rule="each")
        return self.averaging

    @property
    def checkpoint_every_s(self) -> float:
        return self.checkpoint.every_s if self.checkpoint else 0.0

    @property
    def averaging(self) -> Aggregation:
        """The section `aggregation`, whichever way it is written. With differential privacy per node, the mean clips
        each update.
        """
        section = self.aggregation if isinstance(self.aggregation, Aggregation) else Aggregation(self.aggregation)
        if dp := self.privacy.per_node_dp:
            return replace(section, rule="clipped", clip=dp.clip)
        return section

    @property
    def held_out(self) -> int:
        """Number of slots that never train."""
        return 0 if self.adaptation is None else self.adaptation.held_out

    @property
    def stated_data_node_count(self) -> int:
        """The number of slots that the job file states, or 0 if the job takes all matching nodes."""
        return self.nodes.count or len(self.nodes.select.names)

    @property
    def training_slots(self) -> int:
        """The stated slots without those that are held out."""
        return max(0, self.stated_data_node_count - self.held_out)

    def sample_size(self, slots: int) -> int | None:
        """Return how many of `slots` are drawn for a round, or None if the job does not sample."""
        return None if self.participation is None else self.participation.sample_size(slots)

    @property
    def evaluates_privately(self) -> bool:
        """Whether the nodes evaluate on their held-out rows with differential privacy."""
        return bool(self.privacy.dp) and self.evaluation.where == "federated"

    @property
    def uses_all_local_rows(self) -> bool:
        """Whether each node reads its own files without holding out a test part, which no task would read.

        Differential privacy has its own rules for holding out rows (`fog_learning.data.private_sets`).
        """
        return self.data.local and self.evaluation.where != "central" and not self.privacy.dp

    @property
    def evaluates_on_local_test_part(self) -> bool:
        """Whether a node whose files have a test part evaluates on it, and trains on all other rows.

        The threshold for anomalies needs normal examples, and a test part usually holds anomalies too.
        """
        is_federated = self.evaluation.where == "federated"
        return self.uses_all_local_rows and is_federated and not (self.data.views or self.finds_anomalies)

    @property
    def regression(self) -> bool:
        """Whether the job predicts numbers instead of classes."""
        return self.loss == "mse"

    @property
    def finds_anomalies(self) -> bool:
        """Whether the job reads no labels, and scores examples by how far they are from normal ones."""
        return self.loss == "reconstruction"

    @property
    def finds_objects(self) -> bool:
        """Whether the labels are boxes around the objects in photos."""
        return self.loss == "boxes"

    @property
    def trains_with_numpy(self) -> bool:
        """Whether no node needs torch for the job's built-in model."""
        return is_numpy_model(self.model)

    @property
    def learns_machines(self) -> bool:
        return traits_of(self.model.get("name")).learns_machines

    @property
    def fits_from_sums(self) -> bool:
        """Whether the model is fixed by sums over the examples, so that no node takes training steps or needs torch."""
        return is_from_sums(self.model)

    @property
    def has_strategy(self) -> bool:
        """Whether a Strategy makes the next model: the user's, or that of a model from sums."""
        return self.strategy is not UNSET or self.fits_from_sums

    @property
    def states_model_shape(self) -> bool:
        """Whether the job states the shape of its model. A regression has one output unless it states more."""
        has_input_shape = "input_shape" in self.model or is_pretrained(self.model)
        return has_input_shape and (self.regression or self.finds_anomalies or "classes" in self.model)


_OMITTED_IF_UNSET: Final = ("models", "compression", "rounds", "adaptation", "own_models")
"""Stored jobs lack these sections unless they set them, and a repeated submission must equal its stored job."""


def job_spec(job: JobFile) -> dict[str, Any]:
    """Return the job as built-in types with all defaults, which the coordinator stores and `job_from` reads."""
    return {
        key: value
        for key, value in msgspec.to_builtins(job).items()
        if value is not None or key not in _OMITTED_IF_UNSET
    }
