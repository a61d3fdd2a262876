"""The entry task, which receives and answers the inference requests of one serving node.

During a rollout of a new version, a node has an *active* model version and a *standby* one. To *shadow* a request is to
run a copy of it through both in the background, and to compare their outputs and latencies.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec import UNSET, Struct, field

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Machine,
    OpCompleted,
    OpFailed,
    Ref,
    RunOpWithArgument,
    Send,
    SetTimer,
    TimerFired,
)
from fog_common.runtime.serving_events import Deployed, RequestReceived, Respond, ServedVersions, ShuttingDown
from fog_common.telemetry.inference_counters import ROW_COUNTERS, count_request, observe_latency
from fog_common.wire.serving.deployment import ServingState, ShadowCounts
from fog_learning.core.op import WEIGHT_PASS_FLOPS
from fog_learning.methods.serve.backlog import AdmittedRequest, Caller, RequestQueue
from fog_learning.methods.serve.plan import Plan
from fog_learning.methods.serve.versions import NodeVersions, RunningVersion
from fog_learning.serving.inference.checks import is_media, request_problem, runs_row_by_row
from fog_learning.serving.inference.messages import (
    InferAnswer,
    InferRefusal,
    InferReply,
    InferRequest,
    InferTensors,
    InputWarnings,
    RefusalReason,
    RunResult,
    WarnedOutputs,
    tensor_bytes,
)
from fog_learning.serving.inference.op_table import ShadowRequest, ShadowResult
from fog_learning.serving.inference.request_sample import RequestSample

MAX_SHADOW_REQUESTS: Final = 256
MAX_SHADOW_BYTES: Final = 4 << 20
"""The limits of the queue of requests that wait to be shadowed. A single request may exceed the size limit.

