"""The helper task, which computes later blocks (groups of layers) of a served model that is split across nodes.

The op `advance` runs rows through the loaded blocks. The job's placement calls helpers "segment" tasks (ADR 33).
"""

from __future__ import annotations

from math import prod

from msgspec import Struct, field
from msgspec.structs import replace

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
from fog_common.wire.serving.deployment import MAX_EXITS, Deployment, ServingState, Signature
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
from fog_learning.serving.inference.split_settings import crossing_before, run_rows


class ChainPosition(Struct, frozen=True, gc=False):
    """This task's place in one chain, and the blocks that it computes there. `next_task` is "" at the chain's end."""

    entry: str
    previous_task: str
    next_task: str
    span: BlockSpan


class QueuedRun(Struct, frozen=True, gc=False):
    """A message that has been accepted, with the inference session of the blocks that will compute it."""

    position: ChainPosition
    loaded: LoadedSpan
    forwarded: ForwardedRows | ForwardedRequest
    flops: float
    """0 if they are unknown, so that the op never runs on the thread that handles messages."""
    size_bytes: int


class HelperTask(Machine, kw_only=True):
    """Runs forwarded rows through its blocks, one run at a time, and passes them on.

    It accepts rows only from the task before it in a chain. It sends them only to the next task, or sends their scores
    to the chain's entry once all are finished. Rows that it cannot compute are declined, so that the entry can use
    another chain. It tells each entry in a LinkPong which of its chains are ready here.

    It holds nothing that an entry could not send again, so it needs no checkpoint.
    """

    plan: Plan
    """The job's serving settings. `plan.activations` is the codec of the rows that travel between tasks."""
    name: str
    prober: LinkProber
    """Measures the links to the tasks in `probe_targets`, with pings that they answer with a LinkPong."""
    model: str = ""
    probe_targets: tuple[str, ...] = ()
    blocks: BlockLoader = field(default_factory=BlockLoader)
    positions: dict[int, ChainPosition] = field(default_factory=dict)
    """This task's position in each chain, by the chain's key."""
    live_tasks: set[str] = field(default_factory=set)
    ready_chains: dict[str, tuple[int, ...]] = field(default_factory=dict)
    """For each entry, the keys of its chains that can be computed here now."""
    pong_serial: int = 0
    """Numbers the LinkPongs, so that their receiver can tell which is the newest."""
    queue: list[QueuedRun] = field(default_factory=list)
    running: QueuedRun | None = None
    batch_count: int = 0

    def step(self, event: Event, now: float) -> list[Command]:
        commands = self._handle_event(event, now)
        if self.queue and not self.running:
            commands.append(self._begin_run())
        # The prober has one estimator for each link that it measures.
        if self.prober.estimators and self.blocks.is_idle and (task := self.prober.due_target(now)):
            commands += [*self.prober.send_ping(task, now), SetTimer(self.prober.timeout_at or now)]
        return commands

    def serving(self) -> ServingState:
        """Return the state that is reported to the coordinator."""
        blocks = self.blocks
        loaded = tuple(sorted({span.version for span in blocks.desired_spans if span in blocks.loaded}))
        split = SplitState(blocks.block_seconds(), self.prober.measurements(), stored_versions=blocks.stored_versions)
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
            case OpCompleted(("run",)) | OpFailed(("run",)):
                assert self.running is not None
                queued, self.running = self.running, None
                was_dropped = self.blocks.lacks_any([queued.loaded.session])
                return [self._pass_on(queued, event), *(self._on_chains_changed() if was_dropped else ())]
            case OpCompleted() | OpFailed() if event.tag[0] == BLOCK_OP_TAG:
                should_report = self.blocks.on_op_ended(event)
                return self._on_chains_changed() if should_report else [*self._next_load()]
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
            return self._enqueue(QueuedRun(position, loaded, forwarded, flops, tensor_bytes(forwarded.inputs)))
        run, signature = forwarded.run, export.signature
        max_rows = (
            min(self.plan.max_batch, run_rows(export)) if signature.batches and not has_varying_cost(signature) else 0
        )
        tensors = crossing_before(export, position.span.first)
        if not (export.borders and run.fits(tensors, self.plan.activations, max_rows)):
            return [_decline(position.entry, forwarded, f"has received rows from {sender} that do not fit")]
        rows = prod(run.tensors[0].shape) / max(1, prod(tensors[0].shape))
        flops = 0.0 if has_varying_cost(signature) else loaded.flops * rows
        return self._enqueue(QueuedRun(position, loaded, forwarded, flops, run.size_bytes))

    def _enqueue(self, new: QueuedRun) -> list[Command]:
        position = new.position
        sizes = [(queued.position.entry, queued.size_bytes) for queued in self.queue]
        entry_sizes = [size for entry, size in sizes if entry == position.entry]
        capacity_bytes = self.plan.queue_bytes
        # The limit for all entries is higher than the limit for each, so that no entry alone can fill the queue.
        if (
            len(entry_sizes) >= 2 * MAX_BATCHES_IN_FLIGHT
            or sum(entry_sizes) >= capacity_bytes
            or sum(size for _, size in sizes) >= capacity_bytes + MAX_TENSOR_BYTES
        ):
            return [_decline(position.entry, new.forwarded, "has a full queue")]
        self.queue.append(new)
        return []

    def _begin_run(self) -> RunOpWithArgument:
        queued = self.running = self.queue.pop(0)
        self.batch_count += 1
        params: OpParams = {
            "flops": queued.flops,
            "batch": self.batch_count,
            "min_score": self.plan.min_score or 0.0,
            "activations": cut_codec_name(self.plan.activations),
        }
        refs, message = {"session": queued.loaded.session}, queued.forwarded
        if isinstance(message, ForwardedRequest):
            return RunOpWithArgument("answer", refs, ("run",), params, argument=message)
        return RunOpWithArgument("advance", refs, ("run",), params, argument=message.run)

    def _pass_on(self, queued: QueuedRun, event: OpCompleted | OpFailed) -> Send:
        """Send a run to the next task or, once it has ended, to the entry.

        `newest` limits how many unacknowledged messages of one type are kept for a receiver that does not respond.
        """
        position, message = queued.position, queued.forwarded
        if isinstance(event, OpFailed):
            return _decline(position.entry, message, "has failed to compute its blocks")
        reply: ChainResult | ForwardedAnswer
        if isinstance(message, ForwardedRows):
            run = replace(event.result, exits=(*message.run.exits, *event.result.exits)[:MAX_EXITS])
            if run.tensors and position.next_task:
                newest = 2 * MAX_BATCHES_IN_FLIGHT * max(1, len(self.ready_chains))
                return Send(position.next_task, replace(message, run=run), newest=newest)
            reply = ChainResult(message.batch_id, run)
        elif isinstance(event.result, InferRefusal):
            reply = ForwardedAnswer(message.batch_id, refusal=event.result)
        elif isinstance(event.result, WarnedOutputs):
            reply = ForwardedAnswer(message.batch_id, event.result.outputs, event.result.warnings)
        else:
            reply = ForwardedAnswer(message.batch_id, event.result)
        return Send(position.entry, reply, newest=2 * MAX_BATCHES_IN_FLIGHT)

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
        dropped = [queued for queued in self.queue if self.blocks.lacks_any([queued.loaded.session])]
        self.queue = [queued for queued in self.queue if queued not in dropped]
        declines = (_decline(each.position.entry, each.forwarded, "has dropped its blocks") for each in dropped)
        return [*declines, *self._on_chains_changed()]

    def _next_load(self) -> list[RunOpWithArgument]:
        return self.blocks.next_op(self.plan, [self.running.loaded.session] if self.running else ())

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
        return [*map(self._pong, entries), self._served_versions(), *self._next_load()]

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
