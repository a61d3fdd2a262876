"""A worker of the simulator.

It runs the real `WorkerCore` in virtual time. That core does no I/O but returns effects, and its `host` runs the tasks'
state machines. The process, the disk and the duration of ops are modelled, but the ops really compute their values.

The coordinator's assignment (`DesiredJob`) holds the job file and the placement table. If nodes are in a radio cell,
the base `station` may schedule their updates, or sum them over the `air` as analogue signals.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from functools import lru_cache, partial
from random import Random
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec

from fog_agent.shared.pipe_frames import StateReport, WorkerSetup
from fog_agent.worker import hosting
from fog_agent.worker.core import WorkerCore
from fog_agent.worker.effects import (
    AssignSlots,
    Connect,
    LogException,
    LogMessage,
    PrepareBackend,
    Subscribe,
    Unsubscribe,
)
from fog_agent.worker.hosting import PreparedJob
from fog_agent.worker.pending_requests import PendingRequests
from fog_agent.worker.personalised_model import store_personalised_model
from fog_common.bus.base import BrokerConfig, BusEvent
from fog_common.disclosure import problem_of, public
from fog_common.energy.hardware import Board
from fog_common.energy.model import EnergyBreakdown
from fog_common.errors import FogError, OpError
from fog_common.identity.interfaces import IdentityKeys
from fog_common.runtime.checkpoints.record import CheckpointRecord
from fog_common.runtime.effects import Compute, Persist, WithdrawCompute
from fog_common.runtime.personalised_models import KEEP_MODEL_OP
from fog_common.runtime.serving_events import Respond
from fog_common.transfer.messages import PublishFrame
from fog_common.wire.control.messages import DesiredJob, Profile, WorkerState
from fog_coordinator.placement.node_selection import data_task_id
from fog_learning.core.backend import Backend
from fog_learning.core.op_table import GRANT_OP
from fog_learning.core.registry import method_of
from fog_learning.job.sections import JobFile
from fog_learning.serving.inference.messages import InferReply, InferRequest
from fog_sim.costs import OpCosts
from fog_sim.disk import SimDisk
from fog_sim.interfaces import Port
from fog_sim.links import NodeModel
from fog_sim.mobility import SENSING_INTERVAL_S
from fog_sim.network import Connection, SimBroker
from fog_sim.radio.station import BaseStation
from fog_sim.virtual_time import Kernel, Wakeup

if TYPE_CHECKING:
    from fog_learning.privacy.guard import PrivacyGuard

WORKER_START_S: Final = 0.5
"""Virtual seconds from the start of a process to its preflight at normal node speed."""
MAX_SLOTS_WITH_EVENT_LOG: Final = 64
"""In jobs with more slots than this, hosts keep no debugging log of recent events, because it takes much memory."""
OUTSIDE_CELL_REASON: Final = (
    "cell.air: this node has its own link, so its update cannot add up with those in the cell; "
    "select only nodes of the cell"
)
AIR_PRIVACY_REASON: Final = public(
    "cell.air: updates that add up in the air cannot be masked or accounted; remove the job's section `privacy`"
)
"""`public` declares that the text reveals nothing about the training data, so that it may leave the node."""
DISK_FULL_ERROR: Final = "[Errno 28] No space left on device"


def all_slots(job: JobFile, desired: DesiredJob) -> tuple[dict[str, int], int]:
    """Return the slot of every data task in the job, and the number of slots.

    One node's placement table may list only a few of these tasks.
    """
    slots = desired.placement.slots
    slot_by_task = {
        data_task_id(role.name, slot): slot
        for slot in range(slots)
        for role in method_of(job).roles
        if role.bound == "slot"  # the role has one task for each slot
    }
    return slot_by_task, slots


@lru_cache(maxsize=16)
def _shared_spec(spec: bytes) -> dict[str, Any]:
    """Decode a job file. The result is cached so that all nodes share one copy of its sections."""
    return msgspec.msgpack.decode(spec, type=dict[str, Any])


class SharedBackend:
    """Op backend and costs that all simulated workers of one job share."""

    def __init__(self, job: JobFile, backend: Backend, costs: OpCosts) -> None:
        self.job = job
        self.backend = backend
        self.problems = hosting.preflight(job, backend)
        self.costs = costs if self.problems else costs.with_measured_blocks(job, backend.blocks)
        self._view = 0
        """The view whose slots the backend currently has."""

    def update_slots(self, desired: DesiredJob) -> None:
        """Take over the slots and inputs of a newer view, once for all workers."""
        if desired.placement.view > self._view:
            self._view = desired.placement.view
            self.backend.assign(*all_slots(self.job, desired), desired.inputs)


class World(Protocol):
    """The part of the simulation that a node uses."""

    kernel: Kernel
    broker: SimBroker
    fleet: str
    station: BaseStation | None

    def prepare_backend(self, desired: DesiredJob) -> SharedBackend: ...

    def trace(self, kind: str, node: str, text: str) -> None: ...

    def on_checkpoint_written(self, node: str, record: CheckpointRecord, replica: bool) -> None: ...


class WorkerNode(Protocol):
    """The part of a node that its worker uses."""

    world: World
    name: str
    profile: Profile
    model: NodeModel
    """The speed of the node's processor and disk."""
    board: Board
    """The power figures of its computer."""
    port: Port
    """Its network interface. `port.local` is a second one, to the broker of its local network, if it has that."""
    disk: SimDisk
    slowness: float
    """The factor by which computations take longer than `model` says."""
    op_joules: float
    chunk_bytes: int
    keys: IdentityKeys | None

    def speed_gauges(self) -> dict[str, float]:
        """Return the figures for the node's speed that a real worker would measure."""
        ...

    def when_awake(self, worker: SimWorker | None, action: Callable[..., None], *arguments: Any) -> None:
        """Run the action now, or once an injected freeze of the node is over. Drop it if the worker has ended."""
        ...

    def schedule(self, seconds: float, worker: SimWorker, action: Callable[[], None]) -> None: ...

    def on_worker_state(self, worker: SimWorker, state: WorkerState, urgent: bool) -> None: ...

    def on_worker_exited(self, worker: SimWorker, code: int) -> None: ...


