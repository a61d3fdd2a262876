"""`Method`, the descriptor that tells the rest of the system all that it needs to know about a learning method.

Workers, placement (the coordinator's choice of nodes), the simulator, status and metrics read it. Each method has one
folder, and nothing outside that folder imports it or compares with its name: any question about a method is answered by
a field of the descriptor.

The plan is the job's parsed `method` section, and a block is a top-level layer of a model.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Any, Final, Literal, TypeAlias

from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_common.errors import OpError
from fog_common.runtime.machine import Machine, Peer, RoundRecord
from fog_learning.core.costs.demands import ChainCosts, Requirements
from fog_learning.core.costs.traffic import TrafficEstimate
from fog_learning.core.evaluation.anomaly_scores import MEAN_SCORE, THRESHOLD
from fog_learning.core.evaluation.average_precision import MAP50, MAP50_95
from fog_learning.core.evaluation.class_counts import TRAIN_PREFIX
from fog_learning.core.evaluation.job_metrics import EVALUATION_LOSS, JobMetrics, configured_metrics
from fog_learning.core.op import Op, no_step
from fog_learning.core.op_table import GRANT_OP
from fog_learning.core.round_log import RoundLog
from fog_learning.job.ineffective_keys import IneffectiveKeys
from fog_learning.job.pretrained import front_of
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec, Shape, is_custom_model, needs_torch_to_export

AUTO: Final = "auto"
"""Value of a key of the `method` section that placement chooses."""

EXPORTS: Final = "exports"
"""The name of the result's entry that lists the exports (ONNX versions of a model); see `Method.gives_exports`."""
Section = Literal[
    "data",
    "train",
    "participation",
    "rounds",
    "stragglers",
    "aggregation",
    "compression",
    "evaluation",
    "adaptation",
    "topology",
]
"""A section of the job file that only some methods read."""
AnyPlan: TypeAlias = Any
"""An instance of `Method.plan`. A method's functions only ever get their own type of plan, and may say so in their
signatures.
"""
PersonalisationKind = Literal["none", "held", "derived"]
"""Whether each slot ends with a personalised model (`Machine.personalised_model`).

With `held`, its task already has the model. With `derived`, its task computes it from the job's result.
"""


class PrimaryMetric(Struct, frozen=True):
    """A metric of each round that users follow in a job's status, in plots and in the exported telemetry."""

    name: str
    """Its key in the metrics of a RoundRecord and of the result."""
    title: str
    """Title for a person, e.g. 'accuracy on held-out data'."""
    unit: str = ""
    """The base unit (s, J or B). It is empty for a ratio or a plain number."""
    better: Literal["more", "less"] = "more"
    """Whether a larger or a smaller value is better."""
    most: float | None = None
    """The largest possible value, or None if there is no limit."""
    metric: str = ""
    """A per-job gauge of `fog_common.telemetry.metrics` that exports the value besides `fog_job_headline`, if any."""


ACCURACY: Final = PrimaryMetric("accuracy", "accuracy on held-out data", most=1.0, metric="fog_job_accuracy")
RMSE: Final = PrimaryMetric("rmse", "rmse (root mean squared error) on held-out data", better="less")
R2: Final = PrimaryMetric("r2", "r2 (share of the variance that is explained) on held-out data", most=1.0)
ANOMALY_SCORE: Final = PrimaryMetric(MEAN_SCORE, "mean anomaly score on held-out data", better="less")
ANOMALY_THRESHOLD: Final = PrimaryMetric(THRESHOLD, "score above which an example is an anomaly", better="less")
MEAN_PRECISION: Final = PrimaryMetric(MAP50, "map50 (finding objects) on held-out data", most=1.0)
STRICT_MEAN_PRECISION: Final = PrimaryMetric(MAP50_95, "map50_95 (with tight boxes) on held-out data", most=1.0)
LOSS: Final = PrimaryMetric("loss", "training loss", better="less", metric="fog_job_loss")
EVALUATION_METRICS: Final = PrimaryMetric("rating", "metrics of the job's loss on held-out data")
"""A placeholder in `Method.headline`, which `Method.headline_of` replaces with the job's evaluation metrics."""
METRICS_BY_LOSS: Final[dict[str, tuple[PrimaryMetric, ...]]] = {
    "cross_entropy": (ACCURACY,),
    "mse": (RMSE, R2),
    "reconstruction": (ANOMALY_SCORE, ANOMALY_THRESHOLD),
    "boxes": (MEAN_PRECISION, STRICT_MEAN_PRECISION),
}
"""The metrics that an evaluation gives for each value of the job's key `loss`, the most important first."""
DETECTOR_METHODS: Final = ("fedavg", "fog")
"""The methods that train the model `detector`, and so support `loss: boxes`."""
HELD_OUT_LOSS: Final = PrimaryMetric(EVALUATION_LOSS, "evaluation loss", better="less")


