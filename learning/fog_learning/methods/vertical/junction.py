"""The junction of vertical federated learning, which joins the sources' features and drives the job's other tasks.

Several sources see different views (sets of features) of the same examples. Each `source` has a slot, and runs its own
copy of the model's first blocks of layers, called its branch. The junction joins the branches' outputs and computes the
first segment of the shared blocks. Later segments may run on other nodes (`segment`). Each of these tasks holds its
parameters and their optimiser state.

This is one step with p sources, B examples, and activations z, of which an example has Z or Z' values:

    source   -> junction   Forward    the features of the B rows in the source's view   up    p B Z
    junction -> segment    Forward    features and targets, once per further segment    up    B Z'
    segment  -> previous   Backward   dl/dz of its input, after its optimiser step      down  B Z'
    junction -> source     Backward   dl/dz of the source's features                    down  p B Z

Within a round the junction sends Backward first, and updates its own weights while the sources work. Every task
takes one optimiser step, and together these equal one step of the full network, for SGD, momentum and Adam.

Every `average_branches_every` steps the branches are averaged (Parameters up, MeanBranch down), as in equation (1)
of Malandrino and Chiasserini 2021, "Flexible Parallel Learning in Edge Scenarios". Optimiser states are left as they
are. After evaluated rounds and after the last step, the junction collects all parameters.

All tasks save a checkpoint every `checkpoint_every` steps. Its label is the number of rounds before it. A message
that follows a checkpoint leaves only once the checkpoint is durable, so a completed step proves that all tasks have
the checkpoint before it (`safe_label`). If a task has lost steps, or a source is silent for `wait_s`, the junction
rolls back to the newest safe label and holds a roll call:

    junction -> all        RollbackRequest   roll back to this label
    all      -> junction   LabelReport       the task's label; if it is older, the junction rolls back further
    junction -> sources    BeginStep         continue with this step

Of a large state, only *anchors* are replicated (ADR 8). The junction announces one a checkpoint ahead, once the tasks
have exchanged three times the state's bytes. After a loss, all go back to an anchor, at worst to the initial weights.

A source that did not answer is absent from then on. Its features count as 0, its branch stays as it was at the
label, and its slot is missing from the rounds' records. If it returns, it takes part again after the next
checkpoint.

When a source's branch starts from scratch, its columns of the junction layer are set to 0, so that its return
changes no output. The columns of a source that was absent for `forget_after` steps are removed, which changes no
output either. If that source returns, its branch starts from scratch.
"""

from __future__ import annotations

from typing import Literal

from msgspec import field
from msgspec.structs import replace

from fog_common.runtime.machine import (
    CloseRound,
    Command,
    Delivered,
    Event,
    Handle,
    Joined,
    Metrics,
    OpCompleted,
    OpFailed,
    Peer,
    Ref,
    ReportMetric,
    Restored,
    RollBack,
    RoundRecord,
    RunOp,
    SaveCheckpoint,
    Send,
    Started,
    Tag,
    TimerFired,
    Waiting,
)
from fog_common.runtime.replicas.pacing import rounds_per_replica
from fog_common.wire.control.slots import Slots
from fog_learning.core.evaluation.evaluation_sums import round_evaluation
from fog_learning.core.evaluation.source_contributions import contribution_metrics
from fog_learning.core.round_log import RoundLog
from fog_learning.methods.vertical.members import GRAPH, OPT, WEIGHTS, StepCounting, size_of
from fog_learning.methods.vertical.messages import (
    KEPT_ANCHORS,
    Anchors,
    Backward,
    BeginStep,
    Forward,
    LabelReport,
    MeanBranch,
    MemberStepFailed,
    Parameters,
    RollbackRequest,
)
from fog_learning.methods.vertical.step_schedule import StepSchedule
from fog_learning.protocols.rounds.op_inputs import present_refs
from fog_learning.protocols.rounds.step_sums import StepSums
from fog_learning.protocols.rounds.timers import MultiTimerMachine

GRADS = Handle("grads")
"""A backward pass whose weight gradients and optimiser step are deferred."""
_ALWAYS_FATAL_TAGS = ("init", "aligned", "rated", "whole")
"""The tags of the ops whose failure ends the job even if they do not belong to the current step."""


