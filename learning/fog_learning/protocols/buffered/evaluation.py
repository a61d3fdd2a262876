"""Federated evaluation beside asynchronous rounds, both sides. Pure.

The trainers never hold the same model, so the server sends the model of an evaluated round to all of them, and pools their answers. No round waits
for that. With compression the model is the reference, and travels as the changes since the evaluation before.
A trainer adds its personalised state as it is when the call comes. The last evaluation includes `adaptation`, and the slots that this holds out.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from msgspec import UNSET, Struct, UnsetType, field

from fog_common.runtime.machine import Cancel, Command, Delivered, Event, Failed, Numbers, OpNumbers, Ran, Ref, Rewound, Run, Send, Waiting
from fog_common.wire.text import printable
from fog_learning.compression.follower import Follower
from fog_learning.compression.messages import Delivery
from fog_learning.core.evaluation_sums import federated_numbers, first_metric
from fog_learning.core.op import FINAL
from fog_learning.core.round_log import Ledger
from fog_learning.job.sections import Adaptation, JobFile
from fog_learning.protocols.buffered.messages import SERVER, EvaluationAnswer, EvaluationCall
from fog_learning.protocols.rounds.adapted_metrics import adapted_name, adapted_numbers, adapting
from fog_learning.protocols.star.trainer import AVERAGING, TrainerOps

MOST_OPEN: Final = 8
"""Evaluations that wait for answers; each keeps a model in memory and in the server's checkpoint."""


class OpenEvaluation(Struct, omit_defaults=True):
    call: EvaluationCall
    weights: Ref
    since: float
    parts: dict[int, Numbers] = field(default_factory=dict)
    """By slot; {} for a trainer that has failed."""
    behind: dict[int, bool] = field(default_factory=dict)
    """Slots that were sent the whole model in place of the changes."""
    why: str = ""
    """The last failure."""
    held_out: int = 0
    """So many first slots take no part."""

    def among(self, slots: Iterable[int]) -> list[int]:
        return [slot for slot in slots if slot >= self.held_out]


class ServerEvaluations(Struct):
    """An evaluation ends when all live trainers have answered, after `evaluation.wait_s`, or when it is one too many. They end in order."""

    open: list[OpenEvaluation] = field(default_factory=list)
    digest: int = 0
    """Of the model of the newest call."""
    note: str = ""
    """For a person: the last round that not all trainers have evaluated, and why."""
    adaptation: Adaptation | UnsetType = UNSET

    @classmethod
    def of(cls, job: JobFile) -> ServerEvaluations | UnsetType:
        return cls(adaptation=job.adaptation or UNSET) if job.evaluation.where == "federated" else UNSET

    @property
    def held_out(self) -> int:
        return self.adaptation.held_out if self.adaptation else 0

    def begin(self, call: EvaluationCall, weights: Ref, tasks: Mapping[int, str], now: float, last: bool) -> list[Command]:
        self.open.append(OpenEvaluation(call, weights, now, held_out=0 if last else self.held_out))
        self.digest = call.model.digest
        return [Send(tasks[slot], call, newest=MOST_OPEN) for slot in self.open[-1].among(tasks)]

    def ask_again(self, tasks: Mapping[int, str]) -> list[Command]:
        """Repeat the unanswered calls of these slots, because they or the server are a new instance."""
        calls: list[Command] = []
        for each in self.open:
            for slot in each.among(sorted(tasks.keys() - each.parts.keys())):
                each.behind.pop(slot, None)
                calls.append(Send(tasks[slot], each.call, newest=MOST_OPEN))
        return calls

    def hear(self, slot: int, task: str, answer: EvaluationAnswer) -> list[Command]:
        """Take a trainer's first answer to an open call, and ignore any other."""
        each = next((each for each in self.open if (each.call.base, each.call.model.digest) == (answer.base, answer.digest)), None)
        if each is None or slot < each.held_out or slot in each.parts or (answer.behind and slot in each.behind):
            return []
        if answer.behind:
            each.behind[slot] = True
            return [Send(task, EvaluationCall(answer.base, Delivery(answer.digest, whole=each.weights)), newest=MOST_OPEN)]
        each.parts[slot] = answer.part
        if not answer.part:
            each.why = f"slot {slot}: {printable(answer.why, 200)}"
        return []

    def ended(self, ledger: Ledger, live: Collection[int], now: float) -> list[tuple[int, Numbers]]:
        """Remove the evaluations that wait no longer, and return the round and the pooled metrics of each."""
        results, wait_s = [], ledger.evaluation.wait_s
        while self.open:
            oldest = self.open[0]
            if oldest.parts and all(slot in oldest.parts for slot in oldest.among(live)):
                why = oldest.why
            elif now >= oldest.since + wait_s - 1e-9:
                why = f"no answer within {wait_s:g} s (evaluation.wait_s)"
            elif len(self.open) > MOST_OPEN:
                why = "the slowest nodes cannot keep up; raise evaluation.every"
            else:
                break
            number, parts = self.open.pop(0).call.base.version, {slot: part for slot, part in sorted(oldest.parts.items()) if part}
            if why:
                self.note = f"round {number} was evaluated on {len(parts)} of {len({*oldest.among(live), *oldest.parts})} nodes: {why}"
            if self.adaptation and number >= ledger.rounds:
                results.append((number, adapted_numbers(self.adaptation, parts)))
            else:
                results.append((number, federated_numbers(parts, ledger.metrics) if parts else {}))
        return results

    def waiting(self, ledger: Ledger, tasks: Mapping[int, str]) -> Waiting | None:
        """The wait for answers once the last round is closed; None before it. tasks: the live trainers by slot."""
        if ledger.over or not self.open or ledger.record(ledger.rounds) is None:
            return None
        oldest = self.open[0]
        who, have = tuple(tasks[slot] for slot in oldest.among(tasks) if slot not in oldest.parts), len(oldest.parts)
        until = oldest.since + ledger.evaluation.wait_s
        return Waiting("the evaluation", have, max(1, have + len(who)), who, oldest.since, until, "ends without them")


