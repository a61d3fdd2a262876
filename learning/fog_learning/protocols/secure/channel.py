"""Both ends of secure aggregation, as parts of a machine's state. Pure, and without any secret of a member.

The protocol around it calls the nodes and waits for them as usual, but a node only reports that its update is ready. When the round closes, the
server's channel is busy with an attempt among the ready nodes, and then has an `outcome`. It keeps two of the four crash rules of ADR 66: the set
and the masked sum are in a replicated checkpoint before it asks for shares, and a set that was named is final.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final, Literal

from msgspec import UNSET, Struct, UnsetType, field

from fog_common.runtime.machine import Command, Delivered, Event, Failed, Handle, Measure, OpNumbers, Ran, Ref, Run, RunOn, Save, Send, Waiting
from fog_learning.job.privacy import SMALLEST_GROUP
from fog_learning.job.sections import JobFile
from fog_learning.protocols.rounds.quorum_and_deadline import Closing
from fog_learning.protocols.secure.messages import (
    Answer,
    Attempt,
    Declined,
    Group,
    KeyOffer,
    KeyRequest,
    MaskedUpdate,
    MaskRequest,
    Metrics,
    OwnUpdate,
    Request,
    RevealedShares,
    Scale,
    SealedShares,
    ShareRequest,
    UnmaskRequest,
)
from fog_learning.protocols.secure.metric_choice import TRAINING, Contributor, safe_metrics
from fog_learning.protocols.secure.row_share import group_count

CUT: Final = "train_cut_values"
"""Among the metrics of a round in which changes exceeded `bound`: how many did."""
RETRY_S: Final = 5.0
"""Time after which a busy member is asked again."""
TOO_FEW: Final = f"nodes with an update (secure aggregation needs {SMALLEST_GROUP})"

Step = Literal["idle", "keys", "shares", "updates", "reveal", "unmask"]
_AWAITED: Final = {"keys": "keys", "shares": "encrypted shares", "updates": "masked updates", "reveal": "shares to unmask the sum"}


class Opened(Struct, frozen=True, tag=True):
    """The mean of the members' updates."""

    members: tuple[str, ...]
    weights: Ref | None
    """None in a round that only evaluates."""
    metrics: Metrics
    declined: dict[str, str] = {}
    """Task -> why it is not among the members, for those that have given a reason."""


class Abandoned(Struct, frozen=True, tag=True):
    """Too many members dropped out before a set was named, so another attempt is safe."""

    dropped: dict[str, str]
    """Task -> why it cannot take part; '' if it should be called again."""


class Broken(Struct, frozen=True, tag=True):
    """The round has no sum, and may not be tried again."""

    why: str


class Member(Struct):
    slot: int
    examples: int
    live: bool = True
    offer: KeyOffer | None = None
    """Until the set is named."""
    shares: dict[int, bytes] = field(default_factory=dict)
    group: int = 0

    def contributor(self, summed: Collection[str] | None) -> Contributor:
        """summed: the metrics that the sum holds; None: all."""
        assert self.offer is not None
        names = frozenset(name for name in self.offer.metrics if self.examples or not name.startswith(TRAINING))
        return Contributor(names if summed is None else names.intersection(summed), frozenset(self.offer.classes))