class Role(Struct, frozen=True):
    """One part of a method, such as `server` or `trainer`: its state machine, and where and how its tasks run."""

    name: str
    machine: type[Machine]
    bound: Literal["slot", "free", "tree"]
    """How its tasks are placed. `slot` has one task on the node of each slot, `free` has `count` tasks wherever
    placement puts them, and `tree` has one task on each inner node of the job's aggregation tree.
    """
    count: int | Callable[[JobFile, AnyPlan], int] = 1
    """The number of tasks of a free role, or a function of the job and plan that gives it. A single task has the role's
    name as its id, and several have name-0, name-1 and so on.
    """
    talks_to: tuple[str, ...] = ()
    """The roles to which its tasks may send; a worker refuses messages from any other role. A task is told about the
    tasks of these roles, and of the roles that send to it.
    """
    clustered: bool = False
    """Whether, among the tasks of clustered roles, a task needs to know only its parent, siblings and children."""
    casts_to: tuple[str, ...] = ()
    """The roles of `talks_to` that receive its broadcasts as one publication. A broadcast to any other role is sent to
    each task separately.
    """
    stateful: bool = False
    """Whether its checkpoints are replicated to one other node, so that a task can resume if its node is lost."""
    copies: float = 0.0
    """The memory of a task in copies of the full model, for a method without `demands`. 0 means unknown."""
    insight: bool = False
    """Whether the tasks of a free or tree role receive samples, activations or labels of other nodes. If so, only nodes
    that have the permission `see_samples` may run them or hold their checkpoints.
    """
    heritable: bool = False
    """Whether a node that leaves may hand its slot's task and checkpoint to a peer in its local network, if the job
    lets samples leave their nodes. In a job without a data set, a `stateful` task moves to any node that `nodes.select`
    admits when an operator takes its own node out of service (drains it), or that node is gone for long.
    """
    rates: bool = False
    """Whether this free role evaluates in place of the root (`evaluation.by`). Its task runs on a node with data, and
    has no state.
    """
    light: bool = False
    """Whether its tasks run only ops that need no torch, apart from the root's central evaluation."""
    trial: str = ""
    """The name of an op without inputs that a worker runs as a dry run before it is ready, if any. If the op fails, the
    node refuses the job.
    """
    large_copies: Callable[[JobFile, ModelSpec], float] | None = None
    """Replaces `copies` for a large model (`fog_learning.core.costs.large_models`)."""


def evaluation_metrics_of(job: JobFile) -> tuple[PrimaryMetric, ...]:
    """Return the metrics that the job names, or else the default ones of its loss.

    For a Learner whose job names none, these are the accuracy and the loss, which it may or may not return.
    """
    primary_metrics = []
    for name, metric in configured_metrics(job).items():
        if name == "loss":
            primary_metric = HELD_OUT_LOSS
        elif name == f"{TRAIN_PREFIX}loss":
            primary_metric = LOSS
        elif name.startswith(TRAIN_PREFIX):
            primary_metric = PrimaryMetric(name, f"{name} on training data")
        else:
            gauge = ACCURACY.metric if name == ACCURACY.name else ""
            primary_metric = PrimaryMetric(
                name, f"{name} on held-out data", most=1.0 if job.learner is UNSET else None, metric=gauge
            )
        primary_metrics.append(replace(primary_metric, better="more" if metric.goal == "max" else "less"))
    if primary_metrics:
        return tuple(primary_metrics)
    if job.finds_objects and job.privacy.secure and job.evaluation.where == "federated":
        return (MEAN_PRECISION,)  # the masked table has only one level of overlap
    if job.learner is UNSET:
        return METRICS_BY_LOSS[job.loss]
    return replace(ACCURACY, most=None), HELD_OUT_LOSS


