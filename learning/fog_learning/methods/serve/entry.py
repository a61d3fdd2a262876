"""The task that answers on one node. Each request gets exactly one reply, at its deadline at the latest.

One batch is computed at a time; requests that come meanwhile make the next one. Loading and shadowing run aside, so that no batch waits for them.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec import Struct, field

from fog_common.runtime.machine import Command, Delivered, Event, Failed, Machine, Ran, Ref, RunOn, Send, WakeAt, Woke
from fog_common.runtime.serving_events import Deployed, Dismissed, Offering, Requested, Respond
from fog_common.telemetry.inference_counters import ROWS, count_request, observe
from fog_common.wire.serving.deployment import ServingState, ShadowCounts
from fog_learning.core.op import TOUCH_FLOPS
from fog_learning.methods.serve.backlog import Admitted, Caller, RequestQueue
from fog_learning.methods.serve.plan import Plan
from fog_learning.methods.serve.versions import NodeVersions, RunningVersion
from fog_learning.serving.inference.checks import is_media, request_problem
from fog_learning.serving.inference.messages import InferAnswer, InferRefusal, InferReply, InferRequest, InferTensors, RefusalReason, tensor_bytes
from fog_learning.serving.inference.op_table import ShadowResult, ShadowTrial
from fog_learning.serving.inference.request_sample import AnsweredSample

COPIES: Final = 256
COPIES_BYTES: Final = 4 << 20
"""Of requests that wait for the budget, so that a burst counts, too. A single one may be larger."""
TIMES: Final = 1000
"""The p95s are of so many newest requests."""


class Shadowing(Struct):
    """Of one attempt."""

    attempt: int = 0
    pair: tuple[RunningVersion, RunningVersion] | None = None
    """(active, standby); None: nothing is shadowed now."""
    copies: RequestQueue = field(default_factory=RequestQueue)
    requests: int = 0
    agreed: float = 0.0
    """A request counts by the share of its rows, or long requests would hardly ever agree."""
    active_errors: int = 0
    standby_errors: int = 0
    skipped: int = 0
    active_s: list[float] = []
    standby_s: list[float] = []

    def compare(self, pair: tuple[RunningVersion, RunningVersion] | None) -> None:
        if pair != self.pair:
            self.pair, self.copies = pair, RequestQueue()

    def offer(self, admitted: Admitted) -> None:
        if self.pair is None or admitted.runner != self.pair[0]:
            return
        copies = self.copies
        if copies.waiting and (len(copies.waiting) >= COPIES or copies.size_bytes + admitted.size_bytes > COPIES_BYTES):
            self.skipped += 1
        else:
            copies.add(admitted)

    def begin(self, plan: Plan) -> RunOn:
        """The op for the oldest copy."""
        assert self.pair is not None
        (active, standby), (copy,) = self.pair, self.copies.take([0])
        assert active.session is not None and standby.session is not None
        return RunOn(
            "shadow",
            {"active": active.session, "standby": standby.session},
            ("shadow", self.attempt),
            {"flops": 2 * copy.rows * (active.flops + standby.flops)},
            argument=ShadowTrial(copy.request.inputs, plan.agree_by, plan.rtol, plan.atol, standby_first=self.requests % 2 == 1),
            aside=True,
        )

    def count(self, result: ShadowResult) -> None:
        self.requests += 1
        self.agreed += result.agreed
        self.active_errors += result.active_s is None
        self.standby_errors += result.standby_s is None
        if result.active_s is not None and result.standby_s is not None:
            self.active_s.append(result.active_s)
            self.standby_s.append(result.standby_s)
            del self.active_s[:-TIMES], self.standby_s[:-TIMES]

    def counts(self) -> ShadowCounts:
        return ShadowCounts(
            self.requests, int(self.agreed), self.active_errors, self.standby_errors, _p95(self.active_s), _p95(self.standby_s), self.skipped
        )


def _p95(seconds: list[float]) -> float:
    return sorted(seconds)[math.ceil(0.95 * len(seconds)) - 1] if seconds else 0.0


class KeptAnswer(Struct, frozen=True, array_like=True, gc=False):
    outputs: InferTensors
    version: int
    signature: bytes
    """As in RunningVersion."""
    until: float
    """Job time."""


class Remembered(Struct):
    """The newest answers to requests with an id, for repeats.

    The user who holds the most gives way. Otherwise the clients of HTTP would push out the answers of those who wait for the broker to return,
    which are the ones that will be asked for again.
    """

    answers: dict[str, dict[str, KeptAnswer]] = {}
    """By Caller.user and Caller.key, oldest first."""
    size_bytes: dict[str, int] = {}
    """By Caller.user."""

    def recall(self, caller: Caller, signature: bytes, now: float) -> KeptAnswer | None:
        """signature: of the version that would answer now. The client reads the outputs by it, so an answer of another one does not count."""
        kept = self.answers.get(caller.user, {}).get(caller.key)
        return kept if kept is not None and kept.signature == signature and now < kept.until else None

    def keep(self, plan: Plan, caller: Caller, answer: KeptAnswer) -> None:
        user, key = caller.user, caller.key
        if key in self.answers.get(user, ()):
            self._forget(user, key)
        if (size := tensor_bytes(answer.outputs)) <= plan.remember_mb << 20:
            self.answers.setdefault(user, {})[key] = answer
            self.size_bytes[user] = self.size_bytes.get(user, 0) + size
        while sum(self.size_bytes.values()) > plan.remember_mb << 20:
            self._forget(max(self.size_bytes, key=self.size_bytes.__getitem__))
        if sum(map(len, self.answers.values())) > plan.remember:
            self._forget(max(self.answers, key=lambda each: len(self.answers[each])))

    def _forget(self, user: str, key: str = "") -> None:
        """key: '' for the user's oldest."""
        answers = self.answers[user]
        self.size_bytes[user] -= tensor_bytes(answers.pop(key or next(iter(answers))).outputs)
        if not answers:
            del self.answers[user], self.size_bytes[user]


