"""A worker process in virtual time: the real WorkerCore; the process, the disk and the time of ops are modelled (ops compute for real)."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import lru_cache, partial
from random import Random
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec

from fog_agent.shared.pipe_frames import State, WorkerSetup
from fog_agent.worker import hosting
from fog_agent.worker.core import WorkerCore
from fog_agent.worker.effects import Connect, Note, Prepare, Reslot, Subscribe, Trace, Unsubscribe
from fog_agent.worker.hosting import Prepared
from fog_agent.worker.pending_requests import Tickets
from fog_agent.worker.personalised_model import keep
from fog_common.bus.base import BrokerConfig, BusEvent
from fog_common.disclosure import problem_of, public
from fog_common.energy.hardware import Board
from fog_common.energy.model import Parts
from fog_common.errors import FogError, OpError
from fog_common.identity.interfaces import Keys
from fog_common.runtime.checkpoints.record import Record
from fog_common.runtime.effects import Compute, Persist, Withdraw
from fog_common.runtime.personalised_models import KEEP
from fog_common.runtime.serving_events import Respond
from fog_common.transfer.messages import PublishFrame
from fog_common.wire.control.messages import DesiredJob, Profile, WorkerState
from fog_coordinator.placement.node_selection import data_task
from fog_learning.core.backend import Backend
from fog_learning.core.op_table import GRANT
from fog_learning.core.registry import method_of
from fog_learning.job.sections import JobFile
from fog_learning.serving.inference.messages import InferReply, InferRequest
from fog_sim.costs import Costs
from fog_sim.disk import SimDisk
from fog_sim.interfaces import Port
from fog_sim.links import NodeModel
from fog_sim.mobility import SENSE_S
from fog_sim.network import Connection, SimBroker
from fog_sim.radio.station import BaseStation
from fog_sim.virtual_time import Kernel, Wakeup

if TYPE_CHECKING:
    from fog_learning.privacy.guard import PrivacyGuard

WORKER_START_S: Final = 0.5
"""Virtual seconds from the start of a process to its preflight, on a node of slowness 1."""
STORY_SLOTS: Final = 64
"""Slots of the largest job whose hosts remember their last stimuli for debugging; these take much memory."""
OUTSIDE: Final = "cell.air: this node has its own link, so its update cannot add up with those in the cell; select only nodes of the cell"
UNMASKED: Final = public("cell.air: updates that add up in the air cannot be masked or accounted; remove the job's section `privacy`")
FULL: Final = "[Errno 28] No space left on device"


def all_slots(job: JobFile, desired: DesiredJob) -> tuple[dict[str, int], int]:
    """(task -> slot of the data tasks of all nodes, number of slots), of which one node's table may name only a few."""
    slots = desired.placement.slots
    return {data_task(role.name, slot): slot for slot in range(slots) for role in method_of(job).roles if role.bound == "slot"}, slots


@lru_cache(maxsize=16)
def _sections(spec: bytes) -> dict[str, Any]:
    """The sections of an encoded job file, as one copy for all nodes."""
    return msgspec.msgpack.decode(spec, type=dict[str, Any])


class SharedBackend:
    """Op backend and costs that all simulated workers of one job share."""

    def __init__(self, job: JobFile, backend: Backend, costs: Costs) -> None:
        self.job = job
        self.backend = backend
        self.costs = costs
        self.problems = hosting.preflight(job, backend)
        self._view = 0
        """View whose slots the backend has."""

    def reslot(self, desired: DesiredJob) -> None:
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

    def prepared(self, desired: DesiredJob) -> SharedBackend: ...

    def trace(self, what: str, node: str, text: str) -> None: ...

    def saved(self, node: str, record: Record, replica: bool) -> None: ...


class Home(Protocol):
    """The part of a node that its worker uses."""

    world: World
    name: str
    profile: Profile
    model: NodeModel
    board: Board
    port: Port
    disk: SimDisk
    slowness: float
    op_joules: float
    chunk_bytes: int
    keys: Keys | None

    def speed(self) -> dict[str, float]: ...

    def when_awake(self, worker: SimWorker | None, action: Callable[..., None], *arguments: Any) -> None: ...

    def later(self, seconds: float, worker: SimWorker, action: Callable[[], None]) -> None: ...

    def worker_state(self, worker: SimWorker, state: WorkerState, urgent: bool) -> None: ...

    def worker_exited(self, worker: SimWorker, code: int) -> None: ...


