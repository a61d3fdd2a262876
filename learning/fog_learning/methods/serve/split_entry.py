"""The entry task, which receives a node's inference requests, for a model that is split across nodes (ADR 33).

The entry computes the model's first blocks (groups of layers). A *row* (one example of a request) may finish there
through an early exit. The other rows are sent along a *chain* of *helper* tasks on other nodes, which compute the later
blocks and return the *scores*, the model's outputs. A *route* is a chain whose first blocks are loaded on this node. A
*release* describes one model version, with its ONNX files (`export`) and its chains (`split`).

A helper that runs the whole model may be sent a request as it is, in place of rows (ADR 106).

The task is a pure state machine: it receives events and returns commands, such as running an *op* (a named
computation). The op `advance` runs rows through this node's blocks, and `infer` through the full model.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Joined,
    Left,
    OpCompleted,
    OpFailed,
    OpParams,
    RunOpWithArgument,
    Send,
    Started,
    TimerFired,
)
from fog_common.telemetry.inference_counters import ROW_COUNTERS
from fog_common.wire.serving.deployment import ServingState
from fog_common.wire.serving.split import SplitState
from fog_common.wire.text import printable
from fog_learning.core.costs.cut_codecs import cut_codec_name
from fog_learning.methods.serve.backlog import AdmittedRequest
from fog_learning.methods.serve.block_loader import BLOCK_OP_TAG, BlockLoader, BlockSpan
from fog_learning.methods.serve.chains import ChainRoute, RouteTable
from fog_learning.methods.serve.entry import EntryTask
from fog_learning.methods.serve.prober import MAX_QUEUED_PINGS, LinkProber
from fog_learning.serving.inference.forwarded_answers import outputs_fit
from fog_learning.serving.inference.messages import (
    MAX_TENSOR_BYTES,
    InferRefusal,
    InferRequest,
    InferTensor,
    InferTensors,
    RefusalReason,
    RunResult,
    SourceRequest,
    WarnedOutputs,
    tensor_bytes,
)
from fog_learning.serving.inference.op_table import AdvanceResult
from fog_learning.serving.inference.split_messages import (
    MAX_BATCHES_IN_FLIGHT,
    ROW_EXITED_EARLY,
    ROW_FAILED,
    ROW_NOT_FINITE,
    BatchDeclined,
    ChainResult,
    ForwardedAnswer,
    ForwardedRequest,
    ForwardedRows,
    LinkPing,
    LinkPong,
    PackedRows,
    RowOutcomes,
)

RETRY_INTERVAL_S: Final = 2.0
"""The time between two polls of a helper that is not ready, and between two checks of an overdue batch."""
MAX_PROBE_WAIT_S: Final = 1.0
"""How long a link probe waits for a moment with no batch in flight. After that, new batches wait for the probe."""
MAX_REPORTED_VERSIONS: Final = 8
"""How many loaded versions a report may list."""
BYTE_INPUT_CHECK_EVERY: Final = 64
"""One in this many batches is inspected to determine `SplitEntryTask.byte_inputs`."""
MAX_KEPT_FRAMES: Final = 64
MAX_KEPT_OUTPUT_BYTES: Final = 64 << 10
"""The limits on `SplitEntryTask.frame_answers`, and on each of them."""


class InFlightBatch(Struct, gc=False):
    """A batch that has been sent along a chain, and whose result has not come back."""

    route: ChainRoute
    requests: list[AdmittedRequest]
    local_outcomes: list[RowOutcomes]
    """For each request, which of its rows have already finished on this node, and their scores.

    It is empty for a ForwardedRequest.
    """
    rows: int
    size_bytes: int
    started_at: float
    sent_at: float
    timeout_at: float


class SplitEntryTask(EntryTask, kw_only=True):
    """An EntryTask that computes only the first blocks itself, and has helpers on other nodes compute the rest.

    In addition to the state of EntryTask, it holds its loaded blocks, a table of routes, the batches in flight and a
    prober that measures its network links to the helpers. The inherited `plan` holds the job's serving settings, and
    `versions.deployment` is what the coordinator wants this node to serve. After admission, a request passes through
    these phases:

    1. Queued. It waits until its version has a route, and that route can take another batch.
    2. Decoding. If its inputs are media (files or texts), they are decoded first, and it returns to the queue.
    3. Running locally. Its batch passes through this node's blocks. If all its rows finish here, it is answered.
    4. In flight. Its remaining rows are on the chain. It is answered when their scores come back.

    These invariants hold:

    - A request stays on this node until it has its one reply, so helpers need to keep nothing. If a helper declines its
      batch or stops being ready, the request returns to the queue and takes the next chain that is ready.
    - A batch that times out is given up only if this node can run the model alone, or if none of its requests is
      waiting any more.
    - One batch runs locally at a time, and at most MAX_BATCHES_IN_FLIGHT are in flight.
    - A loaded version that loses all its routes keeps admitting requests for `deadline_s`, in case one comes back.

    Nothing survives a crash. The new instance uses different batch ids, so it ignores results for the old one.
    """

    prober: LinkProber
    last_batch_id: int
    """The id of the last batch that was sent.

    Each instance of the task starts at a different id, because a ChainResult for an earlier instance may still arrive.
    """
    blocks: BlockLoader = field(default_factory=BlockLoader)
    routes: RouteTable = field(default_factory=RouteTable)
    route: ChainRoute | None = None
    """The route of the batch that is running locally."""
    in_flight: dict[int, InFlightBatch] = field(default_factory=dict)
    unroutable_since: dict[int, float] = field(default_factory=dict)
    """For each version that has no route, the time since when."""
    probe_due_since: float | None = None
    """The time since when a link probe has been waiting for the batches in flight, or None."""
    readiness_polled_at: float = -RETRY_INTERVAL_S
    byte_inputs: bool | None = None
    """Whether the last inspected inputs were integers from 0 to 255, which travel as one byte each. None if unknown."""
    frame_answers: dict[tuple[int, str], InferTensors] = field(default_factory=dict)
    """The helpers' latest answers to frames, by version and digest. A still scene repeats its request (ADR 103)."""

    def step(self, event: Event, now: float) -> list[Command]:
        commands = super().step(event, now)
        # The prober has an estimator for each link to measure. A batch that was held back for a probe may start now.
        if self.prober.estimators and (probes := self._probe_links(now)):
            commands += probes
            if self.queue.waiting and not self.batch:
                commands += self._begin_batch(now, immediately=True)
        return commands

    def serving(self) -> ServingState:
        """Return the state that is reported to the coordinator."""
        active_chains = tuple(route.chain.key for route in self.routes.best.values())
        chains_in_use = dict.fromkeys(route.chain.key for route in self._routes_in_use())
        draining = tuple(key for key in chains_in_use if key not in active_chains)
        version = self.versions.default_version or next(iter(self.blocks.releases), 0)
        rows = {exit_kind: int(self.counters.get(name, 0)) for exit_kind, name in ROW_COUNTERS.items()}
        split = SplitState(
            self.blocks.block_seconds(),
            self.prober.measurements(),
            active_chains,
            draining,
            self.byte_inputs,
            sum(rows.values()),
            rows["exit"],
            self._route_problem(version) or "",
        )
        # A version with open requests still counts as loaded, so that a rollout does not end before they are answered.
        loaded = {
            *self.versions.loaded,
            *(admitted.running_version.version for admitted in self._unanswered_requests()),
        }
        return replace(
            super().serving(),
            loaded_versions=tuple(sorted(loaded))[-MAX_REPORTED_VERSIONS:],
            loading_version=self.blocks.loading_version,
            split=split,
        )

    def _handle_event(self, event: Event, now: float) -> list[Command]:
        match event:
            case OpCompleted(("decode",)):
                return self._on_decoded(event.result, now)
            case OpFailed(("decode",), reason):
                return self._on_decoded([InferRefusal("failed", reason)] * len(self.batch), now)
            case OpCompleted(("compress",)):
                (admitted,), self.batch = self.batch, []
                admitted.compressed_frame = event.result
                self.queue.requeue([] if admitted.refused else [admitted])  # its route may have changed meanwhile
                return self._expire_if_due(now)
            case OpFailed(("compress",), reason):
                return self._end_batch([InferRefusal("failed", reason)], now)
            case Delivered(sender, ForwardedAnswer() as answer):
                return self._on_forwarded_answer(sender, answer, now)
            case OpCompleted(("advance",)):
                return self._on_local_blocks_done(event.result[0], now)
            case Delivered(sender, ChainResult(batch_id, outcomes)):
                return self._on_chain_result(sender, batch_id, outcomes, now)
            case Delivered(sender, BatchDeclined(batch_id, reason)):
                return self._on_declined(sender, batch_id, printable(reason, 200), now)
            case Delivered(sender, LinkPong() as pong):
                measured = self.prober.on_pong(sender, pong.number, now)
                changed = self.routes.record_pong(sender, pong)
                return self._on_versions_changed(now) if measured or changed else []
            case Delivered(sender, InferRequest()) if sender in self.routes.live_helpers:
                return []  # helpers are not allowed to send requests
            case OpCompleted(("infer",)):
                return self._end_batch_locally(event.result, now)
            case OpFailed(("advance" | "infer",), reason):
                return self._end_batch_locally([InferRefusal("failed", reason)] * len(self.batch), now)
            case OpCompleted() | OpFailed() if event.tag[0] == BLOCK_OP_TAG:
                should_report = self.blocks.on_op_ended(event)
                return self._on_versions_changed(now) if should_report else [*self.blocks.next_op(self.plan)]
            case Started(roster):
                # The roster lists the live tasks. `slot` numbers the entry tasks from 0, and is -1 for a helper.
                self.routes.live_helpers = {peer.task for peer in roster if peer.slot < 0}
            case Joined(peer) | Left(peer):
                if isinstance(event, Joined):
                    self.routes.live_helpers = self.routes.live_helpers | {peer.task}
                else:
                    self.routes.live_helpers = self.routes.live_helpers - {peer.task}
                self.routes.latest_pongs.pop(peer.task, None)
                self.readiness_polled_at = -RETRY_INTERVAL_S
                return self._on_versions_changed(now)
            case TimerFired():
                return [*super()._handle_event(event, now), *self._check_timeouts(now)]
        return super()._handle_event(event, now)

    # -- batches -----------------------------------------------------------------------------

    def _unanswered_requests(self) -> Iterator[AdmittedRequest]:
        """Include those in flight, unless they were already `refused`, for example because their deadline passed."""
        yield from super()._unanswered_requests()
        yield from (
            admitted
            for sent_batch in self.in_flight.values()
            for admitted in sent_batch.requests
            if not admitted.refused
        )

    def _routes_in_use(self) -> list[ChainRoute]:
        routes = [sent_batch.route for sent_batch in self.in_flight.values()]
        if self.route is not None:
            routes.append(self.route)
        return routes

    def _first_runnable_index(self, now: float) -> int | None:
        is_held_for_probe = self.probe_due_since is not None and now >= self.probe_due_since + MAX_PROBE_WAIT_S
        is_saturated = (
            is_held_for_probe
            or len(self.in_flight) >= MAX_BATCHES_IN_FLIGHT
            or sum(sent_batch.size_bytes for sent_batch in self.in_flight.values()) >= self.plan.queue_bytes
        )
        runnable_versions = {
            version
            for version, route in self.routes.best.items()
            if not (route.chain.hops and (is_saturated or self._should_wait_for_more_rows(route)))
        }
        if not runnable_versions:
            return None
        for index, admitted in enumerate(self.queue.waiting):
            if admitted.running_version.version in runnable_versions:
                return index
        return None

    def _max_rows(self, first_index: int) -> int:
        first = self.queue.waiting[first_index]
        route = self.routes.best[first.running_version.version]
        return 1 if self._is_sent_whole(first, route) else min(self.plan.max_batch, route.max_rows)

    @property
    def _max_batch(self) -> int:
        return min(self.plan.max_batch, self.route.max_rows) if self.route else self.plan.max_batch

    def _begin_batch(self, now: float, immediately: bool) -> list[Command]:
        """Start a batch. If it is refused at once, go on to the next one."""
        commands = []
        previous_batch_count = -1
        if self.unroutable_since:
            self._reassign_unroutable_requests()
        while self.queue.waiting and not self.batch and self.batch_count != previous_batch_count:
            previous_batch_count = self.batch_count
            commands += super()._begin_batch(now, immediately)
        return commands

    def _reassign_unroutable_requests(self) -> None:
        """Move queued requests from a version that has no route to the default version.

        This applies only to requests that named no version, and only if both versions have the same signature.
        """
        if self.versions.default_version not in self.routes.best:
            return
        _, running_version = self.versions.loaded[self.versions.default_version]
        for admitted in self.queue.waiting:
            if (
                admitted.running_version.version in self.unroutable_since
                and not admitted.request.version
                and admitted.running_version.signature_digest == running_version.signature_digest
            ):
                admitted.running_version = running_version

    def _should_wait_for_more_rows(self, route: ChainRoute) -> bool:
        """Whether to hold back a small batch from a low-latency chain that is already busy.

        Such a chain has recently returned a batch so fast that the overhead per message outweighs the time in transit.
        Two large batches are then faster than many small ones. So the entry waits until as many rows are queued as are
        in flight, or until they fill a batch.
        """
        if not self.in_flight or not self.routes.is_low_latency(route.chain):
            return False
        max_rows = self.plan.max_batch
        rows_in_flight = sum(
            sent_batch.rows for sent_batch in self.in_flight.values() if sent_batch.route.chain == route.chain
        )
        return sum(admitted.rows for admitted in self.queue.waiting[:max_rows]) < min(rows_in_flight, max_rows)

    def _run_batch(self, now: float) -> list[Command]:
        version = self.batch[0].running_version.version
        rows = sum(admitted.rows for admitted in self.batch)
        route = self.routes.best[version]
        if self._is_sent_whole(self.batch[0], route):
            return self._forward_request(route, now)
        if not self.blocks.releases[version].export.borders:
            self.route, self.session = route, route.session
            return [self._infer_op()]
        if self.batch[0].has_undecoded_media:
            argument = (
                self.blocks.releases[version].export.signature,
                [admitted.request.inputs for admitted in self.batch],
            )
            return [RunOpWithArgument("decode", {}, ("decode",), {"flops": 0}, argument=argument)]
        if rows > route.max_rows:  # too large for the chain's messages, so try this node alone
            route = self.routes.local_only.get(version, route)
        if rows > route.max_rows:
            reason = (
                f"the activations and outputs of {rows} rows have more than {MAX_TENSOR_BYTES >> 20} MB; "
                f"send at most {route.max_rows}"
            )
            return self._end_batch([InferRefusal("too_large", reason)] * len(self.batch), now)
        self.route = route
        self.session = route.session  # the inference session that holds this node's blocks
        self.prober.uses += len(self.batch)  # links are measured again only after enough requests
        checks_byte_inputs = int(self.batch_count % BYTE_INPUT_CHECK_EVERY == 1)
        timing_ops = self.blocks.retime_if_due(self.plan, self.prober.interval_s, now)
        # Without helpers and early exits, use the op `infer`, which costs no more than for a model that is not split.
        if not (checks_byte_inputs or route.chain.hops or self.blocks.releases[version].exits):
            return [self._infer_op(), *timing_ops]
        # The coding "plain" leaves the values in their own data type.
        inputs = [PackedRows(admitted.rows, "plain", admitted.request.inputs[0].data) for admitted in self.batch]
        params: OpParams = {
            "flops": max(1.0, route.flops) * rows,
            "batch": self.batch_count,
            "activations": cut_codec_name(self.plan.activations),  # how to compress what is sent to a helper
            "look": checks_byte_inputs,  # asks the op whether the inputs fit into one byte each
        }
        return [
            RunOpWithArgument("advance", {"session": route.session}, ("advance",), params, argument=[inputs]),
            *timing_ops,
        ]

    def _is_frame(self, admitted: AdmittedRequest) -> bool:
        signature = self.blocks.releases[admitted.running_version.version].export.signature
        return isinstance(admitted.request, SourceRequest) and signature.accepted_image is not None

    def _is_sent_whole(self, admitted: AdmittedRequest, route: ChainRoute) -> bool:
        """Whether it travels as a ForwardedRequest. If the model has blocks, only a frame gains by that."""
        if not (route.chain.hops and self.plan.sends_only_inputs):
            return False
        has_blocks = bool(self.blocks.releases[route.chain.version].export.borders)
        return not has_blocks or self._is_frame(admitted)

    def _forward_request(self, route: ChainRoute, now: float) -> list[Command]:
        (admitted,) = self.batch
        release = self.blocks.releases[route.chain.version]
        is_frame = self._is_frame(admitted)
        if is_frame and (outputs := self.frame_answers.get((release.version, admitted.caller.digest))):
            self._keep_frame_answer(admitted, outputs)
            return self._end_batch([outputs], now)
        if is_frame and not admitted.compressed_frame:
            argument = (release.export.signature, admitted.request.inputs)
            return [RunOpWithArgument("compress", {}, ("compress",), {"flops": 0}, argument=argument)]
        self.batch = []
        inputs = admitted.compressed_frame or admitted.request.inputs
        message = ForwardedRequest(route.chain.key, self.last_batch_id + 1, inputs, is_frame, release.scale)
        return self._send(message, route, [admitted], [], admitted.rows, tensor_bytes(inputs), now)

    def _on_forwarded_answer(self, sender: str, answer: ForwardedAnswer, now: float) -> list[Command]:
        sent_batch = self.in_flight.get(answer.batch_id)
        if sent_batch is None or sender not in sent_batch.route.chain.tasks or sent_batch.local_outcomes:
            return []
        route, (admitted,) = sent_batch.route, sent_batch.requests
        release = self.blocks.releases.get(route.chain.version)  # it stays as long as the request waits
        inputs = admitted.compressed_frame or admitted.request.inputs
        if release and not (answer.refusal or outputs_fit(answer.outputs, inputs, release.export.signature)):
            return self._on_declined(sender, answer.batch_id, "has sent outputs that do not fit", now)
        commands = self._expire_if_due(now)
        del self.in_flight[answer.batch_id]
        self.routes.record_success(route.chain, now - sent_batch.sent_at)
        result: RunResult
        if answer.refusal:
            result = InferRefusal(answer.refusal.reason, printable(answer.refusal.detail, 1000))
        else:
            result = WarnedOutputs(answer.outputs, answer.warnings)
            if not admitted.refused:
                self._count_rows("last", admitted.rows)
                if admitted.compressed_frame and not answer.warnings:
                    self._keep_frame_answer(admitted, answer.outputs)
        replies = self._reply_to_computed([(admitted, result)], sent_batch.started_at, now)
        return commands + replies + self._report_if_drained(route, now)

    def _keep_frame_answer(self, admitted: AdmittedRequest, outputs: InferTensors) -> None:
        if admitted.caller.digest and tensor_bytes(outputs) <= MAX_KEPT_OUTPUT_BYTES:
            key = (admitted.running_version.version, admitted.caller.digest)
            self.frame_answers.pop(key, None)
            self.frame_answers[key] = outputs
            if len(self.frame_answers) > MAX_KEPT_FRAMES:
                del self.frame_answers[next(iter(self.frame_answers))]

    def _on_decoded(self, results: list[InferTensors | InferRefusal], now: float) -> list[Command]:
        """Put the decoded requests back into the queue, because their route may have changed during decoding."""
        commands = []
        batch = self.batch
        self.batch = []
        for admitted, result in zip(batch, results, strict=True):
            if not isinstance(result, InferRefusal):
                admitted.request = replace(admitted.request, inputs=result)
                admitted.has_undecoded_media = False
            elif not admitted.refused:
                commands.append(self._abandon(admitted, result.reason, result.detail))
        self.queue.requeue([admitted for admitted in batch if not admitted.refused])
        return commands + self._expire_if_due(now)

    def _end_batch_locally(self, results: list[InferTensors | InferRefusal], now: float) -> list[Command]:
        assert self.route is not None
        route = self.route
        self.route = None
        return self._end_batch(results, now, self._exit_kind_of(route)) + self._report_if_drained(route, now)

    def _exit_kind_of(self, route: ChainRoute) -> str:
        """Return the key of ROW_COUNTERS for rows that reach the last block on this route.

        It is "fallback" if this node computes the model alone only because its preferred chain is unusable.
        """
        release = self.blocks.releases.get(route.chain.version)
        split = release.split if release is not None else None
        if route.chain.hops or split is None:
            return "last"
        # `split.reason` is set if the coordinator has no chain that splits the model where the job asks, and says why.
        is_preferred_chain = not split.reason and route.chain in split.chains[:1]
        return "last" if is_preferred_chain else "fallback"

    def _on_local_blocks_done(self, result: AdvanceResult, now: float) -> list[Command]:
        """Answer the requests that have finished in this node's blocks, and send the remaining rows along the chain."""
        assert self.route is not None
        commands = self._expire_if_due(now)
        route = self.route
        batch = self.batch
        self.route = None
        self.session = None
        self.batch = []
        if result.byte_inputs is not None:
            self.byte_inputs = result.byte_inputs
        outcomes_per_request = result.outcomes.split((admitted.rows for admitted in batch), route.score_bytes)
        pairs = list(zip(batch, outcomes_per_request, strict=True))
        finished = [(admitted, outcomes) for admitted, outcomes in pairs if not outcomes.pending_count]
        commands += self._reply_to_finished(finished, route, self.batch_started_at, now)
        unfinished = [(admitted, outcomes) for admitted, outcomes in pairs if outcomes.pending_count]
        if not self.routes.is_ready(route.chain):
            self.queue.requeue([admitted for admitted, _ in unfinished if not admitted.refused])
        elif not all(admitted.refused for admitted, _ in unfinished):
            requests = [admitted for admitted, _ in unfinished]
            local_outcomes = [row_outcomes for _, row_outcomes in unfinished]
            rows = result.pending_rows
            message = ForwardedRows(route.chain.key, self.last_batch_id + 1, rows)
            commands += self._send(message, route, requests, local_outcomes, rows.count, len(rows.data), now)
        return commands + self._report_if_drained(route, now)

    def _send(
        self,
        message: ForwardedRows | ForwardedRequest,
        route: ChainRoute,
        requests: list[AdmittedRequest],
        local_outcomes: list[RowOutcomes],
        rows: int,
        size_bytes: int,
        now: float,
    ) -> list[Command]:
        self.last_batch_id = message.batch_id
        remaining_s = min(admitted.deadline for admitted in requests if not admitted.refused) - now
        timeout_at = now + self.routes.timeout_s(route.chain, remaining_s, rows, self.blocks)
        self.in_flight[message.batch_id] = InFlightBatch(
            route, requests, local_outcomes, rows, size_bytes, self.batch_started_at, now, timeout_at
        )
        # Beyond `newest`, older unacknowledged messages are dropped.
        return [Send(route.chain.hops[0].task, message, newest=2 * MAX_BATCHES_IN_FLIGHT), *self._set_timer(timeout_at)]

    def _on_chain_result(self, sender: str, batch_id: int, outcomes: RowOutcomes, now: float) -> list[Command]:
        sent_batch = self.in_flight.get(batch_id)
        if sent_batch is None or sender not in sent_batch.route.chain.tasks or not sent_batch.local_outcomes:
            return []
        route = sent_batch.route
        counts = [local_outcomes.pending_count for local_outcomes in sent_batch.local_outcomes]
        if outcomes.pending_count or len(outcomes.statuses) != sum(counts) or not outcomes.fits(route.score_bytes):
            return self._on_declined(sender, batch_id, "has sent scores that do not fit", now)
        commands = self._expire_if_due(now)
        del self.in_flight[batch_id]
        self.routes.record_success(route.chain, now - sent_batch.sent_at)
        row_outcomes = [
            local_outcomes.merge(remote_outcomes, route.score_bytes)
            for local_outcomes, remote_outcomes in zip(
                sent_batch.local_outcomes, outcomes.split(counts, route.score_bytes), strict=True
            )
        ]
        pairs = zip(sent_batch.requests, row_outcomes, strict=True)
        replies = self._reply_to_finished(pairs, route, sent_batch.started_at, now)
        return commands + replies + self._report_if_drained(route, now)

    def _reply_to_finished(
        self, pairs: Iterable[tuple[AdmittedRequest, RowOutcomes]], route: ChainRoute, started_at: float, now: float
    ) -> list[Command]:
        """Reply to requests whose rows have all finished."""
        results = [
            (admitted, self._result(admitted, outcomes, route)) for admitted, outcomes in pairs if not admitted.refused
        ]
        return self._reply_to_computed(results, started_at, now)

    def _result(
        self, admitted: AdmittedRequest, outcomes: RowOutcomes, route: ChainRoute
    ) -> InferTensors | InferRefusal:
        if ROW_NOT_FINITE in outcomes.statuses:
            return InferRefusal(
                "bad_input",
                f"input {admitted.request.inputs[0].name!r} holds NaN or infinity, the model takes finite values only",
            )
        if ROW_FAILED in outcomes.statuses:
            return InferRefusal(
                "failed", "the model failed on this request: a block cannot take its values, or its outputs hold NaN"
            )
        release = self.blocks.releases[admitted.running_version.version]
        early_exits = outcomes.statuses.count(ROW_EXITED_EARLY)
        self._count_rows("exit", early_exits)
        self._count_rows(self._exit_kind_of(route), admitted.rows - early_exits)
        spec = release.export.signature.outputs[0]
        return (InferTensor(spec.name, spec.datatype, (admitted.rows, *spec.shape[1:]), outcomes.scores),)

    def _report_if_drained(self, route: ChainRoute, now: float) -> list[Command]:
        """Report to the coordinator at once if this chain has been replaced and its last batch has finished."""
        best = self.routes.best.get(route.chain.version)
        if best is not None and best.chain == route.chain:
            return []
        if any(other.chain == route.chain for other in self._routes_in_use()):
            return []
        return self._on_versions_changed(now)

    def _on_declined(self, sender: str, batch_id: int, reason: str, now: float) -> list[Command]:
        sent_batch = self.in_flight.get(batch_id)
        if sent_batch is None or sender not in sent_batch.route.chain.tasks:
            return []
        self.routes.back_off(sent_batch.route.chain, f"{sender} {reason}", now)
        self._requeue_in_flight([batch_id])
        return self._on_versions_changed(now)

    def _requeue_in_flight(self, batch_ids: list[int]) -> None:
        requests: list[AdmittedRequest] = []
        for batch_id in batch_ids:
            sent_batch = self.in_flight.pop(batch_id)
            requests += [admitted for admitted in sent_batch.requests if not admitted.refused]
        self.queue.requeue(requests)

    def _abandon(self, admitted: AdmittedRequest, reason: RefusalReason, detail: str) -> Command:
        problem = self._route_problem(admitted.running_version.version) if reason == "deadline" else None
        return super()._abandon(admitted, reason, f"{detail}: {problem}" if problem else detail)

    def _unavailable_reason(self, version: int) -> tuple[RefusalReason, str]:
        reason, detail = super()._unavailable_reason(version)
        version = version or next(iter(self.blocks.releases), 0)
        problem = self._route_problem(version)
        if reason == "not_ready" and version not in self.versions.failed and problem:
            detail = f"version {version} is not ready: {problem}; try again later"
        return reason, detail

    def _route_problem(self, version: int) -> str | None:
        return self.routes.problems.get(version)

    # -- time --------------------------------------------------------------------------------

    def _check_timeouts(self, now: float) -> list[Command]:
        """Give up on overdue batches where that is possible, and set the timer again.

        A batch is given up if this node can run the model alone, or if none of its requests is waiting any more.
        """
        any_timed_out = False
        overdue_batches = [sent_batch for sent_batch in self.in_flight.values() if now >= sent_batch.timeout_at]
        for sent_batch in overdue_batches:
            chain = sent_batch.route.chain
            sent_batch.timeout_at = now + RETRY_INTERVAL_S
            if chain.version in self.routes.local_only or all(admitted.refused for admitted in sent_batch.requests):
                elapsed_s = now - sent_batch.sent_at
                helpers = " or ".join(chain.tasks[1:])
                self.routes.back_off(chain, f"{helpers} has not answered for {elapsed_s:.1f} s", now, elapsed_s)
                self.routes.reset_readiness(chain)
                any_timed_out = True
        commands = self._reconcile(now, urgent=any_timed_out)
        next_batch_timeout_at = min((sent_batch.timeout_at for sent_batch in self.in_flight.values()), default=None)
        for wake_at in (next_batch_timeout_at, self.prober.timeout_at):
            if wake_at is not None and wake_at > now:
                commands += self._set_timer(wake_at)
        return commands

    def _probe_links(self, now: float) -> list[Command]:
        """Send a due ping once no batch is in flight. Behind a batch, it would measure the queue and not the link."""
        task = self.prober.due_target(now) if self.blocks.is_idle else ""
        if not task:
            was_waiting = self.probe_due_since is not None
            self.probe_due_since = None
            return self._set_timer(now) if was_waiting else []
        if self.in_flight:
            if self.probe_due_since is None:
                self.probe_due_since = now
            return []
        self.probe_due_since = None
        return [*self.prober.send_ping(task, now), *self._set_timer(self.prober.timeout_at or now)]

    # -- versions and chains -----------------------------------------------------------------

    def _on_versions_changed(self, now: float) -> list[Command]:
        return self._reconcile(now, urgent=True)

    def _reconcile(self, now: float, urgent: bool) -> list[Command]:
        """Bring the blocks, routes and versions in line with the deployment and with the state of the helpers.

        With `urgent`, report to the coordinator even if no route has changed.
        """
        versions = self.versions
        blocks = self.blocks
        routes = self.routes
        if versions.deployment is None:
            return []
        previous_state = routes.best, routes.problems, versions.default_version
        self._update_desired_blocks()
        routes.choose_routes(blocks, now)
        self.unroutable_since = {
            version: self.unroutable_since.get(version, now)
            for version in blocks.releases
            if version not in routes.best
        }
        versions_in_grace = {
            version
            for version, since in self.unroutable_since.items()
            if version in versions.loaded and now < since + self.plan.deadline_s
        }
        sessions = {
            version: routes.local_only[version].session if version in routes.local_only else None
            for version in (*routes.best, *versions_in_grace)
        }
        versions.set_from_blocks(blocks.releases, sessions, blocks.failures())
        self._requeue_in_flight(
            [batch_id for batch_id, sent_batch in self.in_flight.items() if not routes.is_ready(sent_batch.route.chain)]
        )
        # The default version may have changed above, leaving an older one unused. If so, drop its blocks and routes.
        if self._update_desired_blocks():
            routes.choose_routes(blocks, now)
        # `links` names the helpers to which this node may have to send activations.
        self.prober.set_targets(task for task in versions.deployment.links if task in routes.live_helpers)
        commands: list[Command] = [*blocks.next_op(self.plan), *self._poll_helpers(now)]
        if urgent or previous_state != (routes.best, routes.problems, versions.default_version):
            commands += super()._on_versions_changed(now)
        return commands

    def _update_desired_blocks(self) -> bool:
        """Tell the loader which spans (ranges of blocks) are needed, and return whether the versions have changed.

        These are the spans of the deployed versions, and of older ones that are still the default or have open
        requests.
        """
        versions = self.versions
        blocks = self.blocks
        versions_in_use = {
            versions.default_version,
            *(admitted.running_version.version for admitted in self._unanswered_requests()),
        }
        releases = {release.version: release for release in versions.desired_releases}
        releases |= {
            version: release
            for version, release in blocks.releases.items()
            if version in versions_in_use and version not in releases
        }
        changed = releases.keys() != blocks.releases.keys()
        desired_spans = [
            BlockSpan.of(chain, chain.entry, release)
            for release in releases.values()
            if release.split is not None
            for chain in release.split.chains
        ]
        # `attempt` numbers the rollout. A new number makes the node retry what has failed to load.
        blocks.set_desired(releases, desired_spans, versions.attempt)
        return changed

    def _poll_helpers(self, now: float) -> list[Command]:
        """Ping the helpers that are not ready, and set the timer for the next poll, backoff end or grace period end."""
        commands: list[Command] = []
        if self.routes.awaited_helpers and now >= self.readiness_polled_at + RETRY_INTERVAL_S:
            self.readiness_polled_at = now
            commands += [
                Send(task, LinkPing(), newest=MAX_QUEUED_PINGS) for task in dict.fromkeys(self.routes.awaited_helpers)
            ]
        wake_times = [
            since + self.plan.deadline_s
            for version, since in self.unroutable_since.items()
            if version in self.versions.loaded
        ]
        if self.routes.awaited_helpers:
            wake_times.append(self.readiness_polled_at + RETRY_INTERVAL_S)
        if (backoff_end := self.routes.next_backoff_end(now)) is not None:
            wake_times.append(backoff_end)
        wake_at = min((time for time in wake_times if time > now), default=None)
        if wake_at is not None:
            commands += self._set_timer(wake_at)
        return commands
