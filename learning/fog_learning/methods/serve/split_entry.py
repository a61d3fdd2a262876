"""The entry task, which receives a node's inference requests, for a model that is split across nodes (ADR 33).

The entry computes the model's first blocks (groups of layers). A row may finish there through an early exit. The other
rows are sent along a *chain* of *helper* tasks on other nodes, which compute the later blocks and return the *scores*,
the model's outputs. A *route* is a chain whose first blocks are loaded on this node.

A helper that runs the whole model may be sent a request as it is, in place of rows (ADR 106).

The ops `begin`, `advance` and `finish` take a batch along a chain, and `infer` through the full model.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import ceil, inf, prod
from typing import Final

from msgspec import field
from msgspec.structs import replace

from fog_common.grouping import drop_oldest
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
from fog_learning.methods.serve.chain_batches import ChainBatch, OpenBatches, SentRun
from fog_learning.methods.serve.chains import ChainRoute, RouteTable
from fog_learning.methods.serve.entry import EntryTask
from fog_learning.methods.serve.prober import MAX_QUEUED_PINGS, LinkProber
from fog_learning.serving.inference.forwarded_answers import outputs_fit
from fog_learning.serving.inference.messages import (
    InferRefusal,
    InferRequest,
    InferTensors,
    RefusalReason,
    RunResult,
    SourceRequest,
    WarnedOutputs,
    tensor_bytes,
)
from fog_learning.serving.inference.op_table import StartedBatch
from fog_learning.serving.inference.split_messages import (
    MAX_BATCHES_IN_FLIGHT,
    BatchDeclined,
    ChainResult,
    ForwardedAnswer,
    ForwardedRequest,
    ForwardedRows,
    LinkPing,
    LinkPong,
    StageOutput,
)

RETRY_INTERVAL_S: Final = 2.0
"""The time between two polls of a helper that is not ready, and between two checks of an overdue batch."""
MAX_PROBE_WAIT_S: Final = 1.0
"""How long a link probe waits for a moment with no batch in flight. After that, new batches wait for the probe."""
MIN_BATCH_FLOPS: Final = 1e6
"""Less work than this is not divided to keep the stages busy, because a message costs as much."""
MAX_REPORTED_VERSIONS: Final = 8
"""How many loaded versions a report may list."""
BYTE_INPUT_CHECK_EVERY: Final = 64
"""One in this many ops inspects its inputs, to determine `SplitEntryTask.byte_inputs`."""
MAX_KEPT_FRAMES: Final = 64
MAX_KEPT_OUTPUT_BYTES: Final = 64 << 10
"""The limits on `SplitEntryTask.frame_answers`, and on each of them."""


class SplitEntryTask(EntryTask, kw_only=True):
    """An EntryTask that computes only the first blocks itself, and has helpers on other nodes compute the rest.

    In addition to the state of EntryTask, it holds its loaded blocks, a table of routes, the batches in flight and a
    prober that measures its network links to the helpers. After admission, a request passes through these phases:

    1. Queued. It waits until its version has a route, and that route can take another batch.
    2. Running locally. Its batch is decoded into runs, which pass through this node's blocks one by one.
    3. In flight. Each run goes on along the chain at once, so that all stages work at the same time.
    4. Finishing. When all runs are back, their outputs become the answers. If a batch fails, each request tries alone.

    These invariants hold:

    - A request stays on this node until it has its one reply, so helpers need to keep nothing. If a helper declines its
      batch or stops being ready, the request returns to the queue and takes the next chain that is ready.
    - A batch that times out is given up only if this node can run the model alone, or if none of its requests is
      waiting any more.
    - One op computes for a batch at a time, and at most MAX_BATCHES_IN_FLIGHT runs are in flight.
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
    open: OpenBatches = field(default_factory=OpenBatches)
    computing: int = 0
    """The number of the open batch that an op is working on, or 0. Its requests are then `batch`."""
    unroutable_since: dict[int, float] = field(default_factory=dict)
    """For each version that has no route, the time since when."""
    probe_due_since: float | None = None
    """The time since when a link probe has been waiting for the batches in flight, or None."""
    readiness_polled_at: float = -RETRY_INTERVAL_S
    byte_inputs: bool | None = None
    """Whether the last inspected inputs were integers from 0 to 255, which travel as one byte each. None if unknown."""
    next_look_at: int = 0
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
            self.routes.problems.get(version) or "",
            self.blocks.stored_versions,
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
        commands = self._dispatch(event, now)
        return commands + self._continue_batches(now) if self.open.batches else commands

    def _dispatch(self, event: Event, now: float) -> list[Command]:
        match event:
            case OpCompleted(("compress",)):
                (admitted,), self.batch = self.batch, []
                admitted.compressed_frame = event.result
                self.queue.requeue([] if admitted.refused else [admitted])  # its route may have changed meanwhile
                return self._expire_if_due(now)
            case OpFailed(("compress",), reason):
                return self._end_batch([InferRefusal("failed", reason)], now)
            case Delivered(sender, ForwardedAnswer() as answer):
                return self._on_forwarded_answer(sender, answer, now)
            case OpCompleted(("chain",)):
                return self._on_computed(event.result, now)
            case OpCompleted(("finish", int(number))) | OpFailed(("finish", int(number))):
                return self._on_finished(number, event.result if isinstance(event, OpCompleted) else [], now)
            case OpFailed(("chain",), reason):
                return self._on_computed(InferRefusal("failed", reason), now)
            case Delivered(sender, ChainResult(batch_id, run)):
                return self._on_chain_result(sender, batch_id, run, now)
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
            case OpFailed(("infer",), reason):
                return self._end_batch_locally([InferRefusal("failed", reason)] * len(self.batch), now)
            case OpCompleted() | OpFailed() if event.tag[0] == BLOCK_OP_TAG:
                should_report = self.blocks.on_op_ended(event)
                return self._on_versions_changed(now) if should_report else [*self._next_load()]
            case Started(roster):
                # The roster lists the live tasks. `slot` numbers the entry tasks from 0, and is -1 for a helper.
                self.routes.live_helpers = {peer.task for peer in roster if peer.slot < 0}
            case Joined(peer) | Left(peer):
                if isinstance(event, Joined):
                    self.routes.live_helpers |= {peer.task}
                else:
                    self.routes.live_helpers -= {peer.task}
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
        for batch in self.open.batches.values():
            yield from () if batch.number == self.computing else batch.waiting

    def _routes_in_use(self) -> list[ChainRoute]:
        return [*(batch.route for batch in self.open.batches.values()), *filter(None, [self.route])]

    def _next_load(self) -> list[RunOpWithArgument]:
        return self.blocks.next_op(self.plan, (route.session for route in self._routes_in_use()))

    def _is_saturated(self, route: ChainRoute) -> bool:
        """Two runs for each stage keep a large model's chain busy. More would wait where no deadline ends them."""
        is_large = route.max_rows == 1 and not self.plan.sends_only_inputs
        return (
            len(self.open.in_flight) >= min(MAX_BATCHES_IN_FLIGHT, 2 * len(route.chain.tasks) if is_large else inf)
            or sum(sent.size_bytes for sent in self.open.in_flight.values()) >= self.plan.queue_bytes
        )

    def _first_runnable_index(self, now: float) -> int | None:
        is_held = self.probe_due_since is not None and now >= self.probe_due_since + MAX_PROBE_WAIT_S
        runnable_versions = {
            version
            for version, route in self.routes.best.items()
            if not (route.chain.hops and (is_held or self._is_saturated(route) or self._awaits_more_rows(route)))
        }
        if not runnable_versions or self.open.holds_large_requests:
            return None
        for index, admitted in enumerate(self.queue.waiting):
            if admitted.running_version.version in runnable_versions:
                return index
        return None

    def _max_rows(self, first_index: int) -> int:
        first = self.queue.waiting[first_index]
        route = self.routes.best[first.running_version.version]
        if self._is_sent_whole(first, route):
            return 1
        # One batch of all rows would keep only one stage busy at a time.
        rows = sum(each.rows for each in self.queue.waiting) + sum(each.rows for each in self.open.in_flight.values())
        share = max(rows / len(route.chain.tasks), MIN_BATCH_FLOPS / max(1.0, route.flops))
        return min(self.plan.max_batch, route.max_rows, ceil(share))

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

    def _awaits_more_rows(self, route: ChainRoute) -> bool:
        """Whether to hold back a small batch from a low-latency chain that is already busy.

        Such a chain has recently returned a batch so fast that the overhead per message outweighs the time in transit.
        Two large batches are then faster than many small ones. So the entry waits until as many rows are queued as are
        in flight, or until they fill a batch.
        """
        if not self.open.in_flight or not self.routes.is_low_latency(route.chain):
            return False
        max_rows = min(self.plan.max_batch, route.max_rows)
        batches = self.open.batches
        rows_in_flight = sum(sent.rows for sent in self.open.in_flight.values() if batches[sent.batch].route == route)
        return sum(admitted.rows for admitted in self.queue.waiting[:max_rows]) < min(rows_in_flight, max_rows)

    def _run_batch(self, now: float) -> list[Command]:
        version = self.batch[0].running_version.version
        route = self.routes.best[version]
        release = self.blocks.releases[version]
        first, *others = self.batch
        is_frame = route.chain.hops and not others and self._is_frame(first)
        if is_frame and (outputs := self.frame_answers.get((version, first.caller.digest))):
            self._keep_frame_answer(first, outputs)
            return self._end_batch([outputs], now)
        if self._is_sent_whole(self.batch[0], route):
            return self._forward_request(route, now)
        self.prober.uses += len(self.batch)  # links are measured again only after enough requests
        looks = self.batch_count >= self.next_look_at and bool(release.export.borders)
        timing_ops = self.blocks.retime_if_due(self.plan, self.prober.interval_s, now)
        # Without helpers and early exits, use the op `infer`, which costs no more than for a model that is not split.
        if not (looks or route.chain.hops or release.exits):
            self.route, self.session = route, route.session
            return [self._infer_op(), *timing_ops]
        self.next_look_at = self.batch_count + BYTE_INPUT_CHECK_EVERY if looks else self.next_look_at
        batch = self.open.add(ChainBatch(self.batch_count, route, self.batch, now))
        rows = min(route.max_rows, sum(admitted.rows for admitted in self.batch))
        inputs = [admitted.request.inputs for admitted in self.batch]
        return [self._chain_op("begin", batch, inputs, max(1.0, route.flops) * rows, looks), *timing_ops]

    def _continue_batches(self, now: float) -> list[Command]:
        """End the batches that have failed, finish those whose runs are all back, and compute the next run of one."""
        commands: list[Command] = []
        for batch in list(self.open.batches.values()):
            if batch.number not in self.open.batches or batch.number == self.computing or not batch.decoded:
                continue
            runs = batch.decoded.runs[len(batch.local_runs) : len(batch.local_runs) + 1]
            if batch.refusal:
                commands += self._end_failed(batch, now)
            elif batch.is_complete and not batch.is_finishing:
                commands.append(self._finish_op(batch))
            elif (
                runs
                and batch.waiting
                and not self.batch
                and not (batch.route.chain.hops and self._is_saturated(batch.route))
            ):
                commands.append(
                    self._chain_op("advance", batch, runs[0], batch.route.flops * prod(runs[0][0].shape[:1]))
                )
        return commands

    def _finish_op(self, batch: ChainBatch) -> Command:
        """It runs beside a later batch, so that no answer waits for that, unless a load or a shadow op is in the way."""
        batch.is_finishing = True
        outputs = [batch.results[index] for index in range(len(batch.results))]
        return RunOpWithArgument(
            "finish",
            {"session": batch.route.session},
            ("finish", batch.number),
            {"flops": float(sum(output.size_bytes for output in outputs))},
            argument=(batch.decoded, outputs),
            concurrent=bool(self.batch) and not self.blocks.loading_version and self.next_shadow_at is not None,
        )

    def _chain_op(self, op: str, batch: ChainBatch, argument: object, flops: float, looks: bool = False) -> Command:
        self.computing, self.batch = batch.number, batch.requests
        self.route, self.session = batch.route, batch.route.session
        self.batch_count += op != "begin"  # the number by which the op can be interrupted
        first = batch.requests[0]
        params: OpParams = {
            "flops": flops if first.running_version.flops and not first.has_undecoded_media else 0.0,
            "batch": self.batch_count,
            "activations": cut_codec_name(self.plan.activations),
            "look": int(looks),  # asks the op whether the inputs fit into one byte each
        }
        return RunOpWithArgument(op, {"session": self.session}, ("chain",), params, argument=argument)

    def _is_frame(self, admitted: AdmittedRequest) -> bool:
        signature = self.blocks.releases[admitted.running_version.version].export.signature
        return isinstance(admitted.request, SourceRequest) and signature.accepted_image is not None

    def _is_sent_whole(self, admitted: AdmittedRequest, route: ChainRoute) -> bool:
        """Whether it travels as a ForwardedRequest. If the model has blocks, only a frame or file gains by that."""
        if not self.blocks.releases[route.chain.version].export.borders:
            return bool(route.chain.hops)
        is_compact = admitted.has_undecoded_media or self._is_frame(admitted)
        return bool(route.chain.hops) and self.plan.sends_only_inputs and is_compact

    def _forward_request(self, route: ChainRoute, now: float) -> list[Command]:
        (admitted,) = self.batch
        release = self.blocks.releases[route.chain.version]
        is_frame = self._is_frame(admitted)
        if is_frame and not admitted.compressed_frame:
            argument = (release.export.signature, admitted.request.inputs)
            return [RunOpWithArgument("compress", {}, ("compress",), {"flops": 0}, argument=argument)]
        self.batch = []
        inputs = admitted.compressed_frame or admitted.request.inputs
        message = ForwardedRequest(route.chain.key, self.last_batch_id + 1, inputs, is_frame, release.scale)
        batch = self.open.add(ChainBatch(self.batch_count, route, [admitted], self.batch_started_at))
        return self._send(message, batch, admitted.rows, tensor_bytes(inputs), now)

    def _on_forwarded_answer(self, sender: str, answer: ForwardedAnswer, now: float) -> list[Command]:
        batch = self.open.awaiting(answer.batch_id, sender)
        if batch is None or batch.decoded:
            return []
        route, (admitted,) = batch.route, batch.requests
        release = self.blocks.releases.get(route.chain.version)  # it stays as long as the request waits
        inputs = admitted.compressed_frame or admitted.request.inputs
        if release and not (answer.refusal or outputs_fit(answer.outputs, inputs, release.export.signature)):
            return self._on_declined(sender, answer.batch_id, "has sent outputs that do not fit", now)
        commands = self._expire_if_due(now)
        self.routes.record_success(route.chain, now - self.open.in_flight[answer.batch_id].sent_at)
        self.open.close(batch)
        result: RunResult
        if answer.refusal:
            result = InferRefusal(answer.refusal.reason, printable(answer.refusal.detail, 1000))
        else:
            result = WarnedOutputs(answer.outputs, answer.warnings)
            if not admitted.refused:
                self._count_rows("last", admitted.rows)
                if admitted.compressed_frame and not answer.warnings:
                    self._keep_frame_answer(admitted, answer.outputs)
        replies = self._reply_to_computed([(admitted, result)], batch.started_at, now)
        return commands + replies + self._report_if_drained(route, now)

    def _keep_frame_answer(self, admitted: AdmittedRequest, outputs: InferTensors) -> None:
        if admitted.caller.digest and tensor_bytes(outputs) <= MAX_KEPT_OUTPUT_BYTES:
            key = (admitted.running_version.version, admitted.caller.digest)
            self.frame_answers.pop(key, None)
            self.frame_answers[key] = outputs
            drop_oldest(self.frame_answers, keep=MAX_KEPT_FRAMES)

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

    def _on_computed(self, result: StartedBatch | StageOutput | InferRefusal, now: float) -> list[Command]:
        """Go on with the batch for which the op `begin` or `advance` has ended."""
        commands = self._expire_if_due(now)
        batch, route, requests = self.open.batches.get(self.computing), self.route, self.batch
        assert route is not None
        self.computing, self.batch = 0, []
        self.route = self.session = None
        if batch is None:  # its chain has broken meanwhile
            self.queue.requeue([admitted for admitted in requests if not admitted.refused])
            return commands + self._report_if_drained(route, now)
        batch.requests = requests
        if isinstance(result, StartedBatch):
            self.byte_inputs = self.byte_inputs if result.byte_inputs is None else result.byte_inputs
            batch.decoded, result = result.batch, result.first
        if not batch.waiting:
            self.open.close(batch)
        elif isinstance(result, InferRefusal) or result.failure:
            batch.refusal = result if isinstance(result, InferRefusal) else _failure(result)
            return commands + self._end_failed(batch, now)
        elif not (result.tensors and route.chain.hops):
            batch.add_result(len(batch.local_runs), result)
            batch.local_runs.append(StageOutput())
        else:
            assert batch.decoded is not None
            has_rows = requests[0].running_version.supports_batching
            rows = batch.decoded.runs[len(batch.local_runs)][0].shape[0] - result.exited_rows if has_rows else 0
            message = ForwardedRows(route.chain.key, self.last_batch_id + 1, StageOutput(result.tensors))
            commands += self._send(message, batch, rows, message.run.size_bytes, now)
            batch.local_runs.append(StageOutput(exits=result.exits))
        return commands + self._report_if_drained(route, now)

    def _send(
        self, message: ForwardedRows | ForwardedRequest, batch: ChainBatch, rows: int, size_bytes: int, now: float
    ) -> list[Command]:
        self.last_batch_id = message.batch_id
        chain = batch.route.chain
        remaining_s = min(admitted.deadline for admitted in batch.waiting) - now
        timeout_at = now + self.routes.timeout_s(chain, remaining_s, max(1, rows), self.blocks)
        self.open.in_flight[message.batch_id] = SentRun(
            batch.number, len(batch.local_runs), rows, size_bytes, now, timeout_at
        )
        # Beyond `newest`, older unacknowledged messages are dropped.
        return [Send(chain.hops[0].task, message, newest=2 * MAX_BATCHES_IN_FLIGHT), *self._set_timer(timeout_at)]

    def _on_chain_result(self, sender: str, batch_id: int, run: StageOutput, now: float) -> list[Command]:
        batch = self.open.awaiting(batch_id, sender)
        if batch is None or not batch.decoded:
            return []
        sent, chain = self.open.in_flight[batch_id], batch.route.chain
        release = self.blocks.releases.get(chain.version)  # it stays as long as a request waits
        if release and not (run.failure or run.is_result_of(sent.rows, release.export)):
            return self._on_declined(sender, batch_id, "has sent scores that do not fit", now)
        commands = self._expire_if_due(now)
        del self.open.in_flight[batch_id]
        self.routes.record_success(chain, now - sent.sent_at)
        if run.failure:
            batch.refusal = _failure(run)
        elif not batch.waiting:
            self.open.close(batch)
        else:
            batch.add_result(sent.index, replace(run, exits=(*batch.local_runs[sent.index].exits, *run.exits)))
        return commands + self._report_if_drained(batch.route, now)

    def _on_finished(self, number: int, results: list[RunResult], now: float) -> list[Command]:
        commands = self._expire_if_due(now)
        if (batch := self.open.batches.get(number)) is None:
            return commands
        if not results:
            batch.refusal = InferRefusal("failed", "the model's outputs could not be made into an answer")
            return commands
        self.open.close(batch)
        pairs = list(zip(batch.requests, results, strict=True))
        answered = [pair for pair in pairs if not (pair[0].refused or isinstance(pair[1], InferRefusal))]
        rows = sum(admitted.rows for admitted, _ in answered)
        early_exits = min(rows, sum(output.exited_rows for output in batch.results.values()))
        self._count_rows("exit", early_exits)
        self._count_rows(self._exit_kind_of(batch.route), rows - early_exits)
        for admitted, result in answered:
            if isinstance(result, tuple) and self._is_frame(admitted):
                self._keep_frame_answer(admitted, result)
        commands += self._reply_to_computed(pairs, batch.started_at, now)
        return commands + self._report_if_drained(batch.route, now)

    def _end_failed(self, batch: ChainBatch, now: float) -> list[Command]:
        """Refuse a single request. Those of a larger batch try again, each by itself."""
        commands = []
        if len(batch.requests) == 1 and batch.refusal:
            self.open.close(batch)
            commands = self._reply_to_computed([(batch.requests[0], batch.refusal)], batch.started_at, now)
        else:
            for admitted in batch.requests:
                admitted.runs_alone = True
            self._requeue([batch])
        return commands + self._report_if_drained(batch.route, now)

    def _report_if_drained(self, route: ChainRoute, now: float) -> list[Command]:
        """Report to the coordinator at once if this chain has been replaced and its last batch has finished."""
        best = self.routes.best.get(route.chain.version)
        if best is not None and (best.chain, best.session) == (route.chain, route.session):
            return []
        if any(other.chain == route.chain for other in self._routes_in_use()):
            return []
        return self._on_versions_changed(now)

    def _on_declined(self, sender: str, batch_id: int, reason: str, now: float) -> list[Command]:
        if (batch := self.open.awaiting(batch_id, sender)) is None:
            return []
        self.routes.back_off(batch.route.chain, f"{sender} {reason}", now)
        self._requeue([batch])
        return self._on_versions_changed(now)

    def _requeue(self, batches: list[ChainBatch]) -> None:
        """Put their requests back into the queue. Those that an op is working on follow when it ends."""
        for batch in batches:
            self.open.close(batch)
            self.queue.requeue([] if batch.number == self.computing else batch.waiting)

    def _abandon(self, admitted: AdmittedRequest, reason: RefusalReason, detail: str) -> Command:
        problem = self.routes.problems.get(admitted.running_version.version) if reason == "deadline" else None
        return super()._abandon(admitted, reason, f"{detail}: {problem}" if problem else detail)

    def _unavailable_reason(self, version: int) -> tuple[RefusalReason, str]:
        reason, detail = super()._unavailable_reason(version)
        version = version or next(iter(self.blocks.releases), 0)
        problem = self.routes.problems.get(version)
        if reason == "not_ready" and version not in self.versions.failed and problem:
            detail = f"version {version} is not ready: {problem}; try again later"
        return reason, detail

    # -- time --------------------------------------------------------------------------------

    def _check_timeouts(self, now: float) -> list[Command]:
        """Give up on overdue batches where that is possible, and set the timer again.

        A batch is given up if this node can run the model alone, or if none of its requests is waiting any more.
        """
        any_timed_out = False
        for sent in [sent for sent in self.open.in_flight.values() if now >= sent.timeout_at]:
            batch = self.open.batches[sent.batch]
            chain = batch.route.chain
            sent.timeout_at = now + RETRY_INTERVAL_S
            if chain.version in self.routes.local_only or not batch.waiting:
                elapsed_s = now - sent.sent_at
                helpers = " or ".join(chain.tasks[1:])
                self.routes.back_off(chain, f"{helpers} has not answered for {elapsed_s:.1f} s", now, elapsed_s)
                self.routes.reset_readiness(chain)
                any_timed_out = True
        commands = self._reconcile(now, urgent=any_timed_out)
        next_batch_timeout_at = min((sent.timeout_at for sent in self.open.in_flight.values()), default=None)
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
        if self.open.in_flight:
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
        sending = {sent.batch for sent in self.open.in_flight.values()}
        self._requeue(
            [
                batch
                for batch in self.open.batches.values()
                if not (batch.is_complete or routes.is_ready(batch.route.chain))
                or not (batch.number in sending or batch.waiting)
            ]
        )
        # The default version may have changed above, leaving an older one unused. If so, drop its blocks and routes.
        if self._update_desired_blocks():
            routes.choose_routes(blocks, now)
        # `links` names the helpers to which this node may have to send activations.
        split = versions.deployment.active.split
        links = () if split is not None and split.skips_probes else versions.deployment.links
        self.prober.set_targets(task for task in links if task in routes.live_helpers)
        commands: list[Command] = [*self._next_load(), *self._poll_helpers(now)]
        if urgent or previous_state != (routes.best, routes.problems, versions.default_version):
            commands += super()._on_versions_changed(now)
        return commands

    def _update_desired_blocks(self) -> bool:
        """Tell the loader which spans (ranges of blocks) are needed, and return whether the versions have changed.

        These are the spans of the deployed versions, and of older ones that are still the default or have open
        requests, if there is room for those.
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
            if release.split is not None and (release in versions.desired_releases or not release.split.is_tight)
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
        future_times = [time for time in wake_times if time > now]
        return commands + self._set_timer(min(future_times)) if future_times else commands


def _failure(run: StageOutput) -> InferRefusal:
    return InferRefusal("failed", printable(run.failure, 1000))
