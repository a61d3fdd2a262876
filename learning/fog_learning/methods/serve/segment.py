"""The helper task, which computes later blocks (groups of layers) of a served model that is split across nodes.

An *entry* task on another node receives the requests and computes the model's first blocks. A *chain* is the sequence
of tasks that its *rows* (one example's activations each) then pass through, as chosen by the coordinator. The model's
outputs are called *scores*. A *release* describes one model version, and its `export` holds the ONNX files.

The helper is a pure state machine: it receives events and returns commands, such as running an *op* (a named
computation). The op `advance` runs rows through the loaded blocks. The job's placement calls helpers "segment" tasks
(ADR 33).
"""

from __future__ import annotations

from math import prod

from msgspec import Struct, field

from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Joined,
    Left,
    Machine,
    OpCompleted,
    OpFailed,
    OpParams,
    RunOpWithArgument,
    Send,
    SetTimer,
    Started,
)
from fog_common.runtime.serving_events import Deployed, RequestReceived, Respond, ServedVersions
from fog_common.wire.serving.deployment import Deployment, ServingState, Signature
from fog_common.wire.serving.split import SplitState
from fog_learning.core.costs.cut_codecs import cut_codec_name
from fog_learning.methods.serve.block_loader import BLOCK_OP_TAG, BlockLoader, BlockSpan, LoadedSpan
from fog_learning.methods.serve.plan import Plan
from fog_learning.methods.serve.prober import MAX_QUEUED_PINGS, LinkProber
from fog_learning.serving.inference.checks import has_varying_cost, is_media, request_problem
from fog_learning.serving.inference.messages import (
    MAX_TENSOR_BYTES,
    InferRefusal,
    InferRequest,
    WarnedOutputs,
    tensor_bytes,
)
from fog_learning.serving.inference.op_table import AdvanceResult
from fog_learning.serving.inference.split_messages import (
    MAX_BATCHES_IN_FLIGHT,
    BatchDeclined,
    ChainResult,
    ForwardedAnswer,
    ForwardedRequest,
    ForwardedRows,
    LinkPing,
    LinkPong,
)
from fog_learning.serving.inference.split_settings import row_bytes, tensor_before


class ChainPosition(Struct, frozen=True, gc=False):
    """This task's place in one chain, and the blocks that it computes there. `next_task` is "" at the chain's end."""

    entry: str
    previous_task: str = field(name="before")
    next_task: str = field(name="after")
    span: BlockSpan = field(name="part")


class QueuedRows(Struct, frozen=True, gc=False):
    """A message of rows that has been accepted, with the inference session of the blocks that will compute it."""

    position: ChainPosition = field(name="leg")
    loaded: LoadedSpan
    forwarded: ForwardedRows = field(name="onward")
    score_bytes: int
    """The size of the model's output for one row."""

    @property
    def size_bytes(self) -> int:
        return len(self.forwarded.rows.data) + len(self.forwarded.outcomes.scores)


class QueuedRequest(Struct, frozen=True, gc=False):
    """Like QueuedRows, for a request that runs through the whole model by itself."""

    position: ChainPosition
    loaded: LoadedSpan
    forwarded: ForwardedRequest
    flops: float
    """0 if they are unknown, so that the op never runs on the thread that handles messages."""

    @property
    def size_bytes(self) -> int:
        return tensor_bytes(self.forwarded.inputs)