class SecureServerChannel(Struct):
    """Runs the four steps of one attempt at a time, and keeps its outcome until the protocol takes it."""

    bound: float
    closing: Closing
    """The job's quorum and deadline apply to each step."""
    step: Step = "idle"
    attempt: Attempt = (0, 0, 0, 0)
    label: int = 0
    members: dict[str, Member] = field(default_factory=dict)
    """By task: those that were asked in this step, and have not dropped out."""
    asked: dict[str, Request] = field(default_factory=dict)
    """The requests without an answer."""
    dropped: dict[str, str] = field(default_factory=dict)
    groups: list[Group] = field(default_factory=list)
    model: str = ""
    scale: Scale | None = None
    sum: Ref | None = None
    """Of the masked updates of all groups."""
    adding: int = 0
    retry: dict[str, str] = field(default_factory=dict)
    """Busy member -> its reason."""
    retry_at: float | None = None
    outcome: Opened | Abandoned | Broken | None = None
    cut_in: int = 0
    """The last round in which values were cut."""
    declined: dict[str, str] = field(default_factory=dict)
    """As in the last Opened."""

    @classmethod
    def of(cls, job: JobFile) -> SecureServerChannel | UnsetType:
        return cls(job.privacy.secure.bound, Closing(job.stragglers)) if job.privacy.secure else UNSET

    @property
    def busy(self) -> bool:
        return self.step != "idle"

    @property
    def named(self) -> bool:
        """Whether the set is final. A sum over another set would differ from this one by single updates, whatever the masks."""
        return self.step in ("reveal", "unmask")

    def close(self, number: int, instance: tuple[int, int], label: int, ready: Mapping[str, tuple[int, int]], now: float) -> list[Command]:
        """Begin an attempt.

        Args:
            instance: (view, incarnation) of this head.
            label: Of the checkpoint that will hold the masked sum.
            ready: Task -> (slot, examples), of at least SMALLEST_GROUP members.
        """
        self.reset()
        self.attempt, self.label = (number, *instance, self.attempt[-1] + 1), label
        self.members = {task: Member(*ready[task]) for task in sorted(ready, key=ready.__getitem__)}
        return self._ask("keys", dict.fromkeys(self.members, KeyRequest(self.attempt)), now)

    def reset(self) -> None:
        self.step, self.sum, self.scale, self.adding, self.retry_at, self.outcome = "idle", None, None, 0, None, None
        self.members, self.asked, self.dropped, self.groups, self.retry = {}, {}, {}, [], {}

    def take_outcome(self) -> Opened | Abandoned | Broken | None:
        outcome, self.outcome = self.outcome, None
        return outcome

    @staticmethod
    def concerns(event: Event) -> bool:
        """Whether the event is one for `handle`."""
        return isinstance(event.message, Answer) if isinstance(event, Delivered) else isinstance(event, Ran | Failed) and event.tag[0] == "secure"

    def handle(self, event: Event, like: Ref | None, now: float) -> list[Command]:
        """Take an answer or the end of an op. like: the round's weights; None if it only evaluates."""
        refs = {} if like is None else {"like": like}
        match event:
            case Delivered(sender, answer) if answer.attempt == self.attempt and sender in self.asked:
                return [*self._hear(sender, answer, refs, now), *self._advance(now)]
            case Ran((_, count, *_)) | Failed((_, count, *_)) if count != self.attempt[-1] or not self.busy:
                pass
            case Ran((_, _), outputs, _, _, metrics):
                self.cut_in = self.attempt[0] if CUT in metrics.training else self.cut_in
                self.declined = {task: why for task, why in self.dropped.items() if why and task not in self.members}
                self._end(Opened(tuple(self.members), outputs.get("weights"), metrics, self.declined))
            case Failed((_, _), why):
                self._end(Broken(why))
            case Ran((_, _, str(task))) | Failed((_, _, str(task))):
                self.adding -= 1
                if isinstance(event, Failed):
                    self._drop(task, f"its masked update was refused: {event.why}")
                return self._advance(now)
        return []

    def joined(self, task: str) -> list[Command]:
        if task in self.members:
            self.members[task].live = True
        return [Send(task, self.asked[task])] if task in self.asked else []

    def left(self, task: str, now: float) -> list[Command]:
        if task not in self.members or self.named:
            return []
        if self.step == "updates" and task not in self.asked:  # its update stays in the sum
            self.members[task].live = False
        else:
            self._drop(task, "")
        return self._advance(now)

    def woke(self, now: float) -> list[Command]:
        again: list[Command] = []
        if self.retry_at is not None and now >= self.retry_at:
            again, self.retry_at = [Send(task, self.asked[task]) for task in self.retry if task in self.asked], None
        return [*again, *self._advance(now)]

    def wakes_at(self) -> float | None:
        deadlines = self.closing.wakes_at() if self.busy and not self.named else ()
        return min((at for at in (self.retry_at, *deadlines) if at is not None), default=None)

    def waiting(self) -> Waiting | None:
        if self.step not in _AWAITED:
            return None
        have, need, who = len(self.members) - len(self.asked), len(self.members), tuple(self.asked)
        if self.named:
            short = {index for index, group in enumerate(self.groups) if len(group.revealed) < group.threshold}
            have = sum(min(len(group.revealed), group.threshold) for group in self.groups)
            need, who = sum(group.threshold for group in self.groups), tuple(task for task in who if self.members[task].group in short)
        return Waiting(_AWAITED[self.step], have, need, who, self.closing.opened_at)

    def note(self) -> str:
        cut = [f"round {self.cut_in} had changes above {self.bound:g}, which were cut; raise privacy.secure_aggregation.bound"] if self.cut_in else []
        busy = [f"{task}: {why}" for task, why in self.retry.items() if task in self.asked]
        return "; ".join([*cut, *busy, *(f"the last sum lacks {task}: {why}" for task, why in self.declined.items())][:4])

    # -- answers ---------------------------------------------------------------------------

    def _hear(self, task: str, answer: Answer, refs: dict[str, Ref], now: float) -> list[Command]:
        member, commands = self.members[task], list[Command]()
        match self.asked[task], answer:
            case _, Declined():
                self._declined(task, answer, now)
                return []
            case KeyRequest(), KeyOffer() if answer.keys.slot == member.slot:
                member.offer = answer
            case ShareRequest(group=keys), SealedShares(shares=shares) if shares.keys() == {each.slot for each in keys}:
                member.shares = shares
            case MaskRequest(scale=scale), MaskedUpdate(masked=masked):
                self.sum = total = Handle(f"masked{self.attempt[-1]}")
                self.adding += 1
                commands = [RunOn("add_masked", {"sum": total, "add": masked, **refs}, ("secure", self.attempt[-1], task), {}, {"sum": total}, scale)]
            case UnmaskRequest(), RevealedShares(shares=shares) if shares.keys() == {*self.groups[member.group].sharing}:
                self.groups[member.group].revealed[member.slot] = shares
                if self.step == "reveal" and all(len(group.revealed) >= group.threshold for group in self.groups):
                    commands = [self._unmask(refs)]
            case (KeyRequest(), KeyOffer()) | (ShareRequest(), SealedShares()) | (UnmaskRequest(), RevealedShares()):
                self._drop(task, "its answer names the wrong slots")
                return [Measure("updates", 1, "bad")]
            case _:  # a second copy of its answer to an earlier step
                return []
        del self.asked[task]
        self.closing.arrived(now)
        return commands

    def _declined(self, task: str, answer: Declined, now: float) -> None:
        why = " ".join(answer.why.split())[:300]
        if answer.kind == "busy":
            self.retry[task], self.retry_at = why, self.retry_at or now + RETRY_S
        elif answer.kind == "opened" and not self.named:
            self._end(Broken(f"{task}: {why}"))
        else:
            self._drop(task, "" if answer.kind == "lost" else why)

    def _drop(self, task: str, why: str) -> None:
        self.asked.pop(task, None)
        self.dropped[task] = why
        if not self.named:
            del self.members[task]

    # -- steps -----------------------------------------------------------------------------

    def _suffice(self, tasks: Collection[str]) -> bool:
        """Whether the attempt can go on with these members alone."""
        sizes = Counter(self.members[task].group for task in tasks if self.members[task].live or self.named)
        return sizes.total() >= SMALLEST_GROUP and all(sizes[index] >= group.threshold for index, group in enumerate(self.groups))

    def _advance(self, now: float) -> list[Command]:
        if self.step == "reveal" and not self._suffice(self.members.keys() - self.dropped.keys()):
            lacking = "; ".join(f"{task}: {why or 'it has lost its shares'}" for task, why in self.dropped.items() if task in self.members)
            self._end(Broken(f"too few nodes can help to unmask the sum, and a second sum could reveal an update ({lacking[:1000]})"))
        if not self.busy or self.named:
            return []
        if not self._suffice(self.members):
            self._end(Abandoned(self.dropped))
            return []
        answered = {task: member for task, member in self.members.items() if task not in self.asked}
        if self.closing.offer(now, len(answered), len(self.members), not self.asked) == "open" or self.adding or not self._suffice(answered):
            return []
        self.members = answered
        return {"keys": self._form_groups, "shares": self._pass_shares, "updates": self._name_set}[self.step](now)

    def _ask(self, step: Step, requests: Mapping[str, Request], now: float) -> list[Command]:
        self.step, self.asked, self.retry, self.closing = step, dict(requests), {}, Closing(self.closing.stragglers)
        self.closing.open(now, len(requests))
        return [Send(task, request) for task, request in requests.items()]

    def _form_groups(self, now: float) -> list[Command]:
        """Deal the members out in turn, so that the loss of one site takes a few from each group, and each gets its part of those that evaluate."""
        self.members = dict(sorted(self.members.items(), key=lambda item: not item[1].contributor(None).evaluates))
        offers = {task: member.offer for task, member in self.members.items() if member.offer is not None}
        self.model = Counter(offer.model for offer in offers.values()).most_common(1)[0][0]
        if others := [task for task, offer in offers.items() if offer.model != self.model]:
            for task in others:
                self._drop(task, "it has trained from other weights")
            return self._advance(now)
        count, keys = group_count(len(offers)), tuple(offer.keys for offer in offers.values())
        self.groups = [Group(keys[index::count]) for index in range(count)]
        for index, member in enumerate(self.members.values()):
            member.group = index % count
        return self._ask("shares", {task: ShareRequest(self.attempt, self.groups[member.group].keys) for task, member in self.members.items()}, now)

    def _pass_shares(self, now: float) -> list[Command]:
        by_slot = {member.slot: member for member in self.members.values()}
        metrics = safe_metrics(self._contributors(None))
        self.scale = Scale(len(by_slot), max(1, sum(member.examples for member in by_slot.values())), metrics)
        for group in self.groups:
            group.sharing = tuple(each.slot for each in group.keys if each.slot in by_slot)
        examples = [{slot: by_slot[slot].examples for slot in group.sharing} for group in self.groups]
        requests = {}
        for task, member in self.members.items():
            shares = {owner: by_slot[owner].shares[member.slot] for owner in self.groups[member.group].sharing}
            requests[task] = MaskRequest(self.attempt, shares, self.scale, examples[member.group])
        for member in by_slot.values():
            member.shares = {}
        return self._ask("updates", requests, now)

    def _contributors(self, summed: Collection[str] | None) -> list[list[Contributor]]:
        groups: list[list[Contributor]] = [[] for _ in self.groups]
        for member in self.members.values():
            groups[member.group].append(member.contributor(summed))
        return groups

    def _hides_metrics(self) -> bool:
        """Whether each metric in the masked sum still has enough contributors after the drop-outs."""
        assert self.scale is not None
        if any(member.offer is None for member in self.members.values()):  # the state of a version that did not keep them
            return False
        groups = self._contributors(frozenset(self.scale.metrics))
        return {name for group in groups for member in group for name in member.metrics} == set(safe_metrics(groups))

    def _restart(self, now: float) -> list[Command]:
        """Begin anew among those that have sent their updates. No share was revealed, so these masked updates stay masked for ever."""
        ready = {task: (member.slot, member.examples) for task, member in self.members.items() if member.live}
        dropped, (number, view, incarnation, _) = self.dropped, self.attempt
        requests = self.close(number, (view, incarnation), self.label, ready, now)
        self.dropped = dropped
        return requests

    def _name_set(self, now: float) -> list[Command]:
        if not self._hides_metrics():
            return self._restart(now)
        for member in self.members.values():
            member.offer = None
        slots = {member.slot for member in self.members.values()}
        for group in self.groups:
            group.counted = tuple(slot for slot in group.sharing if slot in slots)
        requests = {task: UnmaskRequest(self.attempt, self.groups[member.group].counted) for task, member in self.members.items()}
        return [Save(self.label), *self._ask("reveal", requests, now)]

    def _unmask(self, refs: dict[str, Ref]) -> Run:
        assert self.sum is not None
        self.step = "unmask"
        numbers: OpNumbers = {"bound": self.bound, "model": self.model, "examples": sum(member.examples for member in self.members.values())}
        groups = [Group(group.keys, group.sharing, group.counted, dict(group.revealed)) for group in self.groups]  # more answers may come meanwhile
        return RunOn("unmask", {"sum": self.sum, **refs}, ("secure", self.attempt[-1]), numbers, argument=(self.attempt, self.scale, groups))

    def _end(self, outcome: Opened | Abandoned | Broken) -> None:
        self.reset()
        self.outcome = outcome


