"""The descriptor of a method, read by hosting, placement, simulator, status and metrics.

One folder per method. Nothing outside `methods/NAME/` imports `methods.NAME` or compares with its name: a question about a method is
a field of this descriptor.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Any, Final, Literal, TypeAlias

from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_common.compat.deprecation import keep_old_names
from fog_common.errors import OpError
from fog_common.runtime.machine import Machine, Peer, RoundRecord
from fog_learning.core.anomaly_scores import MEAN_SCORE, THRESHOLD
from fog_learning.core.class_counts import TRAIN_PREFIX
from fog_learning.core.costs.demands import Requirements
from fog_learning.core.costs.traffic import TrafficEstimate
from fog_learning.core.job_metrics import EVALUATION_LOSS, JobMetrics, configured_metrics
from fog_learning.core.op import Op
from fog_learning.core.op_table import GRANT_OP
from fog_learning.core.round_log import RoundLog
from fog_learning.job.ineffective_keys import IneffectiveKeys
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec, Shape, is_custom_model, needs_torch_to_export

AUTO: Final = "auto"
"""Value of a key of the `method` section that placement chooses."""

EXPORTS: Final = "exports"
"""See Method.gives_exports."""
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
"""An instance of `Method.plan`. A method's functions only ever get their own type of plan, and may say so in their signatures."""
PersonalisationKind = Literal["none", "held", "derived"]
"""Whether each slot ends with a model of its own (Machine.personalised_model). held: its task has it; derived: its task makes it of the job's result."""


class PrimaryMetric(Struct, frozen=True):
    """A number of the rounds that people follow in status, watch, top, plot, the exporter and the demo."""

    name: str
    """Key in the numbers of a RoundRecord and of the result."""
    title: str
    """Title for a person, e.g. 'accuracy on held-out data'."""
    unit: str = ""
    """Base unit (s, J, B); '' for a ratio or a plain number."""
    better: Literal["more", "less"] = "more"
    most: float | None = None
    """The largest value that is possible; None: no limit."""
    metric: str = ""
    """A gauge of `fog_common.telemetry.metrics`, by job, that has the number too; '' = `fog_job_headline` alone has it."""


ACCURACY: Final = PrimaryMetric("accuracy", "accuracy on held-out data", most=1.0, metric="fog_job_accuracy")
RMSE: Final = PrimaryMetric("rmse", "rmse (root mean squared error) on held-out data", better="less")
R2: Final = PrimaryMetric("r2", "r2 (share of the variance that is explained) on held-out data", most=1.0)
ANOMALY_SCORE: Final = PrimaryMetric(MEAN_SCORE, "mean anomaly score on held-out data", better="less")
ANOMALY_THRESHOLD: Final = PrimaryMetric(THRESHOLD, "score above which an example is an anomaly", better="less")
LOSS: Final = PrimaryMetric("loss", "training loss", better="less", metric="fog_job_loss")
EVALUATION_METRICS: Final = PrimaryMetric("rating", "metrics of the job's loss on held-out data")
"""Stands in `Method.headline` for the numbers of METRICS_BY_LOSS; see `Method.headline_of`."""
METRICS_BY_LOSS: Final[dict[str, tuple[PrimaryMetric, ...]]] = {
    "cross_entropy": (ACCURACY,),
    "mse": (RMSE, R2),
    "reconstruction": (ANOMALY_SCORE, ANOMALY_THRESHOLD),
}
"""The job's key `loss` -> the metrics that a rating gives with it, the most important first."""
HELD_OUT_LOSS: Final = PrimaryMetric(EVALUATION_LOSS, "evaluation loss", better="less")