class TrainerEvaluations(Struct, omit_defaults=True):
    """Each call becomes an op at once, so that a slow trainer answers all of them between two trainings."""

    slot: int
    running: list[EvaluationCall] = field(default_factory=list)
    follower: Follower = field(default_factory=Follower)
    """With compression: the evaluated models, which are others than those that the trainer trains from."""
    ops: TrainerOps | UnsetType = UNSET
    adaptation: Adaptation | UnsetType = UNSET
    last: int = 0
    """The job's last round, if it has personalised models or adapts."""
    adapted: Numbers = field(default_factory=dict)
    """The scores of `adaptation`, whose ops run just before that of the last evaluation."""

    @classmethod
    def of(cls, job: JobFile, slot: int, ops: TrainerOps | UnsetType = UNSET) -> TrainerEvaluations | UnsetType:
        if job.evaluation.where != "federated":
            return UNSET
        return cls(
            slot, ops=ops, adaptation=job.adaptation or UNSET, last=job.train.rounds if ops or job.adaptation or job.evaluates_privately else 0
        )

    def step(self, event: Event, state: Ref | None) -> list[Command]:
        """Take any event of the trainer. state: its personalised state, or a Learner's `round.state`."""
        match event:
            case Rewound():  # the server asks a new instance again
                self.running, self.adapted = [], {}
            case Delivered(sender, EvaluationCall() as call) if sender == SERVER and not self._find(_name(call)):
                return self._begin(call, state)
            case Ran(("evaluation model", *name), refs, numbers) if found := self._find(tuple(name)):
                return self._evaluate(found, self.follower.followed(refs, numbers).weights, state)
            case Ran(("adapted", *name, steps), _, numbers) if self._find(tuple(name)) and (metric := first_metric(numbers)) is not None:
                self.adapted[adapted_name(int(steps))] = metric
            case Ran(("evaluation", *name), _, numbers) if found := self._find(tuple(name)):
                return [self._answer(found, {**self.adapted, **numbers})]
            case Failed(("adapted", *name, _), why) if found := self._find(tuple(name)):
                return [self._answer(found, {}, f"adaptation failed: {why}")]
            case Failed(("evaluation model" | "evaluation" as what, *name), why) if found := self._find(tuple(name)):
                if what == "evaluation model":
                    self.follower.failed()
                return [self._answer(found, {}, why, behind=what == "evaluation model" and found.model.whole is None)]
        return []

    def _find(self, name: tuple[str | int, ...]) -> EvaluationCall | None:
        return next((call for call in self.running if _name(call) == name), None)

    def _begin(self, call: EvaluationCall, state: Ref | None) -> list[Command]:
        ended, self.running = self.running[: 1 - MOST_OPEN], [*self.running[1 - MOST_OPEN :], call]
        cancelled: list[Command] = [Cancel((what, *_name(each))) for each in ended for what in ("evaluation model", "evaluation")]
        if not call.model.digest and call.model.whole is not None:
            return [*cancelled, *self._evaluate(call, call.model.whole, state)]
        self.follower.take(call.model)
        return [*cancelled, self.follower.follow(call.model.digest, ("evaluation model", *_name(call))) or self._answer(call, {}, behind=True)]

    def _evaluate(self, call: EvaluationCall, weights: Ref, state: Ref | None) -> list[Command]:
        refs = {"weights": weights} if state is None else {"weights": weights, "own": state}
        ops = self.ops or AVERAGING
        numbers: OpNumbers = {"slot": self.slot, **ops.numbers}
        first = adapting(self.adaptation, refs, ("adapted", *_name(call)), numbers) if call.base.version == self.last else []
        final = {FINAL: 1} if call.base.version == self.last else {}
        return [*first, Run(ops.rate, refs, ("evaluation", *_name(call)), {**numbers, **final})]

    def _answer(self, call: EvaluationCall, part: Numbers, why: str = "", behind: bool = False) -> Send:
        self.running.remove(call)
        self.adapted = {}
        return Send(SERVER, EvaluationAnswer(call.base, call.model.digest, part, printable(why, 200), behind), newest=2 * MOST_OPEN)


def _name(call: EvaluationCall) -> tuple[int, str, int]:
    return call.base.version, call.base.branch, call.model.digest