The queue lets a burst of requests be compared too, although the time budget delays them.
"""
LATENCY_WINDOW: Final = 1000
"""The 95th percentiles of latency are computed over this many of the newest shadowed requests."""
SWAP_PAUSE_S: Final = 0.2
"""The time for the worker to free a dropped version, before a node that swaps in place loads the next."""


class ShadowComparison(Struct):
    """The requests that wait to be shadowed in one rollout attempt, and the results so far."""

    attempt: int = 0
    version_pair: tuple[RunningVersion, RunningVersion] | None = None
    """The active and the standby version, or None while nothing is shadowed."""
    queue: RequestQueue = field(default_factory=RequestQueue)
    requests: int = 0
    agreed: float = 0.0
    """The sum over all requests of the fraction of rows on which both versions agreed.

    Fractions are used because a request with many rows would hardly ever agree in full.
    """
    active_errors: int = 0
    standby_errors: int = 0
    skipped: int = 0
    active_s: list[float] = []
    standby_s: list[float] = []

    def set_versions(self, pair: tuple[RunningVersion, RunningVersion] | None) -> None:
        if pair != self.version_pair:
            self.version_pair = pair
            self.queue = RequestQueue()

    def offer(self, admitted: AdmittedRequest) -> None:
        """Queue a request for shadowing, if it ran on the active version and the queue has room."""
        if self.version_pair is None or admitted.running_version != self.version_pair[0]:
            return
        queue = self.queue
        if queue.waiting and (
            len(queue.waiting) >= MAX_SHADOW_REQUESTS or queue.size_bytes + admitted.size_bytes > MAX_SHADOW_BYTES
        ):
            self.skipped += 1
        else:
            queue.add(admitted)

    def next_op(self, plan: Plan) -> RunOpWithArgument:
        """Take the oldest request from the queue, and return the op that shadows it."""
        assert self.version_pair is not None
        active, standby = self.version_pair
        (request,) = self.queue.take([0])
        assert active.session is not None and standby.session is not None
        # The op runs both versions repeatedly, to compare their outputs and then to time them.
        return RunOpWithArgument(
            "shadow",
            {"active": active.session, "standby": standby.session},
            ("shadow", self.attempt),
            {"flops": 2 * request.rows * (active.flops + standby.flops)},
            argument=ShadowRequest(
                request.request.inputs,
                plan.agree_by,
                plan.rtol,
                plan.atol,
                standby_first=self.requests % 2 == 1,
                min_score=plan.min_score,
            ),
            concurrent=True,
        )

    def record_result(self, result: ShadowResult) -> None:
        self.requests += 1
        self.agreed += result.agreed
        if result.active_s is None:
            self.active_errors += 1
        if result.standby_s is None:
            self.standby_errors += 1
        if result.active_s is not None and result.standby_s is not None:
            self.active_s.append(result.active_s)
            self.standby_s.append(result.standby_s)
            del self.active_s[:-LATENCY_WINDOW], self.standby_s[:-LATENCY_WINDOW]

    def counts(self) -> ShadowCounts:
        return ShadowCounts(
            self.requests,
            int(self.agreed),
            self.active_errors,
            self.standby_errors,
            _p95(self.active_s),
            _p95(self.standby_s),
            self.skipped,
        )


def _p95(seconds: list[float]) -> float:
    return sorted(seconds)[math.ceil(0.95 * len(seconds)) - 1] if seconds else 0.0


class CachedAnswer(Struct, frozen=True, array_like=True, gc=False):
    outputs: InferTensors
    version: int
    signature_digest: bytes
    """The digest of the signature of the version that answered."""
    expires_at: float
    """When the answer expires, on the same clock as the `now` of each event."""
    warnings: InputWarnings = ()


class AnswerCache(Struct):
    """The newest answers to requests that have an id, so that a repeated request is not computed again.

    Eviction takes from the user who holds the most. Otherwise HTTP clients would push out the answers of MQTT clients
    that are waiting for their broker to come back, and those are the answers that will be requested again.
    """

    answers: dict[str, dict[str, CachedAnswer]] = {}
    """The answers by Caller.user and then by Caller.cache_key, oldest first."""
    size_bytes: dict[str, int] = {}
    """The total size of each user's answers."""

    def lookup(self, caller: Caller, signature_digest: bytes, now: float) -> CachedAnswer | None:
        """Return the cached answer to this request, if it is still valid.

        `signature_digest` belongs to the version that would answer now. The client interprets the outputs by that
        signature, so an answer with a different one is not used.
        """
        cached = self.answers.get(caller.user, {}).get(caller.cache_key)
        if cached is not None and cached.signature_digest == signature_digest and now < cached.expires_at:
            return cached
        return None

    def store(self, plan: Plan, caller: Caller, answer: CachedAnswer) -> None:
        """Cache an answer, and evict others to stay within `plan.remember` answers and `plan.remember_mb` MB."""
        user = caller.user
        key = caller.cache_key
        max_bytes = plan.remember_mb << 20
        if key in self.answers.get(user, ()):
            self._evict(user, key)
        size = tensor_bytes(answer.outputs)
        if size <= max_bytes:
            self.answers.setdefault(user, {})[key] = answer
            self.size_bytes[user] = self.size_bytes.get(user, 0) + size
        while sum(self.size_bytes.values()) > max_bytes:
            self._evict(max(self.size_bytes, key=self.size_bytes.__getitem__))
        if sum(map(len, self.answers.values())) > plan.remember:
            self._evict(max(self.answers, key=lambda name: len(self.answers[name])))

    def _evict(self, user: str, key: str = "") -> None:
        """Remove the user's answer with this key, or the oldest one if no key is given."""
        answers = self.answers[user]
        evicted = answers.pop(key or next(iter(answers)))
        self.size_bytes[user] -= tensor_bytes(evicted.outputs)
        if not answers:
            del self.answers[user], self.size_bytes[user]