def round_log_of(job: JobFile) -> RoundLog:
    """Return a new log of open and closed rounds for the root. The job must have `train` and `evaluation` sections."""
    primary_metric = evaluation_metrics_of(job)[0]
    best_metric_name = primary_metric.name if job.evaluation.keep_best else ""
    return RoundLog(
        job.train.rounds,
        job.evaluation,
        judge=best_metric_name,
        more=primary_metric.better == "more",
        metrics=JobMetrics.from_job(job),
    )


class Segments(Struct, frozen=True):
    """How a split-learning method cuts the model into segments, each of which the tasks of one role compute."""

    key: str
    """The dotted key in the `method` section that names the cut. If its value is `auto`, placement chooses."""
    cut: Callable[[AnyPlan, tuple[str, ...]], tuple[int, ...]]
    """Given the plan and the names of the model's blocks, returns the first block of each segment after the first. It
    raises ConfigError for an impossible cut.
    """
    extra_flops: Callable[[JobFile, AnyPlan, ModelSpec, int], tuple[float, float]] = lambda job, plan, spec, slots: (
        0.0,
        0.0,
    )
    """Given the job, plan, model and number of slots, returns the FLOPs that the method adds to one example's forward
    pass: first in a slot's blocks, averaged over the slots, then in the second segment, which joins their features.
    """
    shapes: Callable[[JobFile, AnyPlan, ModelSpec], Mapping[str, Shape]] = lambda job, plan, spec: (
        spec.parameter_shapes()
    )
    """Returns the parameter shapes of all segments together, or none if only placement or the nodes know them."""
    costs: Callable[[JobFile, AnyPlan, ModelSpec, int, int], ChainCosts] | None = None
    """Given the arguments of `Method.demands`, returns the costs from which `auto` chooses a list of cuts."""

    def is_cut_automatic(self, job: JobFile) -> bool:
        """Whether the job leaves the cut to placement."""
        value: Any = job.method
        for key in self.key.split("."):
            value = value.get(key) if isinstance(value, dict) else None
        return bool(value == AUTO)

    def flops(self, job: JobFile, plan: Struct, spec: ModelSpec, slots: int) -> tuple[float, ...]:
        """Return the FLOPs of one example's forward pass through each segment, or () if the blocks are unknown."""
        if not spec.block_names:
            return ()
        bounds = (0, *self.cut(plan, spec.block_names), len(spec.block_names))
        block_flops = [block.flops for block in spec.facts()]
        front, second, *later_segments = (float(sum(block_flops[first:end])) for first, end in pairwise(bounds))
        branch_flops, junction_flops = self.extra_flops(job, plan, spec, slots)
        return (front + branch_flops, second + junction_flops, *later_segments)


class ModelFacts(Struct, frozen=True):
    """Facts of a job's model that a node learns by building it."""

    name: str
    weighted_blocks: tuple[str, ...]
    """Blocks that have weights, in the model's order."""
    blocks: tuple[str, ...] = ()
    """All blocks in the order of the forward pass; () unless the method cuts the model."""

    def unknown_block_errors(self, key: str, names: Sequence[str]) -> list[str]:
        """Return an error message if `names`, the value of `method.KEY`, has blocks that the model lacks."""
        unknown = sorted(set(names) - set(self.weighted_blocks))
        if not unknown:
            return []
        return [f"method.{key} names {', '.join(unknown)}; model {self.name} has {', '.join(self.weighted_blocks)}"]


def no_rounds(job: JobFile, plan: Struct) -> int:
    return 0