class SecureClientChannel(Struct):
    """Holds the node's update back, and passes the head's requests to the op that has the secrets."""

    slot: int
    bound: float
    update: OwnUpdate | None = None
    tensors: dict[str, Ref] = field(default_factory=dict)

    @classmethod
    def of(cls, job: JobFile, slot: int) -> SecureClientChannel | UnsetType:
        return cls(slot, job.privacy.secure.bound) if job.privacy.secure else UNSET

    def hold(self, update: OwnUpdate, trained: Ref | None, base: Ref) -> None:
        """Keep an update until a head asks for it. trained: None in a round that only evaluates."""
        self.update, self.tensors = update, {} if trained is None else {"weights": trained, "like": base}

    def release(self) -> None:
        self.update, self.tensors = None, {}

    def handle(self, event: Event) -> list[Command] | None:
        """Take a request or the end of its op; None for any other event."""
        match event:
            case Delivered(head, request) if isinstance(request, Request):
                masks = isinstance(request, MaskRequest)
                numbers: OpNumbers = {"slot": self.slot, "bound": self.bound, "head": head, "masks": int(masks)}
                return [
                    RunOn(
                        "answer_head", self.tensors if masks else {}, ("answered", head, *request.attempt), numbers, argument=(request, self.update)
                    )
                ]
            case Ran(("answered", str(head), int(number), int(view), int(incarnation), int(count)), refs, _, _, answer):
                if isinstance(answer, RevealedShares) and self.update is not None and self.update.round == number:
                    self.release()
                return [Send(head, answer or MaskedUpdate((number, view, incarnation, count), refs["masked"]))]
            case Failed(("answered", str(head), int(number), int(view), int(incarnation), int(count)), why):
                return [Send(head, Declined((number, view, incarnation, count), "failed", why))]
        return None