class EntryTask(Machine, kw_only=True):
    """Queues, batches and answers the inference requests of one node, running the full model there.

    The task holds the loaded model versions, the request queue, the running batch and a cache of recent answers. A
    request passes through these phases:

    1. Admission. The request is answered from the cache if it is a repeat. It is refused if it is invalid or too large,
       if its version is not loaded, or if the queue is full. Otherwise it is bound to a version.
    2. Queued. It waits until no batch is running. If the node was busy when it arrived, it may wait up to
       `batch_wait_s` for a fuller batch.
    3. Running. Its batch is computed by one op, and the reply is sent when that ends.
    4. Shadowed. During a rollout, a copy may afterwards be queued to compare the two versions.

    These invariants hold:

    - Each request gets exactly one reply, at the latest at its deadline. A request that expires in a running batch is
      marked `refused`, and its result is discarded. A batch whose requests have all expired is interrupted.
    - One batch runs at a time, and the requests that arrive meanwhile form the next.
    - Loading and shadowing run concurrently with batches, so no batch waits for them.
    - A request keeps the version that admitted it, even if the node switches versions meanwhile.
    - In a swap in place, the old version answers the requests that it has admitted and is then freed. Later requests
      wait in the queue, and are admitted again by whichever version is loaded in the end.

    The task writes no checkpoints. After a crash, its queue and cache are lost, and it loads the model again.
    """

    plan: Plan
    versions: NodeVersions = field(default_factory=NodeVersions)
    queue: RequestQueue = field(default_factory=RequestQueue)
    batch: list[AdmittedRequest] = field(default_factory=list)
    """The requests that are being computed."""
    session: Ref | None = None
    """The inference session that computes the running batch."""
    batch_count: int = 0
    """The number of batches started so far, which also identifies the newest one."""
    interrupted_batch: int = 0
    """The number of the last batch that was interrupted."""
    batch_started_at: float = 0.0
    answer_cache: AnswerCache = field(default_factory=AnswerCache)
    shadow: ShadowComparison = field(default_factory=ShadowComparison)
    next_shadow_at: float | None = 0.0
    """The time from which the next shadow op may start, or None while one is running.

    The pauses keep shadowing within the fraction `plan.shadow_budget` of the node's time.
    """
    is_draining_version: bool = False
    """Whether requests or an op may still be using a version that has been dropped."""
    is_swapping: bool = False
    """Whether the queue may hold requests that an unloaded version has admitted."""
    load_at: float | None = None
    """When the pause before a load ends, on a node that swaps in place."""
    timer_at: float | None = None
    counters: dict[str, float] = field(default_factory=dict)
    request_sample: RequestSample = field(default_factory=RequestSample)
    """A sample of the answered requests, which the worker collects with `take_request_sample` to monitor the model."""

    def step(self, event: Event, now: float) -> list[Command]:
        was_idle = not (self.batch or self.queue.waiting)
        commands = self._handle_event(event, now)
        if self.queue.waiting and not self.batch:
            commands += self._begin_batch(now, immediately=was_idle)
        if self.shadow.queue.waiting and self.next_shadow_at is not None:
            if now >= self.next_shadow_at:
                self.next_shadow_at = None
                commands.append(self.shadow.next_op(self.plan))
            else:
                commands += self._set_timer(self.next_shadow_at)
        if self.is_draining_version and not self._holds_dropped_version():
            commands += self._on_versions_changed(now)
        return commands

    def serving(self) -> ServingState:
        """Return the state that is reported to the coordinator."""
        versions = self.versions
        failed = {version: reason for version, (_, reason) in versions.failed.items()}
        standby = versions.deployment.standby if versions.deployment and versions.swaps_in_place else None
        return ServingState(
            active_version=0 if versions.unloaded else versions.default_version,
            loaded_versions=() if versions.unloaded else tuple(sorted(versions.loaded)),
            stored_standby=standby.version if standby and standby.is_stored else UNSET,
            loading_version=versions.loading[0].version if versions.loading else 0,
            failed_versions=failed,
            attempt=versions.attempt,
            shadow=self.shadow.counts(),
            is_shadowing=self.next_shadow_at is None,
        )

    def serving_counters(self) -> dict[str, float]:
        return self.counters

    def take_request_sample(self, max_requests: int) -> RequestSample:
        """Return the sample and start a new one, which continues the serial numbers of the requests."""
        sample = self.request_sample
        self.request_sample = RequestSample(max_requests, self.request_sample.serial)
        return sample

    def _handle_event(self, event: Event, now: float) -> list[Command]:
        match event:
            case RequestReceived(request_id, request):
                return self._admit(request_id, request, now, event.user)
            case OpCompleted() | OpFailed():
                return self._on_op_ended(event, now)
            case Delivered(sender, InferRequest() as request):
                return self._admit(sender, request, now)
            case TimerFired():
                self.timer_at = None
                commands = [*self._expire(now), *self._interrupt_abandoned_batch()]
                return commands if self.load_at is None else commands + self._on_versions_changed(now)
            case Deployed(deployment):  # the coordinator says which versions to serve
                self.versions.deploy(deployment)
                return self._on_versions_changed(now)
            case ShuttingDown():
                commands = [
                    self._abandon(admitted, "not_ready", "the node is shutting down this service; try another node")
                    for admitted in list(self._unanswered_requests())
                ]
                self.queue.remove(lambda admitted: True)
                return commands
        return []

    def _on_op_ended(self, event: OpCompleted | OpFailed, now: float) -> list[Command]:
        match event:
            case OpCompleted(("infer",)):
                return self._end_batch(event.result, now)
            case OpFailed(("infer",), reason):
                return self._end_batch([InferRefusal("failed", reason)] * len(self.batch), now)
            case OpCompleted(("interrupt", _)) | OpFailed(("interrupt", _)):
                return []
            case OpCompleted(("load",), refs):
                self.versions.end_load(event.result, refs.get("session"))
            case OpFailed(("load",), reason):
                self.versions.end_load(reason, None)
            case _:  # a shadow op
                if isinstance(event, OpCompleted):
                    result, seconds = event.result, event.seconds
                else:  # a failed shadow op counts as an error of the standby version, and as one second of work
                    result, seconds = ShadowResult(agreed=0.0, active_s=0.0, standby_s=None), 1.0
                self.next_shadow_at = now + seconds * (1 / self.plan.shadow_budget - 1)
                if event.tag == ("shadow", self.shadow.attempt):
                    self.shadow.record_result(result)
                return []
        return self._on_versions_changed(now)

    # -- requests --------------------------------------------------------------------------

    def _admit(self, reply_to: int | str, request: InferRequest, now: float, device: str = "") -> list[Command]:
        """Queue a request, or reply to it at once.

        `reply_to` is the number of a local request, or the name of the peer that sent it through the MQTT broker.
        `device` names the sender if that is an MQTT client other than a node.
        """
        plan = self.plan
        queue = self.queue
        size = tensor_bytes(request.inputs)
        caller = Caller(reply_to, request.id, request.digest() if request.id else "", device)
        if size > plan.request_bytes:
            return [
                self._refuse(
                    caller,
                    "too_large",
                    f"the inputs have {size} bytes, but the limit is {plan.request_bytes}; send fewer rows",
                )
            ]
        loaded = self.versions.loaded.get(request.version or self.versions.default_version)
        if loaded is None:
            return [self._refuse(caller, *self._unavailable_reason(request.version))]
        release, running_version = loaded
        cached = self.answer_cache.lookup(caller, running_version.signature_digest, now) if caller.id else None
        if cached is not None:
            return [self._reply_from_cache(caller, cached)]
        if problem := request_problem(request, release.export.signature):
            return [self._refuse(caller, "bad_input", problem)]
        if len(queue.waiting) >= plan.queue_requests or queue.size_bytes + size > plan.queue_bytes:
            return [self._refuse(caller, "queue_full", "the node's queue is full; try again later")]
        deadline = now + (request.deadline_s if 0 < request.deadline_s < plan.deadline_s else plan.deadline_s)
        has_rows = running_version.supports_batching or runs_row_by_row(
            release.export.signature, [tensor.shape for tensor in request.inputs]
        )
        rows = request.inputs[0].shape[0] if has_rows else 1
        queue.add(
            AdmittedRequest(
                caller,
                request,
                running_version,
                rows,
                size,
                now,
                deadline,
                has_undecoded_media=is_media(request.inputs, release.export.signature),
            )
        )
        return self._set_timer(deadline)

    def _unavailable_reason(self, version: int) -> tuple[RefusalReason, str]:
        """Return the refusal for a version that is not loaded. Version 0 stands for the default version."""
        desired_versions = [release.version for release in self.versions.desired_releases]
        if not desired_versions:
            return "not_ready", "the node has no model yet; try again later"
        version = version or desired_versions[0]
        if version in self.versions.failed:
            _, load_error = self.versions.failed[version]
            return "not_ready", f"version {version} cannot run on this node: {load_error}"
        if version in desired_versions:
            return "not_ready", f"version {version} is not loaded yet; try again later"
        known_versions = sorted({*desired_versions, *self.versions.loaded})
        return "not_found", f"this node has no version {version}, only {', '.join(map(str, known_versions))}"

    def _begin_batch(self, now: float, immediately: bool) -> list[Command]:
        if (first_index := self._first_runnable_index(now)) is None:
            return []
        indices, is_full = self.queue.next_batch(self._max_rows(first_index), first_index)
        if self.plan.batch_wait_s and not (immediately or is_full):
            wait_until = min(
                admitted.arrived_at + min(self.plan.batch_wait_s, (admitted.deadline - admitted.arrived_at) / 2)
                for admitted in self.queue.waiting
            )
            if now < wait_until:
                return self._set_timer(wait_until)
        self.batch = self.queue.take(indices)
        self.batch_started_at = now
        self.batch_count += 1
        return self._run_batch(now)

    def _first_runnable_index(self, now: float) -> int | None:
        """Return the index of the oldest queued request that can be computed now, or None.

        Here that is the first, unless it waits for a swap. A subclass may hold requests back.
        """
        return None if self.queue.waiting[0].running_version.session is None else 0

    def _max_rows(self, first_index: int) -> int:
        """Return the row limit of a batch that begins with the request at this index."""
        return self._max_batch

    @property
    def _max_batch(self) -> int:
        deployment = self.versions.deployment
        if deployment and deployment.max_batch:
            return min(self.plan.max_batch, deployment.max_batch)
        return self.plan.max_batch

    def _run_batch(self, now: float) -> list[Command]:
        self.session = self.batch[0].running_version.session
        return [self._infer_op()]

    def _infer_op(self) -> RunOpWithArgument:
        """Return the op that runs the batch through the full model."""
        assert self.session is not None
        flops = self.batch[0].running_version.flops * sum(admitted.rows for admitted in self.batch)
        inputs = [admitted.request.inputs for admitted in self.batch]
        # Cheap ops run inline on the server's thread. 0 declares the cost as unknown, so that decoding media (files or
        # texts) never does.
        if self.batch[0].has_undecoded_media:
            flops = 0.0
        return RunOpWithArgument(
            "infer",
            {"session": self.session},
            ("infer",),
            {"flops": flops, "batch": self.batch_count, "max_batch": self._max_batch},
            argument=inputs,
        )

    def _interrupt_abandoned_batch(self) -> list[Command]:
        """Interrupt the running batch if all its requests have been refused."""
        if (
            self.session is None
            or self.interrupted_batch == self.batch_count
            or not all(admitted.refused for admitted in self.batch)
        ):
            return []
        self.interrupted_batch = self.batch_count
        return [
            RunOpWithArgument(
                "interrupt",
                {"session": self.session},
                ("interrupt", self.batch_count),
                {"flops": 0},
                argument=self.batch_count,
                concurrent=True,
            )
        ]

    def _end_batch(self, results: Sequence[RunResult], now: float, exit_kind: str = "last") -> list[Command]:
        """Reply to the requests of the running batch.

        Its rows are counted under `exit_kind`, a key of ROW_COUNTERS that says where in the model they finished.
        """
        commands = self._expire_if_due(now)
        batch = self.batch
        self.batch = []
        self.session = None
        pairs = list(zip(batch, results, strict=True))
        self._count_rows(
            exit_kind,
            sum(
                admitted.rows
                for admitted, result in pairs
                if not (admitted.refused or isinstance(result, InferRefusal))
            ),
        )
        return commands + self._reply_to_computed(pairs, self.batch_started_at, now)

    def _count_rows(self, exit_kind: str, count: int) -> None:
        self.counters[ROW_COUNTERS[exit_kind]] = self.counters.get(ROW_COUNTERS[exit_kind], 0.0) + count

    def _reply_to_computed(
        self, results: Sequence[tuple[AdmittedRequest, RunResult]], started_at: float, now: float
    ) -> list[Command]:
        """Reply to requests whose results are known. `started_at` is when their batch began."""
        commands = []
        for admitted, result in results:
            if admitted.refused:
                continue
            if isinstance(result, InferRefusal):
                commands.append(self._refuse(admitted.caller, result.reason, result.detail))
            else:
                commands.append(self._answer(admitted, result, started_at, now))
            if not isinstance(result, InferRefusal) or result.reason == "failed":
                self.shadow.offer(admitted)
        if self.queue.waiting and (ids := {admitted.caller.id for admitted, _ in results if admitted.caller.id}):
            commands += self._answer_queued_duplicates(ids, now)
        return commands

    def _answer_queued_duplicates(self, ids: set[str], now: float) -> list[Command]:
        """Answer from the cache the queued requests that repeat one of these ids, which were just computed."""
        cached: dict[int, CachedAnswer] = {}  # by index in the queue
        for index, admitted in enumerate(self.queue.waiting):
            if admitted.caller.id not in ids:
                continue
            if answer := self.answer_cache.lookup(admitted.caller, admitted.running_version.signature_digest, now):
                cached[index] = answer
        return [
            self._reply_from_cache(admitted.caller, answer)
            for admitted, answer in zip(self.queue.take([*cached]), cached.values(), strict=True)
        ]

    def _reply_from_cache(self, caller: Caller, cached: CachedAnswer) -> Command:
        answer = InferAnswer(
            cached.outputs, cached.version, caller.id, caller.digest, warnings=cached.warnings or UNSET
        )
        return self._reply(caller, answer)

    def _answer(
        self, admitted: AdmittedRequest, result: InferTensors | WarnedOutputs, started_at: float, now: float
    ) -> Command:
        outputs = result.outputs if isinstance(result, WarnedOutputs) else result
        warnings = result.warnings if isinstance(result, WarnedOutputs) else ()
        caller = admitted.caller
        version = admitted.running_version.version
        queue_s = started_at - admitted.arrived_at
        compute_s = now - started_at
        if self.request_sample.max_requests:
            self.request_sample.offer(version, caller.device, caller.id, admitted.request.inputs, outputs)
        if admitted.request.outputs:
            by_name = {tensor.name: tensor for tensor in outputs}
            outputs = tuple(by_name[name] for name in admitted.request.outputs)
        if caller.id:
            signature_digest = admitted.running_version.signature_digest
            if (cached := self.answer_cache.lookup(caller, signature_digest, now)) is not None:
                return self._reply_from_cache(caller, cached)
            self.answer_cache.store(
                self.plan,
                caller,
                CachedAnswer(outputs, version, signature_digest, now + self.plan.remember_s, warnings),
            )
        observe_latency(self.counters, "queue", queue_s)
        observe_latency(self.counters, "compute", compute_s)
        return self._reply(
            caller, InferAnswer(outputs, version, caller.id, caller.digest, queue_s, compute_s, warnings or UNSET)
        )

    def _unanswered_requests(self) -> Iterator[AdmittedRequest]:
        return (admitted for admitted in (*self.batch, *self.queue.waiting) if not admitted.refused)

    def _expire_if_due(self, now: float) -> list[Command]:
        return self._expire(now) if self.timer_at is not None and now >= self.timer_at else []

    def _expire(self, now: float) -> list[Command]:
        """Refuse the requests whose deadline has passed, and set the timer for the next deadline."""
        expired = [admitted for admitted in self._unanswered_requests() if admitted.deadline <= now]
        commands = [
            self._abandon(
                admitted,
                "deadline",
                f"no answer within the deadline of {admitted.deadline - admitted.arrived_at:.3g} s",
            )
            for admitted in expired
        ]
        self.queue.remove(lambda admitted: admitted.refused)
        deadlines = [admitted.deadline for admitted in self._unanswered_requests()]
        return commands + (self._set_timer(min(deadlines)) if deadlines else [])

    def _set_timer(self, wake_at: float) -> list[Command]:
        """Make sure that the timer fires no later than `wake_at`.

        A timer that is already set is never postponed, because resetting it for each request would wake another thread.
        """
        if self.timer_at is not None and self.timer_at <= wake_at:
            return []
        self.timer_at = wake_at
        return [SetTimer(wake_at)]

    def _abandon(self, admitted: AdmittedRequest, reason: RefusalReason, detail: str) -> Command:
        admitted.refused = True
        return self._refuse(admitted.caller, reason, detail)

    def _refuse(self, caller: Caller, reason: RefusalReason, detail: str) -> Command:
        return self._reply(caller, InferRefusal(reason, detail, caller.id, caller.digest))

    def _reply(self, caller: Caller, reply: InferReply) -> Command:
        count_request(self.counters, reply.reason if isinstance(reply, InferRefusal) else None)
        return Respond(caller.reply_to, reply) if isinstance(caller.reply_to, int) else Send(caller.reply_to, reply)

    # -- versions --------------------------------------------------------------------------

    def _on_versions_changed(self, now: float) -> list[Command]:
        """Update the shadow comparison, announce the versions that are served now, and start the next load."""
        if self.shadow.attempt != self.versions.attempt:
            self.shadow = ShadowComparison(self.versions.attempt)
        self.versions.make_room()
        self.shadow.set_versions(self.versions.shadow_pair)
        commands = [self._served_versions(), *self._end_swap()]
        self.is_draining_version = self._holds_dropped_version()
        if self.versions.swaps_in_place and self.versions.next_release is not None and not self.versions.loading:
            if self.is_draining_version:
                self.load_at = None
                return commands
            self.load_at = self.load_at or now + SWAP_PAUSE_S
            if now < self.load_at:
                return commands + self._set_timer(self.load_at)
        self.load_at = None
        if (release := self.versions.begin_load()) is None:
            return commands
        # The cost of loading is estimated as one pass through memory over the file of the unsplit model.
        # `run_bytes` limits the memory for running a model whose inputs can have any size.
        flops = WEIGHT_PASS_FLOPS * release.export.whole.size_bytes
        return [
            *commands,
            RunOpWithArgument(
                "load",
                {},
                ("load",),
                {"max_batch": self._max_batch, "run_bytes": self.plan.run_mb << 20, "flops": flops},
                argument=release,
                concurrent=True,
            ),
        ]

    def _end_swap(self) -> list[Command]:
        """Admit again the requests that have waited for a swap, if that is over. They keep their deadlines."""
        was_swapping, self.is_swapping = self.is_swapping, self.versions.unloaded is not None
        if self.is_swapping or not was_swapping:
            return []
        commands = []
        for held in self.queue.remove(lambda admitted: admitted.running_version.session is None):
            commands += self._admit(held.caller.reply_to, held.request, held.arrived_at, held.caller.device)
        return commands

    def _holds_dropped_version(self) -> bool:
        """Whether a request uses a version that is no longer loaded, or a shadow op is running, which might use one."""
        running_versions = [running_version for _, running_version in self.versions.loaded.values()]
        return self.next_shadow_at is None or any(
            admitted.running_version not in running_versions for admitted in (*self.batch, *self._unanswered_requests())
        )

    def _served_versions(self) -> ServedVersions:
        versions = self.versions
        assert versions.deployment is not None
        signatures = {version: release.export.signature for version, (release, _) in versions.loaded.items()}
        return ServedVersions(
            versions.deployment.model,
            versions.default_version,
            signatures,
            self.plan.request_bytes,
            versions.loading_finished,
        )