class SimWorker:
    """One worker process, which passes events to its core and carries out the core's effects at virtual times.

    It goes through these phases:

    1. Starting. The first assignment begins a start-up delay, after which the core receives the newest assignment.
    2. Preparing. The worker obtains the job's shared backend, runs the preflight and loads its checkpoints from the
       node's disk.
    3. Running. It runs one op at a time, plus one concurrent op in a serving job. An op's values are computed when it
       begins, but the core learns of them only after the modelled duration. A checkpoint likewise reaches the disk only
       after its modelled write time.
    4. Ended. Its scheduled actions are dropped, so an op or a checkpoint that was under way is lost as in a real crash.

    An ended worker is never reused. The agent starts a new one with a higher `incarnation` number.
    """

    def __init__(self, node: WorkerNode, job: str, incarnation: int) -> None:
        self.node = node
        self.job = job
        self.incarnation = incarnation
        self.alive = True
        self.joules = EnergyBreakdown()
        self.connection: Connection | None = None
        profile, world = node.profile, node.world
        setup = WorkerSetup(
            node=node.name,
            site=profile.site,
            tier=profile.tier,
            fleet=world.fleet,
            broker=BrokerConfig(username=node.name),
            state_dir="",
            job=job,
            incarnation=incarnation,
            chunk_bytes=node.chunk_bytes,
            rows=profile.rows,
            max_row_share=profile.max_row_share or None,
            backend="simulated",
        )
        keys = node.keys
        get_keys = None if keys is None else lambda: keys
        self.core = WorkerCore(setup, world.kernel.now, lambda: self.joules, get_keys)
        self._assigned: DesiredJob | None = None
        self._is_running = False
        """Whether the start-up delay is over, so that assignments go straight to the core."""
        self._shared: SharedBackend | None = None
        self._guard: PrivacyGuard | None = None
        """A wrapper around the backend that enforces the job's privacy settings, if it has any."""
        self._ops: deque[Compute] = deque()
        self._busy = [False, False]
        """Whether an ordinary op and a concurrent op are running, indexed by `Compute.concurrent`."""
        self._pending_requests = PendingRequests()
        self._last_sensed: object = None
        """The sensing interval, view and set of tasks for which the tasks were last told who is in range."""
        self._wakeup = Wakeup(world.kernel, partial(node.when_awake, self, self._on_timer))
        self._wakeup.set(self.core.next_timer())

    # -- life ------------------------------------------------------------------------------

    def assign(self, desired: DesiredJob) -> None:
        # Swap the job file's sections for equal ones that all nodes share, to save memory.
        desired.spec.update(_shared_spec(msgspec.msgpack.encode(desired.spec)))
        is_first = self._assigned is None
        self._assigned = desired
        if self._is_running:
            self.core.on_assign(self._now, desired)
            self._perform_effects()
        elif is_first:
            self.node.schedule(WORKER_START_S * self.node.slowness, self, self._start)

    def _start(self) -> None:
        assert self._assigned is not None
        self._is_running = True
        self.joules.compute += WORKER_START_S * self.node.slowness * self.node.board.core_w
        self.core.on_assign(self._now, self._assigned)
        self._perform_effects()

    def end(self) -> None:
        """End the process, and leave its connection as it is."""
        self.alive = False
        self._wakeup.set(None)
        self._pending_requests.refuse_all()

    def kill(self) -> None:
        self.end()
        if self.connection is not None:
            self.connection.kill()

    def stop(self) -> None:
        self.core.on_stop(self._now)
        self._perform_effects()
        self.kill()
        self.node.on_worker_exited(self, 0)

    # -- events ----------------------------------------------------------------------------

    @property
    def _now(self) -> float:
        return self.node.world.kernel.now

    def send_request(self, request: InferRequest, on_reply: Callable[[InferReply | None], None]) -> None:
        """See SimNode.send_request."""

        def reply_later(reply: InferReply | None) -> None:
            self.node.world.kernel.after(0.0, partial(on_reply, reply if self.alive else None))

        request_id = self._pending_requests.register(reply_later)
        self.node.when_awake(self, self._on_request, request_id, request)

    def _on_request(self, request_id: int, request: InferRequest) -> None:
        self.core.on_request(self._now, request_id, request)
        self._perform_effects()

    def _on_bus_event(self, event: BusEvent) -> None:
        self._report_contacts()
        self._report_link()
        self.core.on_bus(self._now, event)
        self._perform_effects()

    def _report_contacts(self) -> None:
        """If nodes move, tell the tasks which other nodes are in radio range, before they act.

        Only methods that set `contacts` are told. They also get the figures (`facts`) of this node's own link.
        """
        mobility = self.node.world.broker.mobility
        host = self.core.host
        port = self.node.port
        if mobility is None or host is None or self._shared is None or not self._shared.costs.method.contacts:
            return
        state = (self._now // SENSING_INTERVAL_S, host.table.view, list(host.rounds()))
        if state != self._last_sensed:
            self._last_sensed = state
            host.on_nearby(self._now, mobility.contacts(self.node.name, self._now), (port.local or port).link.facts())

    def _report_link(self) -> None:
        if self.connection is not None and (stats := self.connection.stats) is not None:
            self.core.on_link(stats)

    def _on_timer(self) -> None:
        self._report_link()
        self.core.on_timer(self._now)
        self._perform_effects()

    # -- effects ---------------------------------------------------------------------------

    def _perform_effects(self) -> None:
        while effects := self.core.take():
            for effect in effects:
                match effect:
                    case PublishFrame(topic, payload, _):
                        self._bus.publish(topic, payload)
                    case Compute():
                        self._ops.append(effect)
                    case Respond():
                        self._pending_requests.resolve(effect)
                    case WithdrawCompute(serial):
                        for compute in [compute for compute in self._ops if compute.serial == serial]:
                            self._ops.remove(compute)
                            self.core.on_op_withdrawn(compute)
                    case Persist():
                        self._write_checkpoint(effect)
                    case Subscribe(filters):
                        self._bus.subscribe(*filters)
                    case Unsubscribe(filters):
                        self._bus.unsubscribe(*filters)
                    case AssignSlots(desired):
                        assert self._shared is not None
                        self._shared.update_slots(desired)
                    case StateReport(state, urgent):
                        self.node.on_worker_state(self, state, urgent)
                    case LogMessage(text, warning):
                        self.node.world.trace("warning" if warning else "worker", self.node.name, text)
                    case LogException(_, error):
                        raise error  # the simulator exposes bugs instead of logging them
                    case PrepareBackend(desired):
                        self._prepare(desired)
                    case Connect(filters):
                        on_event = partial(self.node.when_awake, self, self._on_bus_event)
                        self.connection = Connection(
                            self.node.world.broker, self.node.port, on_event, energy_account=self.joules
                        )
                        self.connection.subscribe(*filters)
                        self.connection.start()
        if self._ops:
            self._begin_ops()
        self._wakeup.set(self.core.next_timer() if self.alive else None)

    @property
    def _bus(self) -> Connection:
        assert self.connection is not None
        return self.connection

    def _prepare(self, desired: DesiredJob) -> None:
        node, now = self.node, self._now
        try:
            shared = self._shared = node.world.prepare_backend(desired)
        except FogError as error:
            # The error cannot quote training data (`reads_rows`), so its text need not be redacted.
            self.core.on_prepare_failed(now, (problem_of(error, reads_rows=False),))
            return
        problems = self._refusal(shared, desired)
        if shared.job.privacy.is_enabled and not (problems or shared.problems):
            from fog_learning.privacy.guard import PrivacyGuard

            secrets = self.core.node_secrets(
                Random(f"{shared.job.seed}/{node.name}/{self.incarnation}").randbytes, has_aes=True
            )
            self._guard = PrivacyGuard(
                shared.job,
                shared.backend,
                desired.placement.slots,
                secrets,
                partial(node.disk.log, self.job),
                node.disk.ledgers,  # the privacy budget that has been spent
            )
            problems = self._guard.preflight(self._local_slots(desired))
        if problems:
            self.core.on_prepare_failed(now, tuple(problems))
            return
        disk = node.disk.for_job(self.job)
        self.core.on_prepared(
            now,
            PreparedJob(
                shared.job,
                shared.backend,
                disk=disk,
                checkpoint_index=disk.load(),
                speed_gauges=node.speed_gauges(),
                guard=self._guard,
            ),
        )
        if self.core.host is not None and desired.placement.slots > MAX_SLOTS_WITH_EVENT_LOG:
            self.core.host.event_log.disable()

    def _refusal(self, shared: SharedBackend, desired: DesiredJob) -> list[str]:
        # If the shared backend's problems come from one slot, only the node that has this slot fails.
        failing_slot = getattr(shared.backend, "unfit_slot", None)
        if shared.problems and (failing_slot is None or failing_slot in self._local_slots(desired)):
            return shared.problems
        station = self.node.world.station
        if station and station.air:
            if shared.job.privacy.is_enabled:
                return [AIR_PRIVACY_REASON]
            if self.node.port.terminal is None and self._local_slots(desired):
                return [OUTSIDE_CELL_REASON]
        return []

    def _local_slots(self, desired: DesiredJob) -> Collection[int]:
        slot_by_task, _ = hosting.slots_of(desired, self.node.name)
        return slot_by_task.values()

    def _begin_ops(self) -> None:
        """Begin the next ordinary op, and in a serving job the next concurrent one, unless such an op is running."""
        is_serving = self._shared is not None and self._shared.costs.method.serves
        for concurrent in (False, True) if is_serving else (False,):
            if self._busy[concurrent]:
                continue
            compute = next((queued for queued in self._ops if queued.concurrent == concurrent), None)
            if compute is not None:
                self._ops.remove(compute)
                self._begin_op(compute)

    def _begin_op(self, compute: Compute) -> None:
        """Compute an op's values at once, and schedule its completion after the modelled duration."""
        self._busy[compute.concurrent] = True
        node, shared, host = self.node, self._shared, self.core.host
        assert shared is not None
        assert host is not None
        params = hosting.op_params(shared.job, compute.op, compute.params, host.table.peers.get(compute.task))
        flops = shared.costs.flops(compute.op, params)
        seconds = (node.model.op_overhead_s + flops / node.model.flops) * node.slowness
        joules = seconds * node.board.core_w
        node.op_joules += joules
        self.joules.compute += joules
        station = node.world.station
        extra_wait_s = 0.0
        air = station.air if station else None
        air_ops = air.ops(shared.backend, shared.costs.method, node.name, self.joules) if air else None
        try:
            if compute.op == KEEP_MODEL_OP:  # save the node's personalised model to its disk
                outputs, metrics = store_personalised_model(
                    host, shared.job, shared.backend, self.core.desired, compute, node.disk.models.__setitem__
                )
            else:
                outputs, metrics = hosting.run_op(
                    host,
                    shared.job,
                    self._guard or air_ops or shared.backend,
                    compute,
                    node.disk.files,
                    partial(node.disk.log, self.job),
                )
        except OpError as error:
            node.schedule(seconds, self, partial(self._op_failed, compute, problem_of(error)))
            return
        if station is not None:
            station.record_work(compute.task, host.rounds().get(compute.task, 0), seconds, joules)
            if compute.op == GRANT_OP:  # the server asks which nodes may send in this round
                metrics, extra_wait_s = station.run_grant_op(compute.params, host.table.peers, shared.job, shared.costs)
        done = partial(self._op_done, compute, outputs, metrics, seconds)
        if air and air_ops and air_ops.pending_transmission:
            done = partial(air.transmit, air_ops.pending_transmission, partial(node.when_awake, self, done))
        node.schedule(seconds + extra_wait_s, self, done)

    def _op_done(self, compute: Compute, outputs: dict[str, Any], metrics: dict[str, float], seconds: float) -> None:
        self._busy[compute.concurrent] = False
        self._report_contacts()
        self.core.on_op_completed(self._now, compute, outputs, metrics, seconds)
        self._perform_effects()

    def _op_failed(self, compute: Compute, reason: str) -> None:
        self._busy[compute.concurrent] = False
        self.node.world.trace("op failed", self.node.name, reason)
        self.core.on_op_failed(self._now, compute, reason)
        self._perform_effects()

    def _write_checkpoint(self, persist: Persist) -> None:
        node, record = self.node, persist.record
        if node.disk.full:
            self.core.on_checkpoint_write_failed(self._now, DISK_FULL_ERROR)
            return
        # A checkpoint consists of tensors (blobs) and the encoded state machine.
        size = sum(blob.size for blob in record.blobs) + len(record.machine)
        seconds = node.model.save_s + size / node.model.disk_bytes_s
        node.schedule(seconds, self, lambda: self._on_checkpoint_written(persist, seconds))

    def _on_checkpoint_written(self, persist: Persist, seconds: float) -> None:
        host = self.core.host
        assert host is not None
        self.node.disk.for_job(self.job).write(persist.record, persist.replica, host.refs.blobs.get)
        self.node.world.on_checkpoint_written(self.node.name, persist.record, persist.replica)
        self.core.on_checkpoint_written(self._now, persist, seconds)
        self._perform_effects()
