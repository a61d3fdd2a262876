"""Both ends of secure aggregation (Bonawitz et al. 2017), as parts of the state machines of a server and its trainers.

The surrounding protocol asks the nodes to train and waits for them as usual, but a node only reports that its update is
ready. When the round closes, the head runs an *attempt* at a secure sum among the ready nodes.

The channel never sees a member's secrets, which stay in `ops.member`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final, Literal

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Handle,
    OpCompleted,
    OpFailed,
    OpParams,
    Ref,
    RunOp,
    RunOpWithArgument,
    SaveCheckpoint,
    Send,
    Waiting,
)
from fog_common.wire.clocks import earliest
from fog_learning.core.evaluation.baselines import without_baselines
from fog_learning.job.privacy import MIN_GROUP_SIZE
from fog_learning.job.sections import JobFile
from fog_learning.protocols.rounds.op_inputs import present_refs
from fog_learning.protocols.rounds.quorum_and_deadline import RoundClosingPolicy
from fog_learning.protocols.rounds.reports import BAD_UPDATE
from fog_learning.protocols.secure.messages import (
    Answer,
    Attempt,
    Declined,
    EncodingScale,
    KeyOffer,
    KeyRequest,
    LocalUpdate,
    MaskedUpdate,
    MaskingGroup,
    MaskRequest,
    MemberKeys,
    Request,
    RevealedShares,
    SealedShares,
    ShareRequest,
    SummedMetrics,
    UnmaskRequest,
)
from fog_learning.protocols.secure.metric_choice import TRAINING_PREFIX, Contributor, safe_metrics
from fog_learning.protocols.secure.row_share import group_count

CLIPPED_COUNT_METRIC: Final = "train_cut_values"
"""The metric for how many values of a round's updates exceeded `bound` and were clipped. It is absent if none did."""
RETRY_S: Final = 5.0
"""Time after which a busy member is asked again."""
TOO_FEW_SUBJECT: Final = f"nodes with an update (secure aggregation needs {MIN_GROUP_SIZE})"

AttemptStep = Literal["idle", "keys", "shares", "updates", "reveal", "unmask"]
_AWAITED_BY_STEP: Final = {
    "keys": "keys",
    "shares": "encrypted shares",
    "updates": "masked updates",
    "reveal": "shares to unmask the sum",
}


class SumUnmasked(Struct, frozen=True, tag=True):
    """The outcome of a successful attempt, with the mean of the members' updates."""

    members: tuple[str, ...]
    weights: Ref | None
    """None in a round that only evaluates."""
    metrics: SummedMetrics
    declined: dict[str, str] = {}
    """Why each of these tasks is not among the members. Only tasks with a known reason are listed."""


class AttemptAbandoned(Struct, frozen=True, tag=True):
    """The outcome when too many members dropped out before the set was final. Another attempt is safe."""

    dropped: dict[str, str]
    """Why each of these tasks cannot take part. An empty reason means that it should be asked to train again."""


class AggregationFailed(Struct, frozen=True, tag=True):
    """The outcome when the round has no sum and must not be tried again."""

    reason: str = field(name="why")


class Member(Struct):
    """The head's record of one member in the current attempt."""

    slot: int
    examples: int
    live: bool = True
    """False while it is away after having sent its masked update."""
    offer: KeyOffer | None = None
    """Kept until the set of members in the sum is final."""
    shares: dict[int, bytes] = field(default_factory=dict)
    """Its encrypted Shamir shares, by the slot that will hold them."""
    group: int = 0
    """An index into the head's `groups`."""

    def as_contributor(self, summed_metrics: Collection[str] | None) -> Contributor:
        """Describe which of `summed_metrics` the member adds a value to. None stands for all metrics.

        A member without training examples adds nothing to the metrics of training.
        """
        assert self.offer is not None
        names = frozenset(name for name in self.offer.metrics if self.examples or not name.startswith(TRAINING_PREFIX))
        return Contributor(
            names if summed_metrics is None else names.intersection(summed_metrics), frozenset(self.offer.classes)
        )


