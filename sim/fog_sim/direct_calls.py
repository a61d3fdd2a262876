"""Runs one training job in a single thread by direct calls, without worker processes or a network.

All events and ops go through a single FIFO queue. Messages are passed as objects. Only a tensor that is sent is copied,
once, because its sender may change it later. The job's clock stands still until all tasks are waiting, and then jumps
to the next timer. Nothing can be lost, so no checkpoints are kept.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any, Final

from fog_agent.worker.hosting import op_params
from fog_common.errors import JobFailed
from fog_common.privacy.ledger import MemoryLedgerStore
from fog_common.runtime.checkpoints.task_log import MemoryLog
from fog_common.runtime.delivery.consent_gate import RowPermissions
from fog_common.runtime.machine import (
    Blob,
    Broadcast,
    Cancel,
    CloseRound,
    Command,
    Delivered,
    Event,
    Finish,
    Handle,
    OpCompleted,
    OpFailed,
    Peer,
    Ref,
    RollBack,
    RoundRecord,
    RunOp,
    RunOpWithArgument,
    Send,
    SetTimer,
    Started,
    TimerFired,
)
from fog_common.runtime.ref_traversal import map_refs, refs_in
from fog_common.runtime.refs import BlobTable, RefStore
from fog_common.wire.text import format_list
from fog_learning.core.backend import Backend, OpRunner
from fog_learning.job.sections import JobFile
from fog_learning.privacy.secrets import NodeSecrets
from fog_learning.validation.job_reader import resolve_method

OP_S: Final = 0.001
"""The duration that is reported for every op, so that no run depends on this machine's speed."""
MAX_IDLE_TIMERS: Final = 10_000
"""How many timers per task may fire without a round closing before the job counts as stuck."""
MAX_NAMED_TASKS: Final = 8
"""The maximum number of waiting tasks that an error names."""


