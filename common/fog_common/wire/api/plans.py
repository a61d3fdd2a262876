"""The coordinator's replies about a job's plan: where its tasks go, and what a step is predicted and measured to cost."""

from __future__ import annotations

from typing import Any, Final, Literal

from msgspec import Struct

from fog_common.wire.api.row_movement import RowNodeProfile

PROPOSED_CUT: Final = "cut it with `method: {name: fcddt, cut: auto}`"
"""The advice in the refusal of a model that fits no node."""
PROPOSED_CHAIN: Final = (
    "`fogctl serve` does that with `--node {nodes} --cut {cut}`, "
    "and a job with `nodes.select.names: [{nodes}]` and `method.cut: {cut}`"
)
"""The same for a served model."""


class StepTimePart(Struct, frozen=True, kw_only=True):
    """One named component of a step's predicted duration."""

    what: str
    seconds: float


class PlanInfo(Struct, frozen=True, kw_only=True):
    """A plan and the predicted costs of one training step, which include the step's share of a round's overhead.

    All values come from a cost model, not from a run of the job.
    """

    title: str
    settings: dict[str, Any]
    """The keys of the job file's `method` section that the planner has chosen."""
    places: dict[str, str]
    """The node of each task that the planner was free to place, by task id."""
    step_s: float
    step_bytes: float
    step_joules: float
    round_steps: float
    """The number of steps in a round."""
    total_s: float
    """The duration of all rounds."""
    value: float
    """The value of the objective that the planner minimises, in its own unit."""
    parts: tuple[StepTimePart, ...]
    guessed: tuple[str, ...]
    """The properties of nodes that were guessed, because they have not been measured yet."""
    assumed: tuple[str, ...]
    """The watts and joules per byte that were assumed, because they are not configured."""
    source: str = "modelled"
    messaging_s: float = 0.0
    """The part of `step_s` that is the fixed cost of messages. A step would take this long even if its messages were
    empty and it computed nothing.
    """

    @property
    def dominated_by_messaging(self) -> bool:
        """Whether the fixed costs of messages are most of the predicted step time."""
        return self.messaging_s > self.step_s / 2