def _slots_of(group_keys: tuple[MemberKeys, ...]) -> set[int]:
    return {keys.slot for keys in group_keys}


class SecureServerChannel(Struct):
    """The head's side of secure aggregation. It runs one attempt at a time, and keeps the outcome until it is taken.

    An attempt passes through these values of `step`:

    - `keys`: the members send new public keys. The head then divides them into groups, within which masks cancel.
    - `shares`: the members send encrypted Shamir shares of their secrets, which the head forwards.
    - `updates`: the members send masked updates, which the head adds up. Those in the sum become the *final set*.
    - `reveal`: the members reveal the shares that remove the masks, until each group reaches its threshold.
    - `unmask`: an op removes the masks. The channel then sets `outcome` and is `idle` again.

    The first three steps end by the job's quorum and deadline, and drop the members that have not answered. If too few
    remain, the attempt is abandoned. `reveal` has no deadline, and fails if too few members still have their shares.

    Two invariants keep single updates hidden even if the head crashes (ADR 66):

    - The set and the masked sum are in a replicated checkpoint before any share is requested. A head that crashes after
      that continues the same attempt.
    - A final set never changes, because the difference of two sums would reveal single updates.
    """

    bound: float
    """The magnitude at which the change of a weight is clipped, so that it fits the fixed-point encoding."""
    closing_policy: RoundClosingPolicy = field(name="closing")
    """Applies the job's quorum and deadline to the current step."""
    step: AttemptStep = "idle"
    attempt: Attempt = (0, 0, 0, 0)
    """The round, the two numbers that identify the head's process (see `begin_attempt`), and a counter."""
    checkpoint_label: int = field(default=0, name="label")
    members: dict[str, Member] = field(default_factory=dict)
    """The members, by task, that were asked in this step and have not dropped out."""
    pending_requests: dict[str, Request] = field(default_factory=dict, name="asked")
    """The requests without an answer."""
    dropped: dict[str, str] = field(default_factory=dict)
    """Why each of these members has dropped out. The reason is empty if it has left or has lost its update."""
    groups: list[MaskingGroup] = field(default_factory=list)
    model: str = ""
    """The digest of the weights from which the members have trained."""
    scale: EncodingScale | None = None
    sum: Ref | None = None
    """The sum of the masked updates of all groups."""
    running_additions: int = field(default=0, name="adding")
    busy_members: dict[str, str] = field(default_factory=dict, name="retry")
    """The reason of each member that has asked to be tried again later."""
    retry_at: float | None = None
    outcome: SumUnmasked | AttemptAbandoned | AggregationFailed | None = None
    last_clipped_round: int = field(default=0, name="cut_in")
    """The last round in which values were clipped."""
    declined: dict[str, str] = field(default_factory=dict)
    """A copy of the last `SumUnmasked.declined`, for the status note."""

    @classmethod
    def from_job(cls, job: JobFile) -> SecureServerChannel | UnsetType:
        return cls(job.privacy.secure.bound, RoundClosingPolicy(job.stragglers)) if job.privacy.secure else UNSET

    @property
    def busy(self) -> bool:
        return self.step != "idle"

    @property
    def is_set_final(self) -> bool:
        """Whether the set of members in the sum can no longer change."""
        return self.step in ("reveal", "unmask")

    @property
    def _attempt_counter(self) -> int:
        return self.attempt[-1]

    def begin_attempt(
        self, round_number: int, instance: tuple[int, int], label: int, ready: Mapping[str, tuple[int, int]], now: float
    ) -> list[Command]:
        """Begin an attempt, and return its first requests.

        Args:
            instance: This head's view and incarnation, two numbers that rise when it is moved or restarted.
            label: The round number under which to save the checkpoint that will hold the masked sum.
            ready: The (slot, examples) of each task that has an update. There must be at least MIN_GROUP_SIZE.
        """
        self.reset()
        self.attempt = (round_number, *instance, self._attempt_counter + 1)
        self.checkpoint_label = label
        self.members = {task: Member(*ready[task]) for task in sorted(ready, key=ready.__getitem__)}
        return self._begin_step("keys", dict.fromkeys(self.members, KeyRequest(self.attempt)), now)

    def reset(self) -> None:
        self.step = "idle"
        self.sum = None
        self.scale = None
        self.running_additions = 0
        self.retry_at = None
        self.outcome = None
        self.members = {}
        self.pending_requests = {}
        self.dropped = {}
        self.groups = []
        self.busy_members = {}

    def take_outcome(self) -> SumUnmasked | AttemptAbandoned | AggregationFailed | None:
        outcome = self.outcome
        self.outcome = None
        return outcome

    @staticmethod
    def can_handle(event: Event) -> bool:
        if isinstance(event, Delivered):
            return isinstance(event.message, Answer)
        return isinstance(event, OpCompleted | OpFailed) and event.tag[0] == "secure"

    def handle(self, event: Event, template: Ref | None, now: float) -> list[Command]:
        """Handle a member's answer or the result of an op.

        `template` is the weights from which the round began, or None if the round only evaluates. Ops get it as their
        input "like". The op that adds a masked update has the tag ("secure", attempt counter, task), and the one that
        unmasks the sum has ("secure", attempt counter).
        """
        refs = present_refs(like=template)
        match event:
            case Delivered(sender, answer) if answer.attempt == self.attempt and sender in self.pending_requests:
                return [*self._receive_answer(sender, answer, refs, now), *self._advance(now)]
            case OpCompleted((_, counter, *_)) | OpFailed((_, counter, *_)) if (
                counter != self._attempt_counter or not self.busy
            ):
                pass  # the op belongs to an attempt that has ended
            case OpCompleted((_, _), refs=outputs, result=metrics):
                if CLIPPED_COUNT_METRIC in metrics.training:
                    self.last_clipped_round = self.attempt[0]
                self.declined = {
                    task: reason for task, reason in self.dropped.items() if reason and task not in self.members
                }
                self._end_attempt(SumUnmasked(tuple(self.members), outputs.get("weights"), metrics, self.declined))
            case OpFailed((_, _), reason):
                self._end_attempt(AggregationFailed(reason))
            case OpCompleted((_, _, str(task))) | OpFailed((_, _, str(task))):
                self.running_additions -= 1
                if isinstance(event, OpFailed):
                    self._drop_member(task, f"its masked update was refused: {event.why}")
                return self._advance(now)
        return []

    def on_joined(self, task: str) -> list[Command]:
        if task in self.members:
            self.members[task].live = True
        return [Send(task, self.pending_requests[task])] if task in self.pending_requests else []

    def on_left(self, task: str, now: float) -> list[Command]:
        if task not in self.members or self.is_set_final:
            return []
        if self.step == "updates" and task not in self.pending_requests:  # its update stays in the sum
            self.members[task].live = False
        else:
            self._drop_member(task, "")
        return self._advance(now)

    def on_timer(self, now: float) -> list[Command]:
        retries: list[Command] = []
        if self.retry_at is not None and now >= self.retry_at:
            retries = [
                Send(task, self.pending_requests[task]) for task in self.busy_members if task in self.pending_requests
            ]
            self.retry_at = None
        return [*retries, *self._advance(now)]

    def wake_time(self) -> float | None:
        deadlines = self.closing_policy.wake_times() if self.busy and not self.is_set_final else ()
        return earliest([self.retry_at, *deadlines])

    def waiting(self) -> Waiting | None:
        if self.step not in _AWAITED_BY_STEP:
            return None
        answer_count = len(self.members) - len(self.pending_requests)
        needed_count = len(self.members)
        awaited_tasks = tuple(self.pending_requests)
        if self.is_set_final:
            incomplete_groups = {
                index for index, group in enumerate(self.groups) if len(group.revealed_shares) < group.threshold
            }
            answer_count = sum(min(len(group.revealed_shares), group.threshold) for group in self.groups)
            needed_count = sum(group.threshold for group in self.groups)
            awaited_tasks = tuple(task for task in awaited_tasks if self.members[task].group in incomplete_groups)
        return Waiting(
            _AWAITED_BY_STEP[self.step], answer_count, needed_count, awaited_tasks, self.closing_policy.opened_at
        )

    def status_note(self) -> str:
        clipping_notes = []
        if self.last_clipped_round:
            clipping_notes.append(
                f"round {self.last_clipped_round} had changes above {self.bound:g}, which were cut; "
                "raise privacy.secure_aggregation.bound"
            )
        busy_notes = [
            f"{task}: {reason}" for task, reason in self.busy_members.items() if task in self.pending_requests
        ]
        declined_notes = [f"the last sum lacks {task}: {reason}" for task, reason in self.declined.items()]
        return "; ".join([*clipping_notes, *busy_notes, *declined_notes][:4])  # the first few keep it short

    # -- answers ---------------------------------------------------------------------------

    def _receive_answer(self, task: str, answer: Answer, refs: dict[str, Ref], now: float) -> list[Command]:
        member = self.members[task]
        commands: list[Command] = []
        match self.pending_requests[task], answer:
            case _, Declined():
                self._on_declined(task, answer, now)
                return []
            case KeyRequest(), KeyOffer() if answer.keys.slot == member.slot:
                member.offer = answer
            case ShareRequest(group=group_keys), SealedShares(shares=shares) if shares.keys() == _slots_of(group_keys):
                member.shares = shares
            case MaskRequest(scale=scale), MaskedUpdate(masked=masked):
                self.sum = total = Handle(f"masked{self._attempt_counter}")
                self.running_additions += 1
                commands = [
                    RunOpWithArgument(
                        "add_masked",
                        {"sum": total, "add": masked, **refs},
                        ("secure", self._attempt_counter, task),
                        into={"sum": total},
                        argument=scale,
                    )
                ]
            case UnmaskRequest(), RevealedShares(shares=shares) if shares.keys() == {
                *self.groups[member.group].sharing_slots
            }:
                self.groups[member.group].revealed_shares[member.slot] = shares
                has_enough_shares = all(len(group.revealed_shares) >= group.threshold for group in self.groups)
                if self.step == "reveal" and has_enough_shares:
                    commands = [self._unmask_op(refs)]
            case (KeyRequest(), KeyOffer()) | (ShareRequest(), SealedShares()) | (UnmaskRequest(), RevealedShares()):
                self._drop_member(task, "its answer names the wrong slots")
                return [BAD_UPDATE]
            case _:  # a second copy of its answer to an earlier step
                return []
        del self.pending_requests[task]
        self.closing_policy.record_arrival(now)
        return commands

    def _on_declined(self, task: str, answer: Declined, now: float) -> None:
        reason = " ".join(answer.reason.split())[:300]
        if answer.kind == "busy":
            self.busy_members[task] = reason
            self.retry_at = self.retry_at or now + RETRY_S
        elif answer.kind == "opened" and not self.is_set_final:
            # The member has already helped to unmask a sum of this round, and a second sum could reveal an update.
            self._end_attempt(AggregationFailed(f"{task}: {reason}"))
        else:
            self._drop_member(task, "" if answer.kind == "lost" else reason)

    def _drop_member(self, task: str, reason: str) -> None:
        self.pending_requests.pop(task, None)
        self.dropped[task] = reason
        if not self.is_set_final:
            del self.members[task]

    # -- steps -----------------------------------------------------------------------------

    def _has_enough_members(self, tasks: Collection[str]) -> bool:
        """Whether the attempt can go on with these members alone."""
        sizes = Counter(self.members[task].group for task in tasks if self.members[task].live or self.is_set_final)
        return sizes.total() >= MIN_GROUP_SIZE and all(
            sizes[index] >= group.threshold for index, group in enumerate(self.groups)
        )

    def _advance(self, now: float) -> list[Command]:
        """Begin the next step if the current one is complete, or end the attempt if too few members are left."""
        if self.step == "reveal" and not self._has_enough_members(self.members.keys() - self.dropped.keys()):
            missing_text = "; ".join(
                f"{task}: {reason or 'it has lost its shares'}"
                for task, reason in self.dropped.items()
                if task in self.members
            )
            self._end_attempt(
                AggregationFailed(
                    "too few nodes can help to unmask the sum, "
                    f"and a second sum could reveal an update ({missing_text[:1000]})"
                )
            )
        if not self.busy or self.is_set_final:
            return []
        if not self._has_enough_members(self.members):
            self._end_attempt(AttemptAbandoned(self.dropped))
            return []
        answered = {task: member for task, member in self.members.items() if task not in self.pending_requests}
        all_answered = not self.pending_requests
        decision = self.closing_policy.decide(now, len(answered), len(self.members), all_answered)
        if decision == "open" or self.running_additions or not self._has_enough_members(answered):
            return []
        self.members = answered
        next_step_after = {"keys": self._form_groups, "shares": self._forward_shares, "updates": self._finalise_set}
        return next_step_after[self.step](now)

    def _begin_step(self, step: AttemptStep, requests: Mapping[str, Request], now: float) -> list[Command]:
        self.step = step
        self.pending_requests = dict(requests)
        self.busy_members = {}
        self.closing_policy = RoundClosingPolicy(self.closing_policy.stragglers)
        self.closing_policy.open(now, len(requests))
        return [Send(task, request) for task, request in requests.items()]

    def _form_groups(self, now: float) -> list[Command]:
        """Assign the members to groups round-robin, and ask for their shares.

        That way the loss of one local network takes only a few members from each group, and the members that evaluate
        are spread evenly.
        """
        # The members that evaluate come first.
        self.members = dict(sorted(self.members.items(), key=lambda item: not item[1].as_contributor(None).evaluates))
        offers = {task: member.offer for task, member in self.members.items() if member.offer is not None}
        self.model = Counter(offer.model for offer in offers.values()).most_common(1)[0][0]
        if mismatched_tasks := [task for task, offer in offers.items() if offer.model != self.model]:
            for task in mismatched_tasks:
                self._drop_member(task, "it has trained from other weights")
            return self._advance(now)
        count = group_count(len(offers))
        keys = tuple(offer.keys for offer in offers.values())
        self.groups = [MaskingGroup(keys[index::count]) for index in range(count)]
        for index, member in enumerate(self.members.values()):
            member.group = index % count
        requests = {
            task: ShareRequest(self.attempt, self.groups[member.group].keys) for task, member in self.members.items()
        }
        return self._begin_step("shares", requests, now)

    def _forward_shares(self, now: float) -> list[Command]:
        by_slot = {member.slot: member for member in self.members.values()}
        metrics = safe_metrics(self._contributors(None))
        self.scale = EncodingScale(len(by_slot), max(1, sum(member.examples for member in by_slot.values())), metrics)
        for group in self.groups:
            group.sharing_slots = tuple(keys.slot for keys in group.keys if keys.slot in by_slot)
        examples = [{slot: by_slot[slot].examples for slot in group.sharing_slots} for group in self.groups]
        requests = {}
        for task, member in self.members.items():
            shares = {owner: by_slot[owner].shares[member.slot] for owner in self.groups[member.group].sharing_slots}
            requests[task] = MaskRequest(self.attempt, shares, self.scale, examples[member.group])
        for member in by_slot.values():
            member.shares = {}
        return self._begin_step("updates", requests, now)

    def _contributors(self, summed_metrics: Collection[str] | None) -> list[list[Contributor]]:
        groups: list[list[Contributor]] = [[] for _ in self.groups]
        for member in self.members.values():
            groups[member.group].append(member.as_contributor(summed_metrics))
        return groups

    def _hides_metrics(self) -> bool:
        """Whether each metric in the masked sum still has enough contributors after the drop-outs."""
        assert self.scale is not None
        # Checkpoints of an earlier version did not keep the offers.
        if any(member.offer is None for member in self.members.values()):
            return False
        groups = self._contributors(frozenset(self.scale.metrics))
        summed_metrics = {name for group in groups for member in group for name in member.metrics}
        return summed_metrics == set(safe_metrics(groups))

    def _restart(self, now: float) -> list[Command]:
        """Start a new attempt among the members that have sent their updates.

        No share was revealed, so the masked updates of this attempt can never be unmasked.
        """
        ready = {task: (member.slot, member.examples) for task, member in self.members.items() if member.live}
        dropped = self.dropped
        round_number, view, incarnation, _ = self.attempt
        requests = self.begin_attempt(round_number, (view, incarnation), self.checkpoint_label, ready, now)
        self.dropped = dropped
        return requests

    def _finalise_set(self, now: float) -> list[Command]:
        """Fix the set of members in the sum, save a checkpoint, and ask for the shares that unmask it."""
        if not self._hides_metrics():
            return self._restart(now)
        for member in self.members.values():
            member.offer = None
        slots = {member.slot for member in self.members.values()}
        for group in self.groups:
            group.counted_slots = tuple(slot for slot in group.sharing_slots if slot in slots)
        requests = {
            task: UnmaskRequest(self.attempt, self.groups[member.group].counted_slots)
            for task, member in self.members.items()
        }
        return [SaveCheckpoint(self.checkpoint_label), *self._begin_step("reveal", requests, now)]

    def _unmask_op(self, refs: dict[str, Ref]) -> RunOp:
        assert self.sum is not None
        self.step = "unmask"
        params: OpParams = {
            "bound": self.bound,
            "model": self.model,
            "examples": sum(member.examples for member in self.members.values()),
        }
        # Copy the groups, because more shares may arrive while the op runs.
        groups = [replace(group, revealed_shares=dict(group.revealed_shares)) for group in self.groups]
        return RunOpWithArgument(
            "unmask",
            {"sum": self.sum, **refs},
            ("secure", self._attempt_counter),
            params,
            argument=(self.attempt, self.scale, groups),
        )

    def _end_attempt(self, outcome: SumUnmasked | AttemptAbandoned | AggregationFailed) -> None:
        self.reset()
        self.outcome = outcome