class Role(Struct, frozen=True):
    """One part of a method."""

    name: str
    machine: type[Machine]
    bound: Literal["slot", "free", "tree"]
    """slot: one task on every roster slot's node; free: `count` tasks, each where placement puts it; tree: one task per inner node of the
    job's tree."""
    count: int | Callable[[JobFile, AnyPlan], int] = 1
    """free: number of tasks, from the job and its plan. A single task has the role's name as id, several have name-0, name-1 …"""
    talks_to: tuple[str, ...] = ()
    """Roles to which the role's tasks send; a host refuses what another role says. A task is told of these roles, and of those that send to it."""
    clustered: bool = False
    """Of the tasks of clustered roles, a task talks only to its parent, its siblings and its children, and need not be told of others."""
    casts_to: tuple[str, ...] = ()
    """Those of them that hear its casts, published once for all. A cast to any other role goes to each of its tasks alone."""
    stateful: bool = False
    """Saves of its tasks are copied to one other node, so that a task whose node is lost goes on elsewhere."""
    copies: float = 0.0
    """Values that a task holds at once, in sizes of the whole model, for a method without `demands`; 0: its memory is unknown."""
    insight: bool = False
    """free, tree: its tasks get samples, activations or labels of other nodes: only nodes with the right `see_samples` run them and keep their Saves."""
    heritable: bool = False
    """slot: a node that leaves may hand its task with its Save to a peer of its site, if the job lets samples leave their nodes.
    Without a data set, and with `stateful`, the task moves to any node that `nodes.select` admits when its own drains or is gone for long."""
    rates: bool = False
    """free: its task rates in place of the root (`evaluation.by`). It runs on a node with data, and has no state."""
    light: bool = False
    """Its tasks run only ops that need no torch, apart from the root's central evaluation."""
    trial: str = ""
    """An op without inputs that a worker with a task of this role runs before it is ready; if it fails, the node refuses the job. '': none."""
    large_copies: Callable[[JobFile, ModelSpec], float] | None = None
    """In place of `copies` for a large model (fog_learning.core.costs.large_models)."""


def evaluation_metrics_of(job: JobFile) -> tuple[PrimaryMetric, ...]:
    """Return the metrics that the job names, or else those of its loss. Of a Learner whose job names none, those that it may return."""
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
    return tuple(primary_metrics) or (
        METRICS_BY_LOSS[job.loss] if job.learner is UNSET else (replace(ACCURACY, most=None), HELD_OUT_LOSS)
    )


def round_log_of(job: JobFile) -> RoundLog:
    """The ledger of a root whose job has the sections `train` and `evaluation`."""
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
    """The model is cut into segments, each computed by the tasks of one role."""

    key: str
    """Key of the `method` section that names the cut, with dots for a key inside another; `auto`: placement chooses."""
    cut: Callable[[AnyPlan, tuple[str, ...]], tuple[int, ...]]
    """(plan, names of the model's blocks) -> the first block of each segment after the first. ConfigError for an impossible cut."""
    extra_flops: Callable[[JobFile, AnyPlan, ModelSpec, int], tuple[float, float]] = lambda job, plan, spec, slots: (
        0.0,
        0.0,
    )
    """(job, plan, model, slots) -> FLOPs of one example's forward pass beyond those of the job's model: (of a slot's blocks, in the mean of the
    slots; of the second segment, which joins their features)."""
    shapes: Callable[[JobFile, AnyPlan, ModelSpec], Mapping[str, Shape]] = lambda job, plan, spec: (
        spec.parameter_shapes()
    )
    """(job, plan, model) -> shapes of the parameters of all segments together; none if only placement or the nodes know them."""

    def is_cut_automatic(self, job: JobFile) -> bool:
        """Whether the job leaves the cut to placement."""
        value: Any = job.method
        for key in self.key.split("."):
            value = value.get(key) if isinstance(value, dict) else None
        return bool(value == AUTO)

    def flops(self, job: JobFile, plan: Struct, spec: ModelSpec, slots: int) -> tuple[float, ...]:
        """FLOPs of one example's forward pass through each segment; () for a model without a block spec."""
        if not spec.blocks:
            return ()
        bounds = (0, *self.cut(plan, spec.block_names), len(spec.blocks))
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
        """A sentence if a key of the `method` section names blocks that the model does not have."""
        unknown = sorted(set(names) - set(self.weighted_blocks))
        return (
            [f"method.{key} names {', '.join(unknown)}; model {self.name} has {', '.join(self.weighted_blocks)}"]
            if unknown
            else []
        )


def no_rounds(job: JobFile, plan: Struct) -> int:
    return 0