class DirectTasks:
    """Drives all tasks of a job in this thread until the root finishes.

    Args:
        backend: A backend that has all slots.
        root: The id of the root task.
        row_permissions: Which nodes may share training rows with each other.
        on_close: Called with the number of each closed round.
    """

    def __init__(
        self,
        job: JobFile,
        backend: Backend,
        peers: Sequence[Peer],
        root: str,
        row_permissions: RowPermissions,
        on_close: Callable[[int], None],
    ) -> None:
        self._method, settings = resolve_method(job)
        self._job = job
        self._backend = backend
        self._root = root
        self._row_permissions = row_permissions
        self._on_close = on_close
        self._op_specs = {op_spec.name: op_spec for op_spec in self._method.ops}
        self._peers = {peer.task: peer for peer in peers}
        self._tasks_by_role: dict[str, list[str]] = defaultdict(list)
        for peer in peers:
            self._tasks_by_role[peer.role].append(peer.task)
        self.machines = {peer.task: self._method.build(job, settings, peer) for peer in peers}
        self.refs = RefStore(backend, BlobTable(), "local")
        self.logs: dict[str, MemoryLog] = defaultdict(MemoryLog)
        """Each task's local storage, which some ops write to."""
        self._guards: dict[str, OpRunner] = {}
        """By task, the wrapper around the backend that enforces the job's privacy settings, if it has any."""
        if job.privacy.is_enabled:
            from fog_learning.privacy.guard import PrivacyGuard

            # A task without data has a negative slot.
            slots = sum(peer.slot >= 0 for peer in peers)
            for peer in peers:
                # The node's secret randomness is derived from the seed here, so that a run can be repeated.
                secrets = NodeSecrets(job.name, Random(f"{job.seed}/{peer.node}/{peer.incarnation}").randbytes)
                self._guards[peer.task] = PrivacyGuard(
                    job, backend, slots, secrets, self.logs.__getitem__, MemoryLedgerStore()
                )
        self.closed_rounds: dict[int, RoundRecord] = {}
        started = Started(tuple(peers))
        self._queue: deque[tuple[str, Event | RunOp]] = deque((peer.task, started) for peer in peers)
        self._timers: dict[str, float] = {}
        self._finished: dict[str, Finish] = {}
        self._now = 0.0
        self._idle_timers = 0
        self._failure: str | None = None
        """The error of the last op that failed in the current round."""

    def run(self) -> Finish:
        """Run the job, and return the root's Finish command.

        Raises JobFailed if a task fails or asks for a rollback, or if the tasks are deadlocked.
        """
        queue, machines, finished = self._queue, self.machines, self._finished
        while self._root not in finished:
            task, item = queue.popleft() if queue else self._fire_next_timer()
            if task not in finished:
                event = self.compute(task, item) if isinstance(item, RunOp) else item
                self._perform_commands(task, machines[task].step(event, self._now))
                if self.refs.needs_gc:
                    self._collect_garbage()
        return finished[self._root]

    def compute(self, task: str, run: RunOp) -> OpCompleted | OpFailed:
        """Run an op of the task now."""
        refs = self.refs
        try:
            op_spec = self._op_specs.get(run.op) or self._method.op(run.op)
            inputs = {name: refs.value(task, ref) for name, ref in run.refs.items()}
            if op_spec.rows:  # the op moves training examples between nodes
                inputs["may_move"] = self._row_permissions
            if op_spec.log:
                inputs["log"] = self.logs[task]
            # The argument and the result are plain objects, which are not stored as refs.
            argument = run.argument if isinstance(run, RunOpWithArgument) else None
            has_argument = argument is not None
            if has_argument:
                inputs["argument"] = argument
            runner = self._guards.get(task, self._backend)
            params = op_params(self._job, run.op, run.numbers, self._peers[task])
            outputs, metrics = runner.run(run.op, task, inputs, params)
            output_refs: dict[str, Ref] = {}
            # `run.into` gives the handles under which the task wants some outputs. The others get new handles.
            for name in {**run.into, **outputs}:
                if not (has_argument and name == "result"):
                    output_refs[name] = handle = run.into.get(name) or refs.new_handle()
                    refs.store(task, handle, outputs[name])
        except Exception as error:
            self._failure = f"{run.op}: {error}"
            return OpFailed(run.tag, self._failure)
        refs.record_consumed(run.refs.values())  # counts towards the next garbage collection
        return OpCompleted(run.tag, output_refs, metrics, OP_S, outputs.get("result") if has_argument else None)

    def _perform_commands(self, task: str, commands: list[Command]) -> None:
        queue = self._queue
        for command in commands:
            if isinstance(command, RunOp):
                queue.append((task, command))
                continue
            match command:
                case Send() if command.to in self.machines:
                    message = self._snapshot_refs(task, command.message, command.once)
                    queue.append((command.to, Delivered(task, message)))
                case Broadcast():
                    event = Delivered(task, self._snapshot_refs(task, command.message))
                    queue.extend((other, event) for other in self._tasks_by_role[command.role] if other != task)
                case Cancel(tag):
                    others = [
                        (to, item)
                        for to, item in queue
                        if not (to == task and isinstance(item, RunOp) and item.tag == tag)
                    ]
                    queue.clear()
                    queue.extend(others)
                case SetTimer(when):
                    self._timers[task] = when
                case CloseRound(record):
                    self.closed_rounds[record.round] = record
                    self._idle_timers = 0
                    self._failure = None
                    self._on_close(record.round)
                case Finish(why=reason) if reason:
                    raise self._job_failure(reason)
                case Finish():
                    self._finished[task] = command
                    self._timers.pop(task, None)
                case RollBack(label, reason):
                    raise self._job_failure(
                        f"{task} goes back to its checkpoint {label} ({reason}), and a local run keeps none; "
                        "run the job in the simulator"
                    )

    def _snapshot_refs(self, task: str, message: Any, once: bool = False) -> Any:
        """Return the message with its tensors frozen as blobs. With `once`, they are not hashed or stored."""
        return map_refs(message, partial(self.refs.blob, task, once=once))

    def _fire_next_timer(self) -> tuple[str, Event]:
        self._idle_timers += 1
        if not self._timers or self._idle_timers > MAX_IDLE_TIMERS * len(self.machines):
            raise self._job_failure(self._describe_deadlock())
        task = min(self._timers, key=self._timers.__getitem__)
        self._now = max(self._now, self._timers.pop(task))
        return task, TimerFired()

    def _describe_deadlock(self) -> str:
        root_first = sorted(self.machines, key=lambda task: task != self._root)
        unfinished = [task for task in root_first if task not in self._finished]
        waits = [(task, wait) for task in unfinished if (wait := self.machines[task].waiting(self._now)) is not None]
        descriptions = [
            f"{task} waits for {wait.what}" + (f" ({format_list(wait.who, MAX_NAMED_TASKS)})" if wait.who else "")
            for task, wait in waits[:MAX_NAMED_TASKS]
        ]
        failure = [f"the last op that failed was {self._failure}"] if self._failure else []
        return "; ".join(["no task can continue", *(descriptions or ["none reports what it is waiting for"]), *failure])

    def _job_failure(self, reason: str) -> JobFailed:
        when = f"round {self.machines[self._root].progress()}"
        return JobFailed(f"{self._job.name} failed in {when}: {reason.removeprefix(f'{when}: ')}")

    def _collect_garbage(self) -> None:
        handles: set[tuple[str, str]] = set()
        digests: set[str] = set()
        for task, owner in (*self.machines.items(), *self._queue, *self._finished.items()):
            for ref in refs_in(owner):
                if isinstance(ref, Handle):
                    handles.add((task, ref.name))
                elif isinstance(ref, Blob):
                    digests.add(ref.digest)
        self.refs.drop_unreachable(handles, digests, len(self._peers))