class SimWorker:
    """One process: performs the core's effects and passes events to it, at virtual times."""

    def __init__(self, home: Home, job: str, incarnation: int) -> None:
        self.home = home
        self.job = job
        self.incarnation = incarnation
        self.alive = True
        self.joules = Parts()
        self.connection: Connection | None = None
        profile, world = home.profile, home.world
        setup = WorkerSetup(
            node=home.name,
            site=profile.site,
            tier=profile.tier,
            fleet=world.fleet,
            broker=BrokerConfig(username=home.name),
            state_dir="",
            job=job,
            incarnation=incarnation,
            chunk_bytes=home.chunk_bytes,
            rows=profile.rows,
            max_row_share=profile.max_row_share or None,
            backend="simulated",
        )
        self.core = WorkerCore(setup, world.kernel.now, lambda: self.joules, None if (keys := home.keys) is None else lambda: keys)
        self._assigned: DesiredJob | None = None
        self._runs = False
        """The process has started and reads its assignments."""
        self._shared: SharedBackend | None = None
        self._guard: PrivacyGuard | None = None
        self._ops: deque[Compute] = deque()
        self._busy = [False, False]
        """By Compute.aside."""
        self._tickets = Tickets()
        self._sensed: object = None
        self._alarm = Wakeup(world.kernel, partial(home.when_awake, self, self._timer))
        self._alarm.set(self.core.next_timer())

    # -- life ------------------------------------------------------------------------------

    def assign(self, desired: DesiredJob) -> None:
        desired.spec.update(_sections(msgspec.msgpack.encode(desired.spec)))
        first, self._assigned = self._assigned is None, desired
        if self._runs:
            self.core.on_assign(self._now, desired)
            self._perform()
        elif first:
            self.home.later(WORKER_START_S * self.home.slowness, self, self._start)

    def _start(self) -> None:
        assert self._assigned is not None
        self._runs = True
        self.joules.compute += WORKER_START_S * self.home.slowness * self.home.board.core_w
        self.core.on_assign(self._now, self._assigned)
        self._perform()

    def end(self) -> None:
        """End the process, and leave its connection as it is."""
        self.alive = False
        self._alarm.set(None)
        self._tickets.refuse_all()

    def kill(self) -> None:
        self.end()
        if self.connection is not None:
            self.connection.kill()

    def stop(self) -> None:
        self.core.on_stop(self._now)
        self._perform()
        self.kill()
        self.home.worker_exited(self, 0)

    # -- events ----------------------------------------------------------------------------

    @property
    def _now(self) -> float:
        return self.home.world.kernel.now

    def ask(self, request: InferRequest, on_reply: Callable[[InferReply | None], None]) -> None:
        """See SimNode.ask."""
        ticket = self._tickets.issue(lambda reply: self.home.world.kernel.after(0.0, partial(on_reply, reply if self.alive else None)))
        self.home.when_awake(self, self._request, ticket, request)

    def _request(self, ticket: int, request: InferRequest) -> None:
        self.core.on_request(self._now, ticket, request)
        self._perform()

    def _bus_event(self, event: BusEvent) -> None:
        self._sense()
        self._report_link()
        self.core.on_bus(self._now, event)
        self._perform()

    def _sense(self) -> None:
        """Tell the tasks of a node that moves who is in range, before they act."""
        mobility, host, port = self.home.world.broker.mobility, self.core.host, self.home.port
        if mobility is None or host is None or self._shared is None or not self._shared.costs.method.contacts:
            return
        if (state := (self._now // SENSE_S, host.table.view, list(host.rounds()))) != self._sensed:
            self._sensed = state
            host.on_nearby(self._now, mobility.contacts(self.home.name, self._now), (port.local or port).link.facts())

    def _report_link(self) -> None:
        if self.connection is not None and (stats := self.connection.stats) is not None:
            self.core.on_link(stats)

    def _timer(self) -> None:
        self._report_link()
        self.core.on_timer(self._now)
        self._perform()

    # -- effects ---------------------------------------------------------------------------

    def _perform(self) -> None:
        while effects := self.core.take():
            for effect in effects:
                match effect:
                    case PublishFrame(topic, payload, _):
                        self._bus.publish(topic, payload)
                    case Compute():
                        self._ops.append(effect)
                    case Respond():
                        self._tickets.redeem(effect)
                    case Withdraw(serial):
                        for compute in [compute for compute in self._ops if compute.serial == serial]:
                            self._ops.remove(compute)
                            self.core.on_withdrawn(compute)
                    case Persist():
                        self._write(effect)
                    case Subscribe(filters):
                        self._bus.subscribe(*filters)
                    case Unsubscribe(filters):
                        self._bus.unsubscribe(*filters)
                    case Reslot(desired):
                        assert self._shared is not None
                        self._shared.reslot(desired)
                    case State(state, urgent):
                        self.home.worker_state(self, state, urgent)
                    case Note(text, warning):
                        self.home.world.trace("warning" if warning else "worker", self.home.name, text)
                    case Trace(_, error):
                        raise error  # in virtual time an error is one to be found
                    case Prepare(desired):
                        self._prepare(desired)
                    case Connect(filters):
                        on_event = partial(self.home.when_awake, self, self._bus_event)
                        self.connection = Connection(self.home.world.broker, self.home.port, on_event, payer=self.joules)
                        self.connection.subscribe(*filters)
                        self.connection.start()
        if self._ops:
            self._begin_ops()
        self._alarm.set(self.core.next_timer() if self.alive else None)

    @property
    def _bus(self) -> Connection:
        assert self.connection is not None
        return self.connection

    def _prepare(self, desired: DesiredJob) -> None:
        home, now = self.home, self._now
        try:
            shared = self._shared = home.world.prepared(desired)
        except FogError as error:
            self.core.on_refused(now, (problem_of(error, reads_rows=False),))
            return
        unfit = getattr(shared.backend, "unfit_slot", None)
        if shared.problems and (unfit is None or unfit in hosting.slots_of(desired, home.name)[0].values()):
            self.core.on_refused(now, tuple(shared.problems))
            return
        if home.world.station and home.world.station.air and shared.job.privacy.protects:
            self.core.on_refused(now, (UNMASKED,))
            return
        if home.world.station and home.world.station.air and home.port.terminal is None and hosting.slots_of(desired, home.name)[0]:
            self.core.on_refused(now, (OUTSIDE,))
            return
        if shared.job.privacy.protects and not shared.problems:
            from fog_learning.privacy.guard import PrivacyGuard

            secrets = self.core.secrets(Random(f"{shared.job.seed}/{home.name}/{self.incarnation}").randbytes, aes=True)
            self._guard = PrivacyGuard(
                shared.job, shared.backend, desired.placement.slots, secrets, partial(home.disk.log, self.job), home.disk.ledgers
            )
            if problems := self._guard.preflight(hosting.slots_of(desired, home.name)[0].values()):
                self.core.on_refused(now, tuple(problems))
                return
        disk = home.disk.view(self.job)
        self.core.on_prepared(now, Prepared(shared.job, shared.backend, disk=disk, shelf=disk.load(), speed=home.speed(), guard=self._guard))
        if self.core.host is not None and desired.placement.slots > STORY_SLOTS:
            self.core.host.stimuli.switch_off()

    def _begin_ops(self) -> None:
        for aside in (False, True) if self._shared and self._shared.costs.method.serves else (False,):
            if not self._busy[aside] and (compute := next((each for each in self._ops if each.aside == aside), None)) is not None:
                self._ops.remove(compute)
                self._begin(compute)

    def _begin(self, compute: Compute) -> None:
        """Begin an op: its values are computed at once, and the core learns of its end after the modelled time."""
        self._busy[compute.aside] = True
        home, shared, host = self.home, self._shared, self.core.host
        assert shared is not None
        assert host is not None
        flops = shared.costs.flops(compute.op, hosting.numbers_of(host, compute))
        seconds = (home.model.op_overhead_s + flops / home.model.flops) * home.slowness
        home.op_joules += seconds * home.board.core_w
        self.joules.compute += seconds * home.board.core_w
        station, waits_s = home.world.station, 0.0
        air = station and station.air
        analog = air and air.ops(shared.backend, shared.costs.method, home.name, self.joules)
        try:
            if compute.op == KEEP:
                outputs, numbers = keep(host, shared.job, shared.backend, self.core.desired, compute, home.disk.models.__setitem__)
            else:
                outputs, numbers = hosting.run(
                    host, shared.job, self._guard or analog or shared.backend, compute, home.disk.files, partial(home.disk.log, self.job)
                )
        except OpError as error:
            why = problem_of(error)
            home.later(seconds, self, lambda: self._op_failed(compute, why))
            return
        if station is not None:
            station.worked(compute.task, host.rounds().get(compute.task, 0), seconds, seconds * home.board.core_w)
            if compute.op == GRANT:
                numbers, waits_s = station.answer(compute.numbers, host.table.peers, shared.job, shared.costs)
        done = partial(self._op_done, compute, outputs, numbers, seconds)
        if air and analog and analog.due:
            done = partial(air.transmit, analog.due, partial(home.when_awake, self, done))
        home.later(seconds + waits_s, self, done)

    def _op_done(self, compute: Compute, outputs: dict[str, Any], numbers: dict[str, float], seconds: float) -> None:
        self._busy[compute.aside] = False
        self._sense()
        self.core.on_ran(self._now, compute, outputs, numbers, seconds)
        self._perform()

    def _op_failed(self, compute: Compute, why: str) -> None:
        self._busy[compute.aside] = False
        self.home.world.trace("op failed", self.home.name, why)
        self.core.on_failed(self._now, compute, why)
        self._perform()

    def _write(self, persist: Persist) -> None:
        home, record = self.home, persist.record
        if home.disk.full:
            self.core.on_save_refused(self._now, FULL)
            return
        size = sum(blob.size for blob in record.blobs) + len(record.machine)
        seconds = home.model.save_s + size / home.model.disk_bytes_s
        home.later(seconds, self, lambda: self._written(persist, seconds))

    def _written(self, persist: Persist, seconds: float) -> None:
        host, record, replica = self.core.host, persist.record, persist.replica
        assert host is not None
        self.home.disk.view(self.job).write(record, replica, host.refs.blobs.get)
        self.home.world.saved(self.home.name, record, replica)
        self.core.on_saved(self._now, persist, seconds)
        self._perform()