class EntryTask(Machine, kw_only=True):
    plan: Plan
    versions: NodeVersions = field(default_factory=NodeVersions)
    queue: RequestQueue = field(default_factory=RequestQueue)
    batch: list[Admitted] = field(default_factory=list)
    """The requests that are being computed."""
    session: Ref | None = None
    """That computes them."""
    batches: int = 0
    interrupted: int = 0
    """Numbers of the newest batch, and of the newest that was interrupted."""
    began: float = 0.0
    remembered: Remembered = field(default_factory=Remembered)
    shadowing: Shadowing = field(default_factory=Shadowing)
    shadow_at: float | None = 0.0
    """Job time from which the budget allows the next shadowed request; None while one is computed."""
    retiring: bool = False
    """Requests or an op may still hold a version that was dropped."""
    alarm: float | None = None
    counters: dict[str, float] = field(default_factory=dict)
    answered: AnsweredSample = field(default_factory=AnsweredSample)

    def step(self, event: Event, now: float) -> list[Command]:
        idle = not (self.batch or self.queue.waiting)
        commands = self._take(event, now)
        if self.queue.waiting and not self.batch:
            commands += self._begin_batch(now, at_once=idle)
        if self.shadowing.copies.waiting and self.shadow_at is not None:
            if now >= self.shadow_at:
                self.shadow_at = None
                commands.append(self.shadowing.begin(self.plan))
            else:
                commands += self._wake(self.shadow_at)
        if self.retiring and not self._holds_dropped():
            commands += self._versions_changed(now)
        return commands

    def serving(self) -> ServingState:
        versions = self.versions
        failed = {version: why for version, (_, why) in versions.failed.items()}
        return ServingState(
            answering=versions.answering,
            loaded=tuple(sorted(versions.loaded)),
            loading=versions.loading[0].version if versions.loading else 0,
            failed=failed,
            attempt=versions.attempt,
            shadow=self.shadowing.counts(),
            comparing=self.shadow_at is None,
        )

    def counted(self) -> dict[str, float]:
        return self.counters

    def take_answered(self, most: int) -> AnsweredSample:
        answered, self.answered = self.answered, AnsweredSample(most, self.answered.serial)
        return answered

    def _take(self, event: Event, now: float) -> list[Command]:
        match event:
            case Requested(ticket, request):
                return self._admit(ticket, request, now, event.user)
            case Ran() | Failed():
                return self._ended(event, now)
            case Delivered(sender, InferRequest() as request):
                return self._admit(sender, request, now)
            case Woke():
                self.alarm = None
                return [*self._expire(now), *self._interrupt()]
            case Deployed(deployment):
                self.versions.deploy(deployment)
                return self._versions_changed(now)
            case Dismissed():
                commands = [
                    self._give_up(each, "not_ready", "the node is shutting down this service; try another node") for each in list(self._open())
                ]
                self.queue.remove(lambda each: True)
                return commands
        return []

    def _ended(self, event: Ran | Failed, now: float) -> list[Command]:
        match event:
            case Ran(("infer",)):
                return self._end_batch(event.result, now)
            case Failed(("infer",), why):
                return self._end_batch([InferRefusal("failed", why)] * len(self.batch), now)
            case Ran(("interrupt", _)) | Failed(("interrupt", _)):
                return []
            case Ran(("load",), refs):
                self.versions.end_load(event.result, refs.get("session"))
            case Failed(("load",), why):
                self.versions.end_load(why, None)
            case _:
                result, seconds = (event.result, event.seconds) if isinstance(event, Ran) else (ShadowResult(0.0, 0.0, None), 1.0)
                self.shadow_at = now + seconds * (1 / self.plan.shadow_budget - 1)
                if event.tag == ("shadow", self.shadowing.attempt):
                    self.shadowing.count(result)
                return []
        return self._versions_changed(now)

    # -- requests --------------------------------------------------------------------------

    def _admit(self, to: int | str, request: InferRequest, now: float, device: str = "") -> list[Command]:
        plan, queue, size = self.plan, self.queue, tensor_bytes(request.inputs)
        caller = Caller(to, request.id, request.digest() if request.id else "", device)
        if size > plan.request_bytes:
            return [self._refuse(caller, "too_large", f"the inputs have {size} bytes, but the limit is {plan.request_bytes}; send fewer rows")]
        if (held := self.versions.loaded.get(request.version or self.versions.answering)) is None:
            return [self._refuse(caller, *self._absent(request.version))]
        release, runner = held
        if caller.id and (kept := self.remembered.recall(caller, runner.signature, now)) is not None:
            return [self._repeat(caller, kept)]
        if problem := request_problem(request, release.export.signature):
            return [self._refuse(caller, "bad_input", problem)]
        if len(queue.waiting) >= plan.queue_requests or queue.size_bytes + size > plan.queue_bytes:
            return [self._refuse(caller, "queue_full", "the node's queue is full; try again later")]
        due = now + (request.deadline_s if 0 < request.deadline_s < plan.deadline_s else plan.deadline_s)
        rows = request.inputs[0].shape[0] if runner.batches else 1
        queue.add(Admitted(caller, request, runner, rows, size, now, due, media=is_media(request.inputs, release.export.signature)))
        return self._wake(due)

    def _absent(self, version: int) -> tuple[RefusalReason, str]:
        """Why a version that is not loaded does not answer; 0: why none does."""
        wanted = [release.version for release in self.versions.wanted]
        if not wanted:
            return "not_ready", "the node has no model yet; try again later"
        version = version or wanted[0]
        if version in self.versions.failed:
            return "not_ready", f"version {version} cannot run on this node: {self.versions.failed[version][1]}"
        if version in wanted:
            return "not_ready", f"version {version} is not loaded yet; try again later"
        return "not_found", f"this node has no version {version}, only {', '.join(map(str, sorted({*wanted, *self.versions.loaded})))}"

    def _begin_batch(self, now: float, at_once: bool) -> list[Command]:
        if (first := self._first(now)) is None:
            return []
        indices, full = self.queue.next_batch(self._most_rows(first), first)
        if self.plan.batch_wait_s and not (at_once or full):
            until = min(each.came + min(self.plan.batch_wait_s, (each.due - each.came) / 2) for each in self.queue.waiting)
            if now < until:
                return self._wake(until)
        self.batch, self.began = self.queue.take(indices), now
        self.batches += 1
        return self._run(now)

    def _first(self, now: float) -> int | None:
        """Index of the oldest request in the queue that can be computed now."""
        return 0

    def _most_rows(self, first: int) -> int:
        """Of a batch that begins with the request at this index."""
        return self._max_batch

    @property
    def _max_batch(self) -> int:
        deployment = self.versions.deployment
        return min(self.plan.max_batch, (deployment and deployment.max_batch) or self.plan.max_batch)

    def _run(self, now: float) -> list[Command]:
        self.session = self.batch[0].runner.session
        return [self._infer()]

    def _infer(self) -> RunOn:
        """The op that takes the batch through a whole model."""
        assert self.session is not None
        flops, inputs = self.batch[0].runner.flops * sum(each.rows for each in self.batch), [each.request.inputs for each in self.batch]
        flops = 0.0 if self.batch[0].media else flops  # unknown, so that the thread of the server never decodes
        return RunOn(
            "infer", {"session": self.session}, ("infer",), {"flops": flops, "batch": self.batches, "max_batch": self._max_batch}, argument=inputs
        )

    def _interrupt(self) -> list[Command]:
        """End a batch for which no request waits any more."""
        if self.session is None or self.interrupted == self.batches or not all(each.refused for each in self.batch):
            return []
        self.interrupted = self.batches
        return [RunOn("interrupt", {"session": self.session}, ("interrupt", self.batches), {"flops": 0}, argument=self.batches, aside=True)]

    def _end_batch(self, results: list[InferTensors | InferRefusal], now: float, end: str = "last") -> list[Command]:
        """end: as which the rows count."""
        commands = self._expire_if_due(now)
        batch, self.batch, self.session = self.batch, [], None
        pairs = list(zip(batch, results, strict=True))
        self._count_rows(end, sum(each.rows for each, result in pairs if not (each.refused or isinstance(result, InferRefusal))))
        return commands + self._finish(pairs, self.began, now)

    def _count_rows(self, end: str, count: int) -> None:
        self.counters[ROWS[end]] = self.counters.get(ROWS[end], 0.0) + count

    def _finish(self, results: Sequence[tuple[Admitted, InferTensors | InferRefusal]], began: float, now: float) -> list[Command]:
        """Reply to requests that were computed. began: time at which their batch began."""
        commands = []
        for admitted, result in results:
            if admitted.refused:
                continue
            if isinstance(result, InferRefusal):
                commands.append(self._refuse(admitted.caller, result.reason, result.why))
            else:
                commands.append(self._answer(admitted, result, began, now))
            if not isinstance(result, InferRefusal) or result.reason == "failed":
                self.shadowing.offer(admitted)
        if self.queue.waiting and (ids := {each.caller.id for each, _ in results if each.caller.id}):
            commands += self._waiting_repeats(ids, now)
        return commands

    def _waiting_repeats(self, ids: set[str], now: float) -> list[Command]:
        """Answer the requests in the queue that repeat one of these, which were just computed."""
        kept = {
            index: answer
            for index, each in enumerate(self.queue.waiting)
            if each.caller.id in ids and (answer := self.remembered.recall(each.caller, each.runner.signature, now))
        }
        return [self._repeat(each.caller, answer) for each, answer in zip(self.queue.take([*kept]), kept.values(), strict=True)]

    def _repeat(self, caller: Caller, kept: KeptAnswer) -> Command:
        return self._reply(caller, InferAnswer(kept.outputs, kept.version, caller.id, caller.digest))

    def _answer(self, admitted: Admitted, outputs: InferTensors, began: float, now: float) -> Command:
        caller, version, queue_s, compute_s = admitted.caller, admitted.runner.version, began - admitted.came, now - began
        if self.answered.most:
            self.answered.offer(version, caller.device, caller.id, admitted.request.inputs, outputs)
        if admitted.request.outputs:
            by_name = {tensor.name: tensor for tensor in outputs}
            outputs = tuple(by_name[name] for name in admitted.request.outputs)
        if caller.id:
            signature = admitted.runner.signature
            if (kept := self.remembered.recall(caller, signature, now)) is not None:
                return self._repeat(caller, kept)
            self.remembered.keep(self.plan, caller, KeptAnswer(outputs, version, signature, now + self.plan.remember_s))
        observe(self.counters, "queue", queue_s)
        observe(self.counters, "compute", compute_s)
        return self._reply(caller, InferAnswer(outputs, version, caller.id, caller.digest, queue_s, compute_s))

    def _open(self) -> Iterator[Admitted]:
        """The requests that have had no reply yet."""
        return (each for each in (*self.batch, *self.queue.waiting) if not each.refused)

    def _expire_if_due(self, now: float) -> list[Command]:
        return self._expire(now) if self.alarm is not None and now >= self.alarm else []

    def _expire(self, now: float) -> list[Command]:
        late = [each for each in self._open() if each.due <= now]
        commands = [self._give_up(each, "deadline", f"no answer within the deadline of {each.due - each.came:.3g} s") for each in late]
        self.queue.remove(lambda each: each.refused)
        dues = [each.due for each in self._open()]
        return commands + (self._wake(min(dues)) if dues else [])

    def _wake(self, at: float) -> list[Command]:
        """The alarm only moves forward in time when it rings: setting it for each request would wake a further thread."""
        if self.alarm is not None and self.alarm <= at:
            return []
        self.alarm = at
        return [WakeAt(at)]

    def _give_up(self, admitted: Admitted, reason: RefusalReason, why: str) -> Command:
        admitted.refused = True
        return self._refuse(admitted.caller, reason, why)

    def _refuse(self, caller: Caller, reason: RefusalReason, why: str) -> Command:
        return self._reply(caller, InferRefusal(reason, why, caller.id, caller.digest))

    def _reply(self, caller: Caller, reply: InferReply) -> Command:
        count_request(self.counters, reply.reason if isinstance(reply, InferRefusal) else None)
        return Respond(caller.to, reply) if isinstance(caller.to, int) else Send(caller.to, reply)

    # -- versions --------------------------------------------------------------------------

    def _versions_changed(self, now: float) -> list[Command]:
        if self.shadowing.attempt != self.versions.attempt:
            self.shadowing = Shadowing(self.versions.attempt)
        self.shadowing.compare(self.versions.compared)
        self.retiring = self._holds_dropped()
        if (release := self.versions.begin_load()) is None:
            return [self._offering()]
        flops = TOUCH_FLOPS * release.export.whole.size_bytes
        return [
            self._offering(),
            RunOn(
                "load",
                {},
                ("load",),
                {"max_batch": self._max_batch, "run_bytes": self.plan.run_mb << 20, "flops": flops},
                argument=release,
                aside=True,
            ),
        ]

    def _holds_dropped(self) -> bool:
        runners = [runner for _, runner in self.versions.loaded.values()]
        return self.shadow_at is None or any(each.runner not in runners for each in (*self.batch, *self._open()))

    def _offering(self) -> Offering:
        versions = self.versions
        assert versions.deployment is not None
        signatures = {version: release.export.signature for version, (release, _) in versions.loaded.items()}
        return Offering(versions.deployment.model, versions.answering, signatures, self.plan.request_bytes, versions.settled)