class HelperTask(Machine, kw_only=True):
    """Runs forwarded rows through its blocks, one batch at a time, and passes them on.

    It accepts rows only from the task before it in a chain. It sends them only to the next task, or sends their scores
    to the chain's entry once all are finished. Rows that it cannot compute are declined, so that the entry can use
    another chain. It tells each entry in a LinkPong which of its chains are ready here.

    It holds nothing that an entry could not send again, so it needs no checkpoint.
    """

    plan: Plan
    """The job's serving settings. `plan.activations` is the codec of the rows that travel between tasks."""
    name: str
    """This task's id."""
    prober: LinkProber
    """Measures the links to the tasks in `probe_targets`, with pings that they answer with a LinkPong."""
    model: str = ""
    probe_targets: tuple[str, ...] = field(default=(), name="links")
    blocks: BlockLoader = field(default_factory=BlockLoader, name="parts")
    positions: dict[int, ChainPosition] = field(default_factory=dict, name="legs")
    """This task's position in each chain, by the chain's key."""
    live_tasks: set[str] = field(default_factory=set, name="live")
    ready_chains: dict[str, tuple[int, ...]] = field(default_factory=dict, name="ready")
    """For each entry, the keys of its chains that can be computed here now."""
    pong_serial: int = field(default=0, name="serial")
    """Numbers the LinkPongs, so that their receiver can tell which is the newest."""
    queue: list[QueuedRows] = field(default_factory=list)
    batch: list[QueuedRows] = field(default_factory=list)
    requests: list[QueuedRequest] = field(default_factory=list)
    running_request: QueuedRequest | None = None
    batch_count: int = field(default=0, name="batches")

    def step(self, event: Event, now: float) -> list[Command]:
        commands = self._handle_event(event, now)
        if (self.queue or self.requests) and not (self.batch or self.running_request):
            self.batch_count += 1
            is_turn_of_requests = self.requests and (not self.queue or self.batch_count % 2)
            commands.append(self._begin_request() if is_turn_of_requests else self._begin_batch())
        # The prober has one estimator for each link that it measures.
        if self.prober.estimators and self.blocks.is_idle:
            task = self.prober.due_target(now)
            if task:
                commands += [*self.prober.send_ping(task, now), SetTimer(self.prober.timeout_at or now)]
        return commands

    def serving(self) -> ServingState:
        """Return the state that is reported to the coordinator."""
        blocks = self.blocks
        loaded = tuple(sorted({span.version for span in blocks.desired_spans if span in blocks.loaded}))
        split = SplitState(blocks.block_seconds(), self.prober.measurements())
        return ServingState(
            loaded_versions=loaded,
            failed_versions=blocks.failures(),
            attempt=blocks.attempt,  # the number of the coordinator's rollout of a model version
            loading_version=blocks.loading_version,
            split=split,
        )

    def _handle_event(self, event: Event, now: float) -> list[Command]:
        match event:
            case Delivered(sender, ForwardedRows() | ForwardedRequest() as forwarded):
                return self._admit(sender, forwarded)
            case OpCompleted(("answer",)) | OpFailed(("answer",)):
                return [self._on_answered(event)]
            case OpCompleted(("advance",)):
                batch, self.batch = self.batch, []
                return [
                    self._forward_result(queued, result) for queued, result in zip(batch, event.result, strict=True)
                ]
            case OpFailed(("advance",)):
                batch, self.batch = self.batch, []
                return [
                    _decline(queued.position.entry, queued.forwarded, "has failed to compute its blocks")
                    for queued in batch
                ]
            case OpCompleted() | OpFailed() if event.tag[0] == BLOCK_OP_TAG:
                should_report = self.blocks.on_op_ended(event)
                return self._on_chains_changed() if should_report else [*self.blocks.next_op(self.plan)]
            case Delivered(sender, LinkPing(ping_number)):
                pong = self._pong(sender, ping_number)
                if not ping_number:  # the sender only asks which chains are ready, and measures nothing
                    return [pong]
                return [pong, *self._on_probed(sender, now)]
            case Delivered(sender, LinkPong(ping_number)):
                return [self._served_versions()] if self.prober.on_pong(sender, ping_number, now) else []
            case Deployed(deployment):
                return self._deploy(deployment)
            case Started(roster):  # the roster lists the live tasks
                self.live_tasks = {peer.task for peer in roster}
            case Joined(peer):
                self.live_tasks.add(peer.task)
                is_helper = peer.slot < 0  # only entries have a slot number
                return self._on_chains_changed() if is_helper else [self._pong(peer.task)]
            case Left(peer):
                self.live_tasks.discard(peer.task)
                self.queue = [queued for queued in self.queue if queued.position.entry != peer.task]
                self.requests = [queued for queued in self.requests if queued.position.entry != peer.task]
                is_helper = peer.slot < 0
                return self._on_chains_changed() if is_helper else []
            case RequestReceived(request_id):  # only entries answer clients
                return [Respond(request_id, None)]
        return []

    # -- rows ------------------------------------------------------------------------------

    def _admit(self, sender: str, forwarded: ForwardedRows | ForwardedRequest) -> list[Command]:
        position = self.positions.get(forwarded.chain_key)
        if position is None or position.previous_task != sender:
            return [_decline(sender, forwarded, "is not assigned to this chain")]
        if (loaded := self.blocks.loaded.get(position.span)) is None:
            return [_decline(position.entry, forwarded, "has not loaded its blocks")]
        export = self.blocks.releases[position.span.version].export
        if isinstance(forwarded, ForwardedRequest):
            runs_all = (position.span.first, position.span.end) == (0, export.block_count)
            if not (runs_all and sender == position.entry and _request_fits(forwarded, export.signature)):
                return [_decline(position.entry, forwarded, f"has received a request from {sender} that does not fit")]
            is_cost_known = not (is_media(forwarded.inputs, export.signature) or has_varying_cost(export.signature))
            flops = loaded.flops * prod(forwarded.inputs[0].shape[:1]) if is_cost_known else 0.0
            return self._enqueue(QueuedRequest(position, loaded, forwarded, flops))
        rows = forwarded.rows
        outcomes = forwarded.outcomes
        score_bytes = row_bytes(export.signature.outputs[0])
        # `outcomes` records which rows have finished in earlier helpers, so it is empty if the entry is the sender.
        row_counts_match = not outcomes.statuses if sender == position.entry else outcomes.pending_count == rows.count
        if not (
            export.borders
            and row_counts_match
            and rows.fits(tensor_before(export, position.span.first), self.plan.activations)
            and outcomes.fits(score_bytes)
        ):
            return [_decline(position.entry, forwarded, f"has received rows from {sender} that do not fit")]
        activation_bytes = rows.count * row_bytes(tensor_before(export, position.span.end))
        result_bytes = max(rows.count, len(outcomes.statuses)) * score_bytes
        if max(activation_bytes, result_bytes) > MAX_TENSOR_BYTES:
            return [_decline(position.entry, forwarded, "cannot send the outputs of so many rows")]
        return self._enqueue(QueuedRows(position, loaded, forwarded, score_bytes))

    def _enqueue(self, new: QueuedRows | QueuedRequest) -> list[Command]:
        position = new.position
        waiting: list[QueuedRows | QueuedRequest] = [*self.queue, *self.requests]
        sizes = [(queued.position.entry, queued.size_bytes) for queued in waiting]
        entry_sizes = [size for entry, size in sizes if entry == position.entry]
        capacity_bytes = self.plan.queue_bytes
        # The limit for all entries is higher than the limit for each, so that no entry alone can fill the queue.
        if (
            len(entry_sizes) >= 2 * MAX_BATCHES_IN_FLIGHT
            or sum(entry_sizes) >= capacity_bytes
            or sum(size for _, size in sizes) >= capacity_bytes + MAX_TENSOR_BYTES
        ):
            return [_decline(position.entry, new.forwarded, "has a full queue")]
        if isinstance(new, QueuedRows):
            self.queue.append(new)
        else:
            self.requests.append(new)
        return []

    def _begin_batch(self) -> RunOpWithArgument:
        """Start a batch of the oldest queued rows, and of later ones for the same blocks that fit in."""
        first, *others = self.queue
        self.queue = []
        self.batch = [first]
        rows = first.forwarded.rows.count
        for queued in others:
            if queued.loaded == first.loaded and rows + queued.forwarded.rows.count <= self.plan.max_batch:
                self.batch.append(queued)
                rows += queued.forwarded.rows.count
            else:
                self.queue.append(queued)
        params: OpParams = {
            "flops": first.loaded.flops * rows,
            "batch": self.batch_count,
            "activations": cut_codec_name(self.plan.activations),
        }
        return RunOpWithArgument(
            "advance",
            {"session": first.loaded.session},
            ("advance",),
            params,
            argument=[[queued.forwarded.rows] for queued in self.batch],
        )

    def _begin_request(self) -> RunOpWithArgument:
        queued = self.running_request = self.requests.pop(0)
        request = queued.forwarded
        params: OpParams = {"flops": queued.flops, "batch": self.batch_count, "min_score": self.plan.min_score or 0.0}
        return RunOpWithArgument("answer", {"session": queued.loaded.session}, ("answer",), params, argument=request)

    def _on_answered(self, event: OpCompleted | OpFailed) -> Send:
        assert self.running_request is not None
        entry, request = self.running_request.position.entry, self.running_request.forwarded
        self.running_request = None
        if isinstance(event, OpFailed):
            return _decline(entry, request, "has failed to run the model")
        match event.result:
            case InferRefusal() as refusal:
                answer = ForwardedAnswer(request.batch_id, refusal=refusal)
            case WarnedOutputs(outputs, warnings):
                answer = ForwardedAnswer(request.batch_id, outputs, warnings)
            case outputs:
                answer = ForwardedAnswer(request.batch_id, outputs)
        return Send(entry, answer, newest=2 * MAX_BATCHES_IN_FLIGHT)

    def _forward_result(self, queued: QueuedRows, result: AdvanceResult) -> Send:
        """Send the unfinished rows to the next task or, if there are none, all scores to the entry.

        `newest` limits how many unacknowledged messages of one type are kept for a receiver that does not respond.
        """
        position, forwarded = queued.position, queued.forwarded
        outcomes = forwarded.outcomes.merge(result.outcomes, queued.score_bytes)
        if not result.pending_rows.count:
            return Send(position.entry, ChainResult(forwarded.batch_id, outcomes), newest=2 * MAX_BATCHES_IN_FLIGHT)
        next_message = ForwardedRows(forwarded.chain_key, forwarded.batch_id, result.pending_rows, outcomes)
        return Send(position.next_task, next_message, newest=2 * MAX_BATCHES_IN_FLIGHT * max(1, len(self.ready_chains)))

    # -- chains ----------------------------------------------------------------------------

    def _deploy(self, deployment: Deployment) -> list[Command]:
        self.model = deployment.model
        self.probe_targets = deployment.links
        self.positions = {}
        for release in deployment.releases:
            if release.split is None:
                continue
            for chain in release.split.chains:
                tasks = (*chain.tasks, "")
                index = tasks.index(self.name)
                self.positions[chain.key] = ChainPosition(
                    chain.entry, tasks[index - 1], tasks[index + 1], BlockSpan.of(chain, self.name, release)
                )
        self.blocks.set_desired(
            {release.version: release for release in deployment.releases},
            (position.span for position in self.positions.values()),
            deployment.attempt,
        )
        return self._on_chains_changed()

    def _on_chains_changed(self) -> list[Command]:
        """Recompute which chains are ready here, and notify the entries for which that has changed."""
        previously_ready = self.ready_chains
        self.ready_chains = {}
        for key, position in self.positions.items():
            can_pass_on = not position.next_task or position.next_task in self.live_tasks
            if position.span in self.blocks.loaded and can_pass_on:
                self.ready_chains[position.entry] = (*self.ready_chains.get(position.entry, ()), key)
        self.prober.set_targets(task for task in self.probe_targets if task in self.live_tasks)
        entries = [
            entry
            for entry in previously_ready | self.ready_chains
            if previously_ready.get(entry) != self.ready_chains.get(entry) and entry in self.live_tasks
        ]
        return [*map(self._pong, entries), self._served_versions(), *self.blocks.next_op(self.plan)]

    def _pong(self, recipient: str, ping_number: int = 0) -> Send:
        self.pong_serial += 1
        return Send(
            recipient,
            LinkPong(ping_number, self.pong_serial, self.ready_chains.get(recipient, ())),
            newest=MAX_QUEUED_PINGS,
        )

    def _on_probed(self, sender: str, now: float) -> list[RunOpWithArgument]:
        """Measure links and the blocks' compute times again when due, since a ping means that requests are coming."""
        if sender not in self.probe_targets:
            self.prober.uses += 1  # the prober measures again only after some activity
        return self.blocks.retime_if_due(self.plan, self.prober.interval_s, now)

    def _served_versions(self) -> ServedVersions:
        return ServedVersions(self.model, loading_finished=self.blocks.loading_finished)


def _request_fits(request: ForwardedRequest, signature: Signature) -> bool:
    inputs = request.inputs
    if not inputs or tensor_bytes(inputs) > MAX_TENSOR_BYTES or request_problem(InferRequest(inputs), signature):
        return False
    if request.is_frame and not (signature.accepted_image and is_media(inputs, signature) and inputs[0].shape == (1,)):
        return False
    return (request.scale is not None) == signature.own_scale


def _decline(recipient: str, forwarded: ForwardedRows | ForwardedRequest, reason: str) -> Send:
    return Send(recipient, BatchDeclined(forwarded.batch_id, reason), newest=2 * MAX_BATCHES_IN_FLIGHT)