class JunctionTask(StepCounting, MultiTimerMachine, kw_only=True):
    """Holds the first shared segment, keeps all tasks at the same step, and closes the job's rounds.

    Phases:
    - `starting`: the initial weights are being made.
    - `calling`: the roll call, which ends once every active source and every segment has reported its label.
    - `features`: the junction waits for the features of all active sources.
    - `computing`: one of its ops runs.
    - `above`: it waits for the gradient from the next segment.
    - `parameters`: after a step, it waits for any parameters that an average, an evaluation or the result needs.
    - `ending`: the last step is done, and the full model is being assembled.

    The phases `calling`, `features` and `parameters` give up on silent sources after `wait_s`, provided that another
    source has answered. A segment is always waited for.

    Invariants:
    - Messages and ops of a step carry (junction instance, generation, step number). Outdated ones are ignored.
    - Every task that takes part has a durable checkpoint at `safe_label`.
    - Until the job ends, a round is reported only once its label is safe, so that the history shows the steps that made
      the model.

    After a crash or a rollback the junction resumes from its checkpoint, repeats a pending evaluation if it can, and
    holds a roll call.

    An op's result comes back under a tag, whose first word says what has finished. "aligned" is the matching of the
    sources' examples by id, "joined" the forward pass, "stepped" the backward pass, "updated" a deferred optimiser
    step, and "rated" an evaluation. "whole" and "kept" are the assembly of the full model, for the result and for a
    round whose model the job may keep.
    """

    schedule: StepSchedule = field(name="pace")  # `name` is a field's key in checkpoints
    segments: tuple[str, ...]
    """The tasks of the later segments, in the model's order."""
    wait_s: float
    """Seconds for which a step waits for a source."""
    phase: Literal["starting", "calling", "features", "above", "computing", "parameters", "ending"] = "starting"
    junction_instance: str = field(default="", name="life")
    """Identifies this process of the junction."""
    generation: int = field(default=0, name="era")
    """The number of the newest roll call."""
    completed_steps: int = field(default=0, name="done")
    safe_label: int = field(default=0, name="safe")
    """The newest checkpoint label that all tasks are known to have."""
    sources: dict[int, str] = field(default_factory=dict)
    """The task of each slot, for all sources seen so far."""
    last_learned_steps: dict[int, int] = field(default_factory=dict, name="learned")
    """The last step that trained each slot's branch."""
    absent_slots: tuple[int, ...] = field(default=(), name="absent")
    """Slots of sources that take no part."""
    rejoining_slots: dict[int, int] = field(default_factory=dict, name="back")
    """The absent sources that rejoin at the next checkpoint, by slot, with the last step that trained each."""
    label_reports: dict[str, LabelReport] = field(default_factory=dict, name="here")
    """The answers to the current roll call, by task."""
    examples_by_slot: dict[int, Ref] = field(default_factory=dict, name="told")
    """The ids and targets of each slot's examples, kept until `labelled_examples` is known."""
    labelled_examples: Ref | None = field(default=None, name="rows")
    """The ids of the job's examples, and their class labels or regression targets."""
    has_local_labels: bool = field(default=False, name="labels")
    """Whether the examples' targets come from this node's data instead of from the sources."""
    waiting_since: float = field(default=0.0, name="since")

    round_log: RoundLog = field(name="ledger")
    can_resize: bool = field(name="resizes")
    """Whether there is a junction layer, which can take more or fewer sources."""
    forget_after: int
    """The number of steps after which an absent source loses its columns of the junction layer. 0 means never."""
    example_ids: Ref | None = field(default=None, name="ids")
    held_out_examples: Ref | None = field(default=None, name="held")
    """The ids and targets of the held-out examples on the sources, or None if this node's test set is used."""
    held_out_ids: Ref | None = field(default=None, name="held_ids")
    slots_with_same_examples: tuple[int, ...] = field(default=(), name="same")
    """Slots whose examples are those of the job."""
    weights: Ref | None = None
    opt: Ref | None = None
    graph: Handle | None = None
    """The autograd graph of the forward pass, kept until the next segment's gradient arrives."""
    features: dict[int, Forward] = field(default_factory=dict)
    """The features of the running step, by slot."""
    batch_examples: int = field(default=0, name="batch")
    """The batch size of the step that the later segments are computing."""
    last_averaged_step: int = field(default=0, name="averaged")
    """The last step after which the sources have the mean of their branches."""
    parameters: dict[str, Parameters] = field(default_factory=dict)
    """The newest parameters received, under their names in the ops: branch{slot} and segment{number}."""
    pending_records: list[RoundRecord] = field(default_factory=list, name="closing")
    """Rounds whose label is not safe yet."""
    step_sums: StepSums = field(default_factory=StepSums, name="sums")
    loss: float = 0.0
    state_bytes: int = 0
    anchors: Anchors = None
    exchanged_bytes: int = 0
    """The bytes of features, gradients and parameters since the last anchor was announced."""

    def wake_times(self) -> tuple[float | None, ...]:
        return (self.waiting_since + self.wait_s if self.phase in ("calling", "features", "parameters") else None,)

    def handle_event(self, event: Event, now: float) -> list[Command]:
        if self.round_log.over:  # the job has finished or failed
            return []
        match event:
            case Started(roster, reason):
                self._set_roster(roster)
                self.generation = int(reason.partition(" ")[0] or 0)
                return [RunOp("segment_init", {}, ("init",), {"segment": 0})]
            case OpCompleted(("init",), refs, metrics):
                self.weights, self.state_bytes = refs["weights"], int(metrics.get("state_bytes", 0))
                return [SaveCheckpoint(0, anchors=()), *self._begin_roll_call(now)]
            case Restored(label, roster, reason):
                self._set_roster(roster)
                return self._on_restored(label, reason, now)
            case Joined(peer) if peer.role == "source" or peer.task in self.segments:
                return self._on_task_joined(peer, now)
            case Delivered(sender, LabelReport() as report) if self._is_valid_sender(sender, report.member_index):
                return self._on_label_report(sender, report, now)
            case Delivered(sender, MemberStepFailed() as failure) if self._is_valid_sender(
                sender, failure.member_index
            ):
                if failure.step_key == self._step_key():
                    return self.round_log.fail(f"{sender} cannot do step {failure.step_number}: {failure.reason}")
            case Delivered(sender, Forward() as forward) if self.sources.get(forward.member_index) == sender:
                if (
                    self.phase not in ("starting", "calling")
                    and forward.member_index not in self.absent_slots
                    and forward.step_key == self._step_key()
                ):
                    self.features[forward.member_index] = forward
                    return self._join_if_ready(now)
            case Delivered(sender, Backward() as backward) if (
                self.phase == "above" and sender == self.segments[0] and backward.step_key == self._step_key()
            ):
                assert self.graph is not None
                graph = self.graph
                self.graph = None
                self.loss = backward.loss
                self.exchanged_bytes += 2 * backward.segment_bytes
                return [self._start_op("segment_step", "stepped", {"graph": graph, "gradient": backward.gradient}, now)]
            case Delivered(sender, Parameters() as parameters) if self._is_valid_sender(
                sender, parameters.member_index
            ):
                if parameters.step_key in (self._finished_step_key(), self._step_key()):
                    part_kind = "segment" if sender in self.segments else "branch"
                    self.parameters[f"{part_kind}{parameters.member_index}"] = parameters
                    self.exchanged_bytes += size_of(parameters.weights)
                    return self._continue_if_collected(now)
            case TimerFired():
                return self._on_source_timeout(now)
            case OpCompleted(("aligned",), refs, metrics):
                self.labelled_examples = refs["rows"]  # in the ops, "rows" are examples' ids with their targets
                self.example_ids = refs["ids"]
                self.examples_by_slot = {}
                self.held_out_examples = refs.get("held")
                self.held_out_ids = refs.get("held_ids")
                self.slots_with_same_examples = tuple(slot for slot in self.sources if metrics.get(f"same{slot}"))
                return self._resume_training(now)
            case OpCompleted(("joined", *step_key), refs, metrics) if self._is_current_step(step_key):
                self.graph = GRAPH
                self.batch_examples = int(metrics["examples"])
                self.phase = "above"
                self.waiting_since = now
                # 0 is the junction's segment number. With `once`, the tensor is sent without being hashed or stored.
                return [
                    Send(self.segments[0], Forward(*self._step_key(), 0, refs["features"], self.anchors), once=True)
                ]
            case OpCompleted(("stepped", *step_key), refs, metrics) if self._is_current_step(step_key):
                return self._on_step_computed(refs, metrics, now)
            case OpCompleted(("mean", *step_key), refs) if self._is_current_step(step_key):
                return self._on_branches_averaged(refs["local"], now)
            case OpCompleted(("resized", *step_key), refs) if self._is_current_step(step_key):
                self.weights = refs["weights"]
                self.opt = refs["opt"]
                forgotten_slots = self._slots_to_forget()
                kept_steps = {
                    slot: step for slot, step in self.last_learned_steps.items() if slot not in forgotten_slots
                }
                self.last_learned_steps = kept_steps | self.rejoining_slots
                return self._checkpoint_and_continue(now)
            case OpCompleted(("rated", round_number), _, metrics):
                full_model = Handle(f"whole{round_number}") if self.round_log.keeps_models else None
                round_metrics = {**round_evaluation(metrics), **contribution_metrics(metrics)}
                return self._defer_unsafe_closes(
                    self.round_log.record_evaluation(int(round_number), round_metrics, full_model)
                )
            case OpCompleted(("whole",), refs):
                close_commands = [CloseRound(record) for record in self.pending_records]
                self.pending_records = []
                return [*close_commands, *self.round_log.finish(refs["weights"])]
            case OpFailed(("updated", step_number), reason):
                return self.round_log.fail(f"the update failed in step {step_number}: {reason}")
            case OpFailed((op_kind, *step_key), reason) if op_kind in _ALWAYS_FATAL_TAGS or self._is_current_step(
                step_key
            ):
                if op_kind == "aligned":
                    return self.round_log.fail(reason)
                return self.round_log.fail(f"{op_kind} failed in step {self.completed_steps + 1}: {reason}")
        return []

    def waiting(self, now: float) -> Waiting | None:
        active_slots = self._active_slots()
        match self.phase:
            case "calling":
                tasks = (*(self.sources[slot] for slot in active_slots), *self.segments)
                subject = f"tasks ready to continue with step {self.completed_steps + 1}"
                return self._waiting_for_tasks(
                    subject, tuple(task for task in tasks if task not in self.label_reports), len(tasks)
                )
            case "features":
                silent_sources = tuple(self.sources[slot] for slot in active_slots if slot not in self.features)
                return self._waiting_for_tasks(
                    f"features of step {self.completed_steps + 1}", silent_sources, len(active_slots)
                )
            case "above":
                return Waiting(
                    f"the gradient of step {self.completed_steps + 1}", since=self.waiting_since, who=self.segments[:1]
                )
            case "parameters":
                task_by_name = {f"branch{slot}": task for slot, task in self.sources.items()}
                task_by_name |= {
                    f"segment{segment_number}": task for segment_number, task in enumerate(self.segments, 1)
                }
                return self._waiting_for_tasks(
                    f"parameters after step {self.completed_steps}",
                    tuple(task_by_name[name] for name in self._missing_parameters()),
                )
        return None

    def _waiting_for_tasks(self, subject: str, missing_tasks: tuple[str, ...], needed_count: int = 0) -> Waiting:
        """Describe a wait for tasks. With a `needed_count` of 0, no counts are shown.

        The wait has a deadline only if all missing tasks are sources and another source is there.
        """
        has_other_sources = len(self._active_slots()) > len(missing_tasks) or self.rejoining_slots
        only_sources_missing = bool(missing_tasks) and set(missing_tasks).isdisjoint(self.segments)
        deadline_at = self.waiting_since + self.wait_s if only_sources_missing and has_other_sources else None
        consequence = f"continues without {'it' if len(missing_tasks) == 1 else 'them'}"
        return Waiting(
            subject,
            max(0, needed_count - len(missing_tasks)),
            needed_count,
            missing_tasks,
            self.waiting_since,
            deadline_at,
            consequence,
        )

    def status_note(self) -> str:
        return "; ".join(self._describe_absence(slot) for slot in self.absent_slots)

    def _describe_absence(self, slot: int) -> str:
        task = self.sources[slot]
        if slot in self.rejoining_slots:
            return f"{task} is back and takes part again after the next checkpoint"
        last_learned_step = self.last_learned_steps.get(slot, 0)
        since = f"from step {last_learned_step + 1} on" if last_learned_step else "yet"
        return f"{task} takes no part {since}; its features count as 0 until it is back"

    def stop(self, reason: str, roster: tuple[Peer, ...], now: float) -> list[Command]:
        """Finish early with a model made of this segment and the newest parameters received from the other tasks.

        The pending rounds are closed first. The job fails if the other tasks' parameters have not come yet.
        """
        segment_count = sum(name.startswith("segment") for name in self.parameters)
        branch_count = len(self.parameters) - segment_count
        if self.weights is None or segment_count < len(self.segments) or branch_count == 0:
            return self.round_log.fail(f"{reason}; there was no model yet")
        return [*self._pending_evaluation_ops(), *self._final_ops()]

    # -- the roll call: all tasks go on together from one checkpoint ----------------------

    def _set_roster(self, roster: tuple[Peer, ...]) -> None:
        """Record the sources in `roster`, the job's live tasks, and derive an id for this process."""
        self.sources |= {peer.slot: peer.task for peer in roster if peer.role == "source"}
        # A restart changes the worker's `incarnation` number, and a move changes the node. `since` is the version of
        # the job's placement in which the task began its run on this node.
        instances = (f"{peer.node}.{peer.incarnation}.{peer.since}" for peer in roster if peer.role == "junction")
        self.junction_instance = next(instances, "")

    def _active_slots(self) -> list[int]:
        return sorted(slot for slot in self.sources if slot not in self.absent_slots)

    def _is_valid_sender(self, sender: str, member_index: int) -> bool:
        """Whether `sender` is the source whose slot is `member_index`, or the segment with that number (from 1)."""
        return self.sources.get(member_index) == sender or (
            0 < member_index <= len(self.segments) and self.segments[member_index - 1] == sender
        )

    def _begin_roll_call(self, now: float) -> list[Command]:
        """Start a new generation, and ask all tasks to roll back to the junction's label."""
        self.phase = "calling"
        self.waiting_since = now
        self.generation += 1
        self.label_reports = {}
        return [
            *(self._rollback_request(task, slot) for slot, task in sorted(self.sources.items())),
            *(self._rollback_request(task) for task in self.segments),
        ]

    def _rollback_request(self, task: str, slot: int = -1) -> Send:
        """Return the request for one task. An absent source is asked for the label at which it stopped learning."""
        step = self.last_learned_steps.get(slot, 0) if slot in self.absent_slots else self.completed_steps
        return Send(
            task, RollbackRequest(self.junction_instance, self.generation, self.schedule.label_after_step(step))
        )

    def _on_task_joined(self, peer: Peer, now: float) -> list[Command]:
        """Handle a task that is live again or for the first time. If it was taking part, all tasks roll back."""
        if peer.role == "source":
            if self.phase not in ("starting", "calling") and peer.slot not in self.sources:
                self.absent_slots = tuple(sorted((*self.absent_slots, peer.slot)))
            self.sources[peer.slot] = peer.task
            self.rejoining_slots.pop(peer.slot, None)
        if self.phase in ("starting", "ending"):
            return []
        if self.phase == "calling" or peer.slot in self.absent_slots:
            return [self._rollback_request(peer.task, peer.slot)]
        return self._roll_back()

    def _roll_back(self, lost_slots: tuple[int, ...] = ()) -> list[Command]:
        """Roll back to the newest safe label. The sources in `lost_slots` are absent from there on."""
        return [RollBack(self.safe_label, " ".join(map(str, (self.generation, *lost_slots))))]

    def _on_label_report(self, sender: str, report: LabelReport, now: float) -> list[Command]:
        if (report.junction_instance, report.generation) != (self.junction_instance, self.generation):
            if self.phase == "starting":
                return []
            slot = -1 if sender in self.segments else report.member_index
            return [self._rollback_request(sender, slot)]
        if sender not in self.segments and report.member_index in self.absent_slots:
            self.rejoining_slots[report.member_index] = report.last_learned_step
            if self.phase == "calling" and not self._active_slots():
                return self._begin_if_all_reported(now)
            return []
        if self.phase != "calling":
            return []
        self.label_reports[sender] = report
        if report.labelled_examples is not None and self.labelled_examples is None:
            self.examples_by_slot[report.member_index] = report.labelled_examples
        return self._begin_if_all_reported(now)

    def _is_lagging(self, task: str, report: LabelReport) -> bool:
        """Whether the task has lost steps that the junction knows it to have taken."""
        if task in self.segments:
            return report.last_learned_step < self.completed_steps
        return report.last_learned_step < self.last_learned_steps.get(report.member_index, 0)

    def _begin_if_all_reported(self, now: float) -> list[Command]:
        """End the roll call once all tasks have answered.

        If a segment has lost steps, all roll back to its checkpoint. So they do for a source that has an anchor, or one
        of the two checkpoints before the current one.
        Otherwise training continues, after matching the sources' examples if that has not been done yet.
        """
        active_slots = self._active_slots()
        if not active_slots and not self.rejoining_slots:
            return []
        expected_tasks = (*(self.sources[slot] for slot in active_slots), *self.segments)
        if any(task not in self.label_reports for task in expected_tasks):
            return []
        lagging = {task: report for task, report in self.label_reports.items() if self._is_lagging(task, report)}
        oldest_usable_label = self.schedule.label_after_step(self.completed_steps - 2 * self.schedule.checkpoint_every)
        usable_labels = [
            report.label
            for task, report in lagging.items()
            if report.label < self._label
            and (task in self.segments or report.label >= oldest_usable_label or report.label in (self.anchors or ()))
        ]
        if usable_labels:
            self.safe_label = min(usable_labels)
            return self._roll_back()
        # The other sources have lost all checkpoints. They start from scratch, at first without effect on the output.
        restarted_slots = {
            report.member_index: report.last_learned_step
            for task, report in lagging.items()
            if task not in self.segments
        }
        self.absent_slots = tuple(sorted({*self.absent_slots, *restarted_slots}))
        self.rejoining_slots = self.rejoining_slots | restarted_slots
        if self.labelled_examples is None:
            self.phase = "computing"
            return [
                RunOp(
                    "align",
                    {f"rows{slot}": self.examples_by_slot[slot] for slot in active_slots},
                    ("aligned",),
                    # "own" takes the targets from this node's data, and "holdout" is the fraction to hold out.
                    {"own": int(self.has_local_labels), "holdout": self.schedule.holdout},
                )
            ]
        return self._resume_training(now)

    def _on_source_timeout(self, now: float) -> list[Command]:
        """Continue without the sources that were silent for `wait_s`, provided that others have answered."""
        if self.phase not in ("calling", "features", "parameters") or now < self.waiting_since + self.wait_s:
            return []
        self.waiting_since = now
        responding_slots = self._responding_slots()
        silent_sources = tuple(slot for slot in self._active_slots() if slot not in responding_slots)
        if not silent_sources or not (responding_slots or self.rejoining_slots):
            return []
        if self.phase != "calling" or self._label > self.safe_label:
            # A silent source may lack the checkpoint of the current label.
            return self._roll_back(silent_sources)
        self.absent_slots = tuple(sorted({*self.absent_slots, *silent_sources}))
        return self._begin_if_all_reported(now)

    def _on_restored(self, label: int, reason: str, now: float) -> list[Command]:
        """Continue from a checkpoint.

        After a rollback, `reason` holds the generation and the silent slots (see `_roll_back`). After a crash it is
        empty.
        """
        generation, _, lost_slots = reason.partition(" ")
        self.generation = max(self.generation, int(generation or 0))
        if reason:
            self.safe_label = label  # it was known to be safe before the rollback
        self.absent_slots = tuple(sorted({*self.absent_slots, *map(int, lost_slots.split())}))
        self.graph = None
        self.rejoining_slots = {}
        self.features = {}
        evaluation_ops = self._pending_evaluation_ops()
        if self.completed_steps == self.schedule.total_steps:
            return [*evaluation_ops, *self._final_ops()]
        return [*evaluation_ops, *self._begin_roll_call(now)]

    def _responding_slots(self) -> set[int]:
        """Return the slots of the sources that have sent what this phase waits for."""
        if self.phase == "calling":
            return {slot for slot in self._active_slots() if self.sources[slot] in self.label_reports}
        if self.phase == "features":
            return set(self.features)
        missing = self._missing_parameters()
        return {slot for slot in self._active_slots() if f"branch{slot}" not in missing}

    def _resume_training(self, now: float) -> list[Command]:
        self.safe_label = self._label
        return self._checkpoint_and_continue(now)

    # -- a step ------------------------------------------------------------------------

    def _start_op(
        self,
        op: str,
        tag: str,
        refs: dict[str, Ref],
        now: float,
        extra_params: dict[str, int] = {},  # noqa: B006 - never changed
    ) -> RunOp:
        """Run an op on the parameters of this segment, which it may change in place."""
        assert self.weights is not None
        self.phase = "computing"
        self.waiting_since = now
        refs = {**refs, "weights": self.weights}
        into = {"weights": WEIGHTS, "opt": OPT}
        if op == "segment_forward":
            into = {"graph": GRAPH}
        elif tag == "stepped" and not self.schedule.ends_round(self.completed_steps + 1):
            # Defer the optimiser step, except at the end of a round, where a checkpoint needs the updated weights.
            into = {"grads": GRADS}
            extra_params = {"defer": 1}
        elif self.opt is not None:
            refs["opt"] = self.opt
        return RunOp(
            op, refs, (tag, *self._step_key()), {"segment": 0, "step": self.completed_steps + 1, **extra_params}, into
        )

    def _join_if_ready(self, now: float) -> list[Command]:
        if self.phase != "features" or len(self.features) < len(self._active_slots()) or self.labelled_examples is None:
            return []
        refs = {
            "rows": self.labelled_examples,
            **{f"features{slot}": forward.features for slot, forward in sorted(self.features.items())},
        }
        if self.segments:
            return [self._start_op("segment_forward", "joined", refs, now)]
        return [self._start_op("segment_loss", "stepped", refs, now)]

    def _on_step_computed(self, refs: dict[str, Ref], metrics: Metrics, now: float) -> list[Command]:
        """Give each source its gradient, and count the step."""
        update_ops = [self._deferred_update_op()] if "grads" in refs else []
        self.weights = WEIGHTS
        self.opt = OPT
        self.loss = metrics.get("loss", self.loss)
        # Make room for the next step's features, which may come before this step has all its parameters.
        features, self.features = self.features, {}
        self.exchanged_bytes += 2 * sum(size_of(forward.features) for forward in features.values())
        commands: list[Command] = [
            Send(self.sources[slot], Backward(*self._step_key(), refs[f"gradient{slot}"], self.loss), once=True)
            for slot in sorted(features)
        ]
        commands += update_ops
        self.step_sums.add(self.loss, int(metrics.get("examples", self.batch_examples)), len(features))
        if self.schedule.is_checkpoint_step(self.completed_steps):
            # Every task has sent a message since its checkpoint of the previous step, so that checkpoint is durable.
            self.safe_label = self._label
        self.completed_steps += 1
        self.last_learned_steps |= dict.fromkeys(features, self.completed_steps)
        self.phase = "parameters"
        self.waiting_since = now
        return [
            *commands,
            ReportMetric("loss", self.loss),
            *self._defer_unsafe_closes([]),
            *self._end_round(Slots.of(*features), now),
            *self._continue_if_collected(now),
        ]

    def _deferred_update_op(self) -> RunOp:
        """Return the op that finishes a deferred optimiser step. Later ops are queued behind it."""
        assert self.weights is not None
        refs = present_refs(weights=self.weights, grads=GRADS, opt=self.opt)
        return RunOp(
            "segment_update",
            refs,
            ("updated", self.completed_steps + 1),
            {"segment": 0},
            {"weights": WEIGHTS, "opt": OPT},
        )

    def _end_round(self, slots: Slots, now: float) -> list[Command]:
        if not self.schedule.ends_round(self.completed_steps):
            return []
        self.round_log.round = self.completed_steps // self.schedule.round_steps
        record = self.step_sums.round_record(self.round_log.round, now, slots.bits())
        self.step_sums = StepSums()
        return self._defer_unsafe_closes(
            # With `rate`, the round waits for its evaluation.
            self.round_log.close(record, rate=self.schedule.is_evaluation_step(self.completed_steps))
        )

    def _defer_unsafe_closes(self, commands: list[Command]) -> list[Command]:
        """Hold back the `CloseRound` of each round until its label is safe, and pass the other commands on."""
        self.pending_records += [command.record for command in commands if isinstance(command, CloseRound)]
        safe_records = [record for record in self.pending_records if record.round <= self.safe_label]
        self.pending_records = [record for record in self.pending_records if record.round > self.safe_label]
        return [
            *(CloseRound(record) for record in safe_records),
            *(command for command in commands if not isinstance(command, CloseRound)),
        ]

    # -- parameters of the others ----------------------------------------------------------

    def _missing_parameters(self) -> list[str]:
        """Return the names of the parameters that are still expected after this step."""
        collects_all = self.schedule.is_collection_step(self.completed_steps)
        names = []
        if collects_all or self.schedule.is_averaging_step(self.completed_steps):
            names += [f"branch{slot}" for slot in self._active_slots()]
        if collects_all:
            names += [f"segment{segment_number}" for segment_number in range(1, len(self.segments) + 1)]
        received = {
            name: message for name, message in self.parameters.items() if message.step_key == self._finished_step_key()
        }
        if (
            self.held_out_examples is not None
            and self.schedule.is_evaluation_step(self.completed_steps)
            and not self._is_average_pending()
        ):
            # A source's answer must include its held-out features, which it computes after any averaging.
            received = {
                name: message
                for name, message in received.items()
                if message.held_out_features is not None or name.startswith("segment")
            }
        return [name for name in names if name not in received]

    def _is_average_pending(self) -> bool:
        """Whether the branches are still to be averaged after this step."""
        return self.schedule.is_averaging_step(self.completed_steps) and self.last_averaged_step < self.completed_steps

    def _continue_if_collected(self, now: float) -> list[Command]:
        if self.phase != "parameters" or self._missing_parameters():
            return []
        if not self._is_average_pending():
            return self._finish_step(now)
        self.phase = "computing"
        active_slots = self._active_slots()
        refs = {f"local{slot}": self.parameters[f"branch{slot}"].weights for slot in active_slots}
        # The op calls each branch, and their mean, "local". All branches get the same weight of one example.
        return [RunOp("split_mean", refs, ("mean", *self._step_key()), {f"examples{slot}": 1 for slot in active_slots})]

    def _on_branches_averaged(self, mean: Ref, now: float) -> list[Command]:
        active_slots = self._active_slots()
        for slot in active_slots:
            self.parameters[f"branch{slot}"] = Parameters(*self._finished_step_key(), slot, mean)
        self.last_averaged_step = self.completed_steps
        self.phase = "parameters"
        self.waiting_since = now
        sends = [Send(self.sources[slot], MeanBranch(*self._finished_step_key(), mean)) for slot in active_slots]
        return [*sends, *self._continue_if_collected(now)]

    def _full_model_op(self, tag: Tag, into: dict[str, Handle]) -> RunOp:
        assert self.weights is not None
        weights_by_name = {name: parameters.weights for name, parameters in sorted(self.parameters.items())}
        return RunOp("joint_whole", {"segment0": self.weights, **weights_by_name}, tag, {}, into)

    def _pending_evaluation_ops(self) -> list[Command]:
        """Evaluate the round whose evaluation was pending at the checkpoint.

        If the sources would have to send their held-out features again, the round is closed without an evaluation.
        """
        round_number = self.round_log.round
        if not self.round_log.awaits_evaluation(round_number):
            return []
        can_evaluate = self.held_out_examples is None or any(
            parameters.held_out_features is not None for parameters in self.parameters.values()
        )
        if can_evaluate:
            return self._evaluation_ops(round_number)
        return self._defer_unsafe_closes(self.round_log.record_evaluation(round_number))

    def _evaluation_ops(self, round_number: int) -> list[Command]:
        """Evaluate the model with the sources that took part in this round, whoever has left or joined since."""
        record = self.round_log.record(round_number)
        assert self.weights is not None and record is not None
        absent_branches = {f"branch{slot}" for slot in self.sources if not Slots.in_bits(slot, record.slots)}
        refs = {
            name: parameters.weights
            for name, parameters in sorted(self.parameters.items())
            if name not in absent_branches
        }
        keep_model_ops = []
        if self.round_log.keeps_models:
            full_model = Handle(f"whole{round_number}")
            keep_model_ops.append(self._full_model_op(("kept", round_number), {"weights": full_model}))
            refs["model"] = full_model  # otherwise nothing refers to it until the evaluation ends, and it may be freed
        if self.held_out_examples is not None:
            refs |= {
                name.replace("branch", "held"): parameters.held_out_features
                for name, parameters in self.parameters.items()
                if name in refs and parameters.held_out_features is not None
            }
            refs["rows"] = self.held_out_examples
        # The op `joint_rate` evaluates the model. With `worth`, it also measures each source's contribution.
        return [
            *keep_model_ops,
            RunOp(
                "joint_rate",
                {"segment0": self.weights, **refs},
                ("rated", round_number),
                {"worth": int(self.schedule.measures_contributions(round_number))},
            ),
        ]

    # -- the next step ---------------------------------------------------------------------

    def _finish_step(self, now: float) -> list[Command]:
        evaluation_ops: list[Command] = []
        if self.schedule.is_evaluation_step(self.completed_steps):
            evaluation_ops = self._evaluation_ops(self.round_log.round)
        if self.completed_steps == self.schedule.total_steps:
            return [*evaluation_ops, *self._final_ops(), SaveCheckpoint(self._label, self.anchors)]
        if self.schedule.is_checkpoint_step(self.completed_steps):
            return [*evaluation_ops, *self._checkpoint_and_continue(now)]
        return [*evaluation_ops, *self._await_features(now)]

    def _final_ops(self) -> list[Command]:
        self.phase = "ending"
        return [self._full_model_op(("whole",), {})]

    def _checkpoint_and_continue(self, now: float) -> list[Command]:
        """Save a checkpoint and begin the next step with all sources, including those that have returned."""
        column_changes = {
            f"add{slot}": 1
            for slot, last_learned_step in sorted(self.rejoining_slots.items())
            if self.completed_steps and self.last_learned_steps.get(slot) != last_learned_step
        }
        column_changes |= {f"drop{slot}": 1 for slot in self._slots_to_forget()}
        if column_changes and self.can_resize:
            return [self._start_op("resize_junction", "resized", {}, now, column_changes)]
        self.absent_slots = tuple(slot for slot in self.absent_slots if slot not in self.rejoining_slots)
        self.rejoining_slots = {}
        # Keep the held-out features out of the checkpoint.
        self.parameters = {
            name: replace(parameters, held_out_features=None) for name, parameters in self.parameters.items()
        }
        self._choose_anchors()
        begin_sends = []
        for slot in self._active_slots():
            example_ids = None if slot in self.slots_with_same_examples else self.example_ids
            begin = BeginStep(*self._step_key(), example_ids, self.held_out_ids, self.anchors)
            begin_sends.append(Send(self.sources[slot], begin))
        return [
            *self._await_features(now),
            *begin_sends,
            SaveCheckpoint(self._label, self.anchors),
        ]

    def _choose_anchors(self) -> None:
        """Make the next checkpoint an anchor if training has paid for its replicas."""
        state_bytes = self.state_bytes + sum(report.state_bytes for report in self.label_reports.values())
        if rounds_per_replica(state_bytes, round_bytes=0) == 1:
            return  # it is so small that every checkpoint is replicated
        self.anchors = self.anchors or ()
        # The junction's checkpoint also holds the parameters of the others.
        state_bytes += sum(size_of(parameters.weights) for parameters in self.parameters.values())
        if rounds_per_replica(state_bytes, self.exchanged_bytes) == 1:
            label = self.schedule.label_after_step(self.completed_steps + self.schedule.checkpoint_every)
            self.anchors, self.exchanged_bytes = (*self.anchors, label)[-KEPT_ANCHORS:], 0

    def _slots_to_forget(self) -> list[int]:
        """Slots of sources that were away for too many steps and still have columns of the junction."""
        return [
            slot
            for slot in self.absent_slots
            if slot in self.last_learned_steps
            and slot not in self.rejoining_slots
            and 0 < self.forget_after <= self.completed_steps - self.last_learned_steps[slot]
        ]

    def _await_features(self, now: float) -> list[Command]:
        self.phase = "features"
        self.waiting_since = now
        return self._join_if_ready(now)