class MeasuredStepCosts(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The measured costs of one training step, over all finished rounds except the first one or two."""

    step_s: float
    steps: float
    step_bytes: float | None = None
    step_joules: float | None = None


class PlanReport(Struct, frozen=True, kw_only=True):
    predicted: PlanInfo
    runner_up: PlanInfo | None
    measured: MeasuredStepCosts | None
    """Null before two rounds have finished."""
    error: float | None
    """(predicted - measured step_s) / measured."""


class RoundLimit(Struct, frozen=True, kw_only=True):
    """The node that a job's rounds wait for. It computes, or sends and receives, for `seconds` of `round_s`."""

    node: str
    activity: Literal["computes", "sends"]
    seconds: float
    round_s: float
    source: Literal["measured", "modelled"]
    codec: str
    """The codec of the node's updates, or `none`."""
    batch_share: float
    """The size of its batches, as a fraction of `train.batch_size`."""
    text: str
    """All this in sentences, with what else would help."""


class StepBytes(Struct, frozen=True, kw_only=True):
    """The bytes of a training step. `measured`, `tensors` and `error` are null until the job has finished."""

    steps: float
    formula: float
    """The calculated bytes of the tensors alone, for the method as it is implemented."""
    paper: float | None
    """The bytes as the paper that introduced the training method counts them, or null if it does not."""
    measured: float | None = None
    """The measured bytes, including headers, acknowledgements and replicas of checkpoints."""
    tensors: float | None = None
    """The part of `measured` that is tensors."""
    error: float | None = None
    """(measured - formula) / formula."""
    step: str = "step"
    """The method's word for a step."""
    compared: dict[str, float] = {}
    """Calculated bytes for comparison, by title. Each is a part of `formula`, or the cost of another way to train."""


class PlannedTask(Struct, frozen=True, kw_only=True):
    task: str
    role: str
    node: str
    tier: str
    site: str


class RowMoveRefusal(Struct, frozen=True, kw_only=True):
    """The nodes to which one node's training examples may not move, in a job that moves them, and why."""

    sender: str
    receivers: tuple[str, ...]
    """The first few of these nodes."""
    count: int
    """The total number of these nodes."""
    why: str


class PlannedReplicas(Struct, frozen=True, kw_only=True):
    """Where the checkpoints of a cut model's trunk would be copied to, and how often.

    For a custom module, whose size only a worker can tell, all fields but `task` and `node` are null.
    """

    task: str
    node: str
    """The node that runs the task."""
    holder: str | None = None
    """The node that would hold the replicas, or '' if there would be none."""
    replica_bytes: int | None = None
    rounds_apart: int | None = None
    """The rounds between two replicas. Above 1, a lost disk on `node` costs up to this many reported rounds."""
    traffic_share: float | None = None
    """The share of replicas in the traffic of a holder with data, in a long job. It is null for any other holder."""
    chain_holders: dict[str, str] = {}
    """If several tasks hold parts of the model, the holder of each. The figures then cover the whole job."""


class ChainNode(Struct, frozen=True, omit_defaults=True):
    """A node of a chain. Its figures are measured and cover all its tasks in the job. Unknown ones are absent."""

    node: str
    rss_bytes: float | None = None
    busy_ratio: float | None = None
    """The part of the job's time in which it has computed."""
    sent_bytes: int | None = None
    received_bytes: int | None = None
    rtt_s: float | None = None
    """Its round trip to the broker."""


class ChainPart(Struct, frozen=True):
    name: str
    """The task, or the role of all tasks with data."""
    blocks: tuple[str, ...]
    memory_bytes: int
    """The modelled need of a worker, or 0 if that is unknown."""
    nodes: tuple[ChainNode, ...]

    @property
    def span(self) -> str:
        return " to ".join(dict.fromkeys((self.blocks[0], self.blocks[-1])))


class Chain(Struct, frozen=True):
    """The parts of a cut model, in the order of the forward pass."""

    parts: tuple[ChainPart, ...]
    text: str
    """A sentence on the codec at the cuts and on the micro-batches."""
    wire: str
    micro_batches: int
    mixing_layer: str
    """A layer that mixes the rows of a batch in training, so that batches stay whole, or ''."""


class DryRun(Struct, frozen=True, kw_only=True):
    """The plan that the coordinator would choose for a job now.

    If the costs of the method are unknown, `choice` is null and `note` says so.
    """

    now: float
    name: str
    method: str
    objective: str
    """What the planner minimises."""
    automatic: bool
    """The job leaves the planner something to choose."""
    rounds: int
    tasks: tuple[PlannedTask, ...]
    choice: PlanInfo | None
    runner_up: PlanInfo | None
    """The next best of the plans that the job allows; never better than the choice under the job's objective."""
    with_placement: PlanInfo | None = None
    """For a job without a `placement` section, a faster plan that such a section would allow."""
    waits_for: tuple[str, ...]
    """The jobs that it would wait for."""
    unknown: tuple[str, ...]
    """Nodes that it needs and that the coordinator has never seen."""
    note: str
    heads_with_data: str = ""
    """A sentence if the cluster heads (intermediate aggregators) of a tier that `topology.layers` names also train;
    otherwise ''.
    """
    rows_stay: tuple[RowMoveRefusal, ...] = ()
    rows: tuple[RowNodeProfile, ...] = ()
    """The costs of handling rows on each node with data, for a job during which samples arrive. It is also empty if the
    coordinator does not know the model's costs.
    """
    codecs: tuple[str, ...] = ()
    """With `compression.up: auto`: sentences on the codec that each node gets for its network connection."""
    memory_bytes: dict[str, int] = {}
    """The estimated memory of a worker, by role."""
    checkpoint_bytes: int = 0
    """The disk space for the checkpoints of the root, the job's top aggregator. Their replicas need as much again. It
    is 0 for a small model, or one of unknown size.
    """
    waiting_bytes: int = 0
    """The further disk space that the root needs if all updates of a round arrive at once."""
    tree: tuple[str, ...] = ()
    """With `topology: auto`: sentences that explain the aggregation tree."""
    replicas: PlannedReplicas | None = None
    """Null unless the method is `fcddt`, or another whose root holds all weights of a cut model."""
    chain: Chain | None = None
    """Null unless the model is cut, and its blocks are known."""
    limit: RoundLimit | None = None
    """Null if no node stands out."""
    notes: tuple[str, ...] = ()
    """Sentences on the compression and the smaller batches that the coordinator would choose."""