class SecureClientChannel(Struct):
    """A member's side. It holds the update back, and passes the head's requests to the op that has the secrets."""

    slot: int
    bound: float
    update: LocalUpdate | None = None
    tensors: dict[str, Ref] = field(default_factory=dict)

    @classmethod
    def from_job(cls, job: JobFile, slot: int) -> SecureClientChannel | UnsetType:
        return cls(slot, job.privacy.secure.bound) if job.privacy.secure else UNSET

    def hold(self, update: LocalUpdate, trained: Ref | None, base: Ref) -> None:
        """Keep an update until a head asks for it.

        `base` is the weights before training. `trained` is those after it, or None in a round that only evaluates.
        """
        if trained is not None:  # a masked metric takes many bytes, so only the job's result gets baselines
            metrics = replace(update.metrics, evaluation=without_baselines(update.metrics.evaluation))
            update = replace(update, metrics=metrics)
        self.update = update
        self.tensors = {} if trained is None else {"weights": trained, "like": base}

    def release(self) -> None:
        self.update = None
        self.tensors = {}

    def handle(self, event: Event) -> list[Command] | None:
        """Handle a request or the result of its op. Return None for any other event."""
        match event:
            case Delivered(head, request) if isinstance(request, Request):
                # Only masking works on the tensors. The param "masks" tells that to the estimate of the op's cost.
                is_mask_request = isinstance(request, MaskRequest)
                params: OpParams = {"slot": self.slot, "bound": self.bound, "head": head, "masks": int(is_mask_request)}
                return [
                    RunOpWithArgument(
                        "answer_head",
                        self.tensors if is_mask_request else {},
                        ("answered", head, *request.attempt),
                        params,
                        argument=(request, self.update),
                    )
                ]
            case OpCompleted(
                ("answered", str(head), int(round_number), int(view), int(incarnation), int(count)), refs, result=answer
            ):
                if isinstance(answer, RevealedShares) and self.update is not None and self.update.round == round_number:
                    self.release()
                # The op returns a masked update as its output `masked`, and any other answer as its result.
                return [Send(head, answer or MaskedUpdate((round_number, view, incarnation, count), refs["masked"]))]
            case OpFailed(("answered", str(head), int(round_number), int(view), int(incarnation), int(count)), reason):
                return [Send(head, Declined((round_number, view, incarnation, count), "failed", reason))]
        return None