class Method(Struct, frozen=True):
    """A learning method: roles, messages, ops, and the answers to every question about it."""

    name: str
    title: str
    source: str
    """Paper and section."""
    plan: type[Struct]
    """Type of the job file's `method` section without `name` (frozen, forbid_unknown_fields)."""
    roles: tuple[Role, ...]
    messages: tuple[type[Struct], ...]
    """Types of all messages between its tasks (tagged structs)."""
    ops: tuple[Op, ...]
    """Rows of all ops that its machines run."""
    root: str
    """Role of the task whose Saves free the spools and whose Finish ends the job: a free role with one task, or a slot role."""
    build: Callable[[JobFile, AnyPlan, Peer], Machine]
    """(job, plan, the task) -> the machine in its initial state, before Started."""
    sections: tuple[Section, ...] = ()
    """Sections of the job file that its machines or ops read; the reader refuses the others."""
    shape: Callable[[JobFile, AnyPlan], tuple[Shape, int] | None] = lambda job, plan: None
    """Without the section `data`: (job, plan) -> (input shape, outputs) of the model, which the reader writes into `model`; None: the job says them."""
    slots: Callable[[JobFile, AnyPlan], int | None] = lambda job, plan: None
    """(job, plan) -> the exact number of slots, which the reader writes into `nodes.count`; None: as the section `nodes` says."""
    rows: tuple[Literal["arrive", "shared", "public"], ...] = ()
    """Keys of the section `data` by which rows move or are public, as far as it heeds them; the reader refuses the others."""
    headline: tuple[PrimaryMetric, ...] = ()
    """Numbers by which its rounds are judged, the most important first; RATING for the metrics of the job's loss."""
    pairs: str = ""
    """Title of the heat map of `RoundRecord.pairs`, e.g. 'nodes that are alike'; '': its rounds tell none."""
    check: Callable[[JobFile, AnyPlan], None] = lambda job, plan: None
    """Raises ConfigError for a job that this method cannot run. Pure, torch-free."""
    preflight: Callable[[ModelFacts, AnyPlan], list[str]] = lambda model, plan: []
    """(model, plan) -> sentences for a person about a model that this method cannot train. ConfigError counts as one. Pure."""
    shared: Callable[[AnyPlan], Sequence[str]] = lambda plan: ()
    """plan -> the model's blocks that the job's result has, as `shared_blocks` reads them; () = all."""
    demands: Callable[[JobFile, AnyPlan, ModelSpec, int, int], tuple[Requirements, ...]] | None = None
    """(job, plan, model, data tasks, test examples) -> ways to run the job, of which placement chooses. None: tasks are placed by tier and memory."""
    traffic: (
        Callable[[JobFile, AnyPlan, ModelSpec, Sequence[RoundRecord], int | None], TrafficEstimate | None] | None
    ) = None
    """(job, plan, model, closed rounds, bytes of a stored value or None) -> bytes of these rounds by formula; None if a fact is missing."""
    segments: Segments | None = None
    """None: every task computes the whole model."""
    rounds: Callable[[JobFile, AnyPlan], int] = lambda job, plan: job.train.rounds
    """(job, plan) -> number of rounds of the job."""
    gives_model: bool = True
    """The job's result is a model whose tensors the workers know: one with others is refused. False: it is what the method says."""
    own: Callable[[AnyPlan], PersonalisationKind] = lambda plan: "none"
    """plan -> whether the nodes' own models go with the result. The root must be a free role that talks to the one slot role. That role
    should not be `stateful`, or the copies of its Saves take models to other nodes that are to stay."""
    own_to: Literal["result", "nodes"] = "result"
    """Default of the job's `own_models.to`."""
    gives_exports: bool = False
    """The result's ref EXPORTS is a JSON list of exports of the job's model, and the other refs are their files. The registry checks and takes them."""
    branches: bool = False
    """Each slot has blocks of its own: nodes may see examples of different shapes (`data.views`), no node joins with a further slot, and the
    result takes rows of each source."""
    models_differ: bool = False
    """No weights travel between its slots, so that these may have different models (the section `models`)."""
    rates_at_slots: bool = False
    """There is no common model: with `evaluation.where: central` each task with data rates its own on the test part, and the root needs no rows."""
    side_heads: bool = False
    """Its ops train the whole model on one node by `Loss.batch_loss`, so that side heads (`model.exits`) learn with it."""
    summed: str = ""
    """The op whose output `weights`, made from its input `weights`, is an update of which only the root needs the weighted mean; '': there is none.
    A simulated cell can add such updates over the air."""
    lockstep: bool = False
    """All tasks advance together: if one has lost steps, the root tells all to go back to a label that all have (the command Rewind). They keep
    their Saves since the one at which the root would begin again."""
    serves: bool = False
    """Its jobs answer requests with a model of the registry until they are stopped: no rounds, no result, and no task that the others need."""
    registered: bool = False
    """Its jobs work on a model of the registry, whose file their nodes are given. A method that serves need not say so."""
    variant: Callable[[JobFile], Method | None] = lambda job: None
    """job -> the descriptor that holds in place of this one, with other roles, messages or ops, and the same name and plan; None: this one."""
    learners: bool = False
    """It reaches model and rows only through the ops `init`, `train`, `evaluate` and `evaluate_local`, so a job may bring a `learner`."""
    idle: Callable[[JobFile, AnyPlan], Iterable[IneffectiveKeys]] = lambda job, plan: ()
    """(job, plan) -> keys that have no effect in this job, which `check` has passed. A file that has one runs with a warning. Pure."""
    autoencoders: bool = False
    """It trains with `loss: reconstruction`: by the ops for whole models, to one model, whose evaluations pass its Ledger."""
    strategies: bool = False
    """Its root makes each model by ops with `Op.strategy`, so a job may bring a `strategy`."""
    refuses: Mapping[str, str] = {}
    """Name of a feature in `fog_learning.features.table` -> why the method cannot have it, as the rest of a sentence after "method NAME"."""
    secure: bool = False
    """Its trainers mask their updates. A method that supports `privacy.secure_aggregation` has such a variant, as `secure_variant` makes it."""
    contacts: bool = False
    """On nodes that move, its machines get the event Nearby."""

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
        """Whether its root heeds `participation.grants`."""
        return "participation" in self.sections and any(op.name == GRANT_OP for op in self.ops)

    def judged_by(self, *losses: str) -> tuple[PrimaryMetric, ...]:
        """The headline of jobs with one of these losses; without any: of all jobs."""
        loss_metrics = [
            metric
            for loss in losses or METRICS_BY_LOSS
            if self.autoencoders or loss != "reconstruction"
            for metric in METRICS_BY_LOSS[loss]
        ]
        return tuple(
            dict.fromkeys(
                primary_metric
                for declared_metric in self.headline
                for primary_metric in (loss_metrics if declared_metric == EVALUATION_METRICS else [declared_metric])
            )
        )

    def headline_of(self, job: JobFile) -> tuple[PrimaryMetric, ...]:
        """Return the headline of one job, with the metrics that it names."""
        primary_metrics: dict[str, PrimaryMetric] = {}
        for declared_metric in self.headline:
            for primary_metric in (
                evaluation_metrics_of(job) if declared_metric == EVALUATION_METRICS else [declared_metric]
            ):
                primary_metrics.setdefault(primary_metric.name, primary_metric)
        return tuple(
            primary_metric
            for primary_metric in primary_metrics.values()
            if not (
                job.privacy.dp and (primary_metric.name == LOSS.name or primary_metric.name.startswith(TRAIN_PREFIX))
            )
        )

    def light_roles(self, job: JobFile) -> list[str]:
        """Roles whose tasks need no torch in this job. Of a user's own module they know only what the file of `model.weights` says."""
        if job.learner is not UNSET:  # a Learner runs in a process of its own, whose preflight names what it lacks
            return [role.name for role in self.roles]
        if (is_custom_model(job.model) and not job.model.get("weights")) or needs_torch_to_export(
            (job.model.get("card") or {}).get("model", {})
        ):
            return []
        root_evaluates = "evaluation" in self.sections and job.evaluation.at_root and not self.rates_at_slots
        return [role.name for role in self.roles if role.light and not (root_evaluates and role.name == self.root)]

    def learner_roles(self, job: JobFile) -> list[str]:
        """Roles whose tasks run the job's Learner, so that their nodes need its code, packages and data."""
        if job.learner is UNSET:
            return []
        return [
            role.name
            for role in self.roles
            if role.bound == "slot" or role.rates or (role.name == self.root and job.evaluation.at_root)
        ]

    def role(self, name: str) -> Role:
        return next(role for role in self.roles if role.name == name)

    def with_inferred_support(self) -> Method:
        """Return the descriptor whose `learners`, `strategies`, `side_heads`, `autoencoders` and `contacts` follow from its other fields.

        A built-in method calls this in place of setting them, and names in `refuses` what it cannot have although its ops would allow it.
        """
        ops = {op.name for op in self.ops}
        trains_whole_model = self.rates_model and self.gives_model and self.segments is None
        has_one_model = trains_whole_model and self.own(self.plan()) == "none"
        return replace(
            self,
            learners="train" in ops and "learner" not in self.refuses,
            strategies="aggregate" in ops and "strategy" not in self.refuses,
            side_heads=has_one_model,
            autoencoders=has_one_model and "anomalies" not in self.refuses,
            contacts=any(role.bound == "slot" and role.name in role.talks_to for role in self.roles),
        )

    def holding(self, copies: float, *roles: str) -> Method:
        """The descriptor in which the tasks of these roles hold so many more models."""
        return replace(
            self,
            roles=tuple(
                replace(role, copies=role.copies + copies) if role.name in roles else role for role in self.roles
            ),
        )

    def op(self, name: str) -> Op:
        """OpError for an op that the method does not name."""
        for op in self.ops:
            if op.name == name:
                return op
        raise OpError(f"method {self.name} names no op {name!r}, only {', '.join(op.name for op in self.ops)}")


keep_old_names(__name__)