class Method(Struct, frozen=True):
    """The descriptor of a learning method: its roles, messages and ops, and what it supports."""

    name: str
    title: str
    source: str
    """The paper, and the section of it, that the method implements."""
    plan: type[Struct]
    """Type of the job file's `method` section without `name` (frozen, forbid_unknown_fields)."""
    roles: tuple[Role, ...]
    messages: tuple[type[Struct], ...]
    """Types of all messages between its tasks (tagged structs)."""
    ops: tuple[Op, ...]
    """All ops that its state machines run."""
    root: str
    """The role of the root task, whose Finish ends the job and whose checkpoints let senders delete the messages that
    they keep on disk. It is a free role with one task, or a slot role.
    """
    build: Callable[[JobFile, AnyPlan, Peer], Machine]
    """Returns the state machine of a task in its initial state, before the event Started."""
    sections: tuple[Section, ...] = ()
    """Sections of the job file that its state machines or ops read. A job with any other is refused."""
    shape: Callable[[JobFile, AnyPlan], tuple[Shape, int] | None] = lambda job, plan: None
    """For a method without the section `data`, returns the model's input shape and number of outputs, which validation
    writes into `model`. If it returns None, the job must state them.
    """
    slots: Callable[[JobFile, AnyPlan], int | None] = lambda job, plan: None
    """Returns the exact number of slots, which validation writes into `nodes.count`, or None to leave it to the job."""
    rows: tuple[Literal["arrive", "shared", "public"], ...] = ()
    """The keys of `data` that it supports, among those that move examples or make them public. Others are refused."""
    headline: tuple[PrimaryMetric, ...] = ()
    """The primary metrics of its rounds, the most important first. EVALUATION_METRICS stands for those of the job."""
    pairs: str = ""
    """If its rounds report a value for each pair of nodes, the title of that heat map, e.g. 'nodes that are alike'."""
    check: Callable[[JobFile, AnyPlan], None] = lambda job, plan: None
    """Raises ConfigError for a job that this method cannot run. It has no side effects, and does not import torch."""
    preflight: Callable[[ModelFacts, AnyPlan], list[str]] = lambda model, plan: []
    """The check that a node makes before the job starts. It returns a sentence for each reason why the method cannot
    train this model, and a ConfigError that it raises counts as one. It has no side effects.
    """
    shared: Callable[[AnyPlan], Sequence[str]] = lambda plan: ()
    """Returns the blocks that the job's result has, in the form that `shared_blocks` reads. Empty means all."""
    demands: Callable[[JobFile, AnyPlan, ModelSpec, int, int], tuple[Requirements, ...]] | None = None
    """Given the job, plan, model, number of tasks with data and number of test examples, returns the resource
    requirements of each option among which placement chooses. Without it, tasks are placed by memory and by the kind of
    node (thing, edge, fog or cloud).
    """
    traffic: (
        Callable[[JobFile, AnyPlan, ModelSpec, Sequence[RoundRecord], int | None], TrafficEstimate | None] | None
    ) = None
    """Given the job, plan, model, closed rounds and the size of a stored value (or None), estimates the bytes that
    these rounds sent. It returns None if a fact is missing.
    """
    segments: Segments | None = None
    """How the model is cut, or None if every task computes the full model."""
    rounds: Callable[[JobFile, AnyPlan], int] = lambda job, plan: job.train.rounds
    """Returns the job's number of rounds."""
    gives_model: bool = True
    """Whether the result is a model whose tensors the workers know, so that one with other tensors is refused.
    Otherwise the method defines what the result is.
    """
    own: Callable[[AnyPlan], PersonalisationKind] = lambda plan: "none"
    """Returns whether the nodes have personalised models that go with the result. The root must then be a free role
    that talks to the only slot role. The slot role should not be `stateful`, because the replicas of its checkpoints
    would copy personalised models to other nodes.
    """
    own_to: Literal["result", "nodes"] = "result"
    """Where personalised models go unless the job sets `own_models.to`: into the result, or they stay on the nodes."""
    gives_exports: bool = False
    """Whether the result's entry EXPORTS is a JSON list of exports of the model, and its other entries are their files.
    The model registry checks and stores them.
    """
    branches: bool = False
    """Whether each slot has its own first layers of the model, as in vertical federated learning. Nodes may then see
    examples of different shapes (`data.views`), no node can join with a new slot, and the resulting model takes inputs
    from every slot.
    """
    models_differ: bool = False
    """Whether no weights travel between its slots, so that these may have different models (the section `models`)."""
    rates_at_slots: bool = False
    """Whether each slot evaluates its own model because there is no common one. With `evaluation.where: central` it
    does so on the test set, and the root needs no data.
    """
    side_heads: bool = False
    """Whether its ops train the whole model on one node, so that early exits (`model.exits`) learn with it."""
    summed: str = ""
    """The op, if any, that turns its input `weights` into an update `weights` of which the root needs only the weighted
    mean. A simulated radio cell can add such updates over the air.
    """
    lockstep: bool = False
    """Whether all tasks advance together. If one has lost steps, the root rolls all of them back to a checkpoint that
    they all have (the command RollBack). They keep every checkpoint since the one from which the root would restart.
    """
    serves: bool = False
    """Whether its jobs answer requests with a model of the registry until they are stopped. Such a job has no rounds,
    no result, and no task that the others need.
    """
    registered: bool = False
    """Whether its jobs work on a model of the registry, whose file their nodes are given. `serves` implies this."""
    variant: Callable[[JobFile], Method | None] = lambda job: None
    """Returns the descriptor that replaces this one for a job, or None to keep this one. A variant has the same name
    and plan, but other roles, messages or ops.
    """
    learners: bool = False
    """Whether a job may bring a Learner. For that, the method must reach model and data only through the ops `init`,
    `train`, `evaluate` and `evaluate_local`.
    """
    idle: Callable[[JobFile, AnyPlan], Iterable[IneffectiveKeys]] = lambda job, plan: ()
    """Returns the keys that have no effect in a job that has passed `check`. A file that sets one runs with a warning.
    It has no side effects.
    """
    autoencoders: bool = False
    """Whether it supports `loss: reconstruction`. For that it must train one common model with the ops for full models,
    and pass the evaluations through its RoundLog.
    """
    strategies: bool = False
    """Whether a job may bring a `strategy`, a user's own aggregation code. For that, the root must make each model by
    ops that are given this code (`Op.strategy`).
    """
    refuses: Mapping[str, str] = {}
    """The features that the method refuses, by their names in `fog_learning.features.table`. Each reason is the rest of
    a sentence that begins with "method NAME".
    """
    secure: bool = False
    """Whether its trainers mask their updates, as in the variant of a method for `privacy.secure_aggregation`."""
    contacts: bool = False
    """Whether its state machines are told which tasks are in direct reach (the event Nearby) when their nodes move."""

    @property
    def reads_data(self) -> bool:
        """Whether its jobs have a data set."""
        return "data" in self.sections

    @property
    def rates_model(self) -> bool:
        """Whether its rounds are judged by the evaluation of a model."""
        return EVALUATION_METRICS in self.headline

    @property
    def asks_link(self) -> bool:
        """Whether its root asks the radio link which nodes may send (`participation.grants`)."""
        return "participation" in self.sections and any(op.name == GRANT_OP for op in self.ops)

    def judged_by(self, *losses: str) -> tuple[PrimaryMetric, ...]:
        """Return the primary metrics of jobs with one of these losses, or of all jobs if no loss is given."""
        loss_metrics = [
            metric
            for loss in losses or METRICS_BY_LOSS
            if self.autoencoders or loss != "reconstruction"
            if self.name in DETECTOR_METHODS or loss != "boxes"
            for metric in METRICS_BY_LOSS[loss]
        ]
        primary_metrics: list[PrimaryMetric] = []
        for declared_metric in self.headline:
            primary_metrics += loss_metrics if declared_metric == EVALUATION_METRICS else [declared_metric]
        return tuple(dict.fromkeys(primary_metrics))

    def headline_of(self, job: JobFile) -> tuple[PrimaryMetric, ...]:
        """Return the primary metrics of one job. Differential privacy and models from sums have no training loss."""
        primary_metrics: dict[str, PrimaryMetric] = {}
        for declared_metric in self.headline:
            metrics = evaluation_metrics_of(job) if declared_metric == EVALUATION_METRICS else (declared_metric,)
            for primary_metric in metrics:
                primary_metrics.setdefault(primary_metric.name, primary_metric)
        if not (job.privacy.dp or job.fits_from_sums):
            return tuple(primary_metrics.values())
        return tuple(
            metric
            for name, metric in primary_metrics.items()
            if name != LOSS.name and not name.startswith(TRAIN_PREFIX)
        )

    def light_roles(self, job: JobFile) -> list[str]:
        """Return the roles whose tasks need no torch in this job.

        Such a task knows a user's own torch model only from the tensors in the file `model.weights`.
        """
        # A Learner runs in a process of its own, whose preflight names what it lacks.
        if job.learner is not UNSET or job.trains_with_numpy:
            return [role.name for role in self.roles]
        if front_of(job.model) is not None:
            return self.role_names("slot")
        if is_custom_model(job.model) and not job.model.get("weights"):
            return []
        model_card = job.model.get("card") or {}
        if needs_torch_to_export(model_card.get("model", {})):
            return []
        root_evaluates = "evaluation" in self.sections and job.evaluation.at_root and not self.rates_at_slots
        return [role.name for role in self.roles if role.light and not (root_evaluates and role.name == self.root)]

    def learner_roles(self, job: JobFile) -> list[str]:
        """Return the roles whose tasks run the job's Learner, so that their nodes need its code, packages and data."""
        if job.learner is UNSET:
            return []
        return [
            role.name
            for role in self.roles
            if role.bound == "slot" or role.rates or (role.name == self.root and job.evaluation.at_root)
        ]

    @property
    def is_chain(self) -> bool:
        """Whether the method cuts a model that no node ever holds whole."""
        return self.segments is not None and self.rates_at_slots

    @property
    def root_holds_all_state(self) -> bool:
        """Whether the method cuts a model whose root keeps all weights, so that the other tasks have nothing to lose."""
        others_have_state = self.lockstep or any(role.stateful for role in self.roles if role.name != self.root)
        return self.segments is not None and not others_have_state

    def paces_replicas(self, job: JobFile) -> bool:
        """Whether the root's replicas may be rarer than its checkpoints. A `checkpoint` section sets the pace of both."""
        return self.root_holds_all_state and job.checkpoint is UNSET and not job.privacy.forbids_repeated_rounds

    def role(self, name: str) -> Role:
        return next(role for role in self.roles if role.name == name)

    def role_names(self, bound: Literal["slot", "free", "tree"]) -> list[str]:
        return [role.name for role in self.roles if role.bound == bound]

    def with_inferred_support(self) -> Method:
        """Return the descriptor whose `learners`, `strategies`, `side_heads`, `autoencoders` and `contacts` follow from
        its other fields.

        A built-in method calls this instead of setting them. If its ops suggest a feature that it does not support, it
        lists that feature in `refuses`.
        """
        ops = {op.name for op in self.ops}
        # A plug-in's training op would run no Learner, and add no noise for differential privacy.
        has_own_loop = any(op.steps is not no_step and not op.function.startswith("fog_learning.") for op in self.ops)
        trains_whole_model = self.rates_model and self.gives_model and self.segments is None
        has_one_model = trains_whole_model and self.own(self.plan()) == "none"
        return replace(
            self,
            learners="train" in ops and not has_own_loop and "learner" not in self.refuses,
            strategies="aggregate" in ops and "strategy" not in self.refuses,
            side_heads=has_one_model,
            autoencoders=has_one_model and "anomalies" not in self.refuses,
            contacts=any(role.bound == "slot" and role.name in role.talks_to for role in self.roles),
        )

    def holding(self, copies: float, *roles: str) -> Method:
        """Return a descriptor in which the tasks of these roles hold `copies` more copies of the model."""
        return replace(
            self,
            roles=tuple(
                replace(role, copies=role.copies + copies) if role.name in roles else role for role in self.roles
            ),
        )

    def op(self, name: str) -> Op:
        """Return the op with this name. Raise OpError if the method does not list it."""
        for op in self.ops:
            if op.name == name:
                return op
        raise OpError(f"method {self.name} names no op {name!r}, only {', '.join(op.name for op in self.ops)}")
