"""The machines and ops of one job, called directly: one queue of events and ops, first in, first out.

Messages are handed over as they are. Only a tensor that is sent is copied, once, since its sender may change it later. Job time stands still unless
all tasks wait; then it jumps to the next alarm. Nothing is lost, so that no Save is kept.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any, Final

from fog_agent.worker.hosting import grouped
from fog_common.errors import JobFailed
from fog_common.privacy.ledger import MemoryLedgers
from fog_common.runtime.checkpoints.task_log import MemoryLog
from fog_common.runtime.delivery.consent_gate import MayMove
from fog_common.runtime.machine import (
    Blob,
    Cancel,
    Cast,
    Close,
    Command,
    Delivered,
    Event,
    Failed,
    Finish,
    Handle,
    Peer,
    Ran,
    Ref,
    Rewind,
    RoundRecord,
    Run,
    RunOn,
    Send,
    Started,
    WakeAt,
    Woke,
)
from fog_common.runtime.ref_traversal import map_refs, refs_in
from fog_common.runtime.refs import BlobTable, Refs
from fog_common.wire.text import listed
from fog_learning.core.backend import Backend, OpRunner
from fog_learning.job.sections import JobFile
from fog_learning.privacy.secrets import NodeSecrets
from fog_learning.validation.job_reader import resolve_method

OP_S: Final = 0.001
"""Seconds that every op is said to have taken, so that no run depends on this machine's speed."""
IDLE_ALARMS: Final = 10_000
"""Alarms without a closed round, per task, after which the job counts as stuck."""
MOST_NAMED: Final = 8
"""Waiting tasks that an error names."""


class DirectTasks:
    """peers: all tasks. root: the id of one. backend: has the slots of all. on_close: gets the number of each closed round."""

    def __init__(self, job: JobFile, backend: Backend, peers: Sequence[Peer], root: str, may_move: MayMove, on_close: Callable[[int], None]) -> None:
        self._method, plan = resolve_method(job)
        self._job, self._backend, self._root, self._may_move, self._on_close = job, backend, root, may_move, on_close
        self._rows = {row.name: row for row in self._method.ops}
        self._peers = {peer.task: peer for peer in peers}
        self._of_role: dict[str, list[str]] = defaultdict(list)
        for peer in peers:
            self._of_role[peer.role].append(peer.task)
        self.machines = {peer.task: self._method.build(job, plan, peer) for peer in peers}
        self.refs = Refs(backend, BlobTable(), "local")
        self.logs: dict[str, MemoryLog] = defaultdict(MemoryLog)
        self._guards: dict[str, OpRunner] = {}
        if job.privacy.protects:
            from fog_learning.privacy.guard import PrivacyGuard

            slots = sum(peer.slot >= 0 for peer in peers)
            for peer in peers:
                secrets = NodeSecrets(job.name, Random(f"{job.seed}/{peer.node}/{peer.incarnation}").randbytes)
                self._guards[peer.task] = PrivacyGuard(job, backend, slots, secrets, self.logs.__getitem__, MemoryLedgers())
        self.closed: dict[int, RoundRecord] = {}
        started = Started(tuple(peers))
        self._queue: deque[tuple[str, Event | Run]] = deque((peer.task, started) for peer in peers)
        self._alarms: dict[str, float] = {}
        self._finished: dict[str, Finish] = {}
        self._now = 0.0
        self._idle_alarms = 0
        self._failure: str | None = None
        """Of the last op that failed in the present round."""

    def run(self) -> Finish:
        """The root's Finish. JobFailed if a task fails or goes back, or if all wait for ever."""
        queue, machines, finished = self._queue, self.machines, self._finished
        while self._root not in finished:
            task, item = queue.popleft() if queue else self._alarm()
            if task not in finished:
                self._perform(task, machines[task].step(self.compute(task, item) if isinstance(item, Run) else item, self._now))
                if self.refs.grown:
                    self._sweep()
        return finished[self._root]

    def compute(self, task: str, run: Run) -> Ran | Failed:
        """Run an op of the task now."""
        refs = self.refs
        try:
            row = self._rows.get(run.op) or self._method.op(run.op)
            inputs = {name: refs.value(task, ref) for name, ref in run.refs.items()}
            if row.rows:
                inputs["may_move"] = self._may_move
            if row.log:
                inputs["log"] = self.logs[task]
            if argued := isinstance(run, RunOn) and run.argument is not None:
                inputs["argument"] = run.argument
            outputs, numbers = self._guards.get(task, self._backend).run(run.op, task, inputs, grouped(run.numbers, self._peers[task]))
            made: dict[str, Ref] = {}
            for name in {**run.into, **outputs}:
                if not (argued and name == "result"):
                    made[name] = handle = run.into.get(name) or refs.invent()
                    refs.store(task, handle, outputs[name])
        except Exception as error:
            self._failure = f"{run.op}: {error}"
            return Failed(run.tag, self._failure)
        refs.spend(run.refs.values())
        return Ran(run.tag, made, numbers, OP_S, outputs.get("result") if argued else None)

    def _perform(self, task: str, commands: list[Command]) -> None:
        queue = self._queue
        for command in commands:
            if isinstance(command, Run):
                queue.append((task, command))
                continue
            match command:
                case Send() if command.to in self.machines:
                    queue.append((command.to, Delivered(task, self._fixed(task, command.message, command.once))))
                case Cast():
                    event = Delivered(task, self._fixed(task, command.message))
                    queue.extend((other, event) for other in self._of_role[command.role] if other != task)
                case Cancel(tag):
                    others = [(to, item) for to, item in queue if not (to == task and isinstance(item, Run) and item.tag == tag)]
                    queue.clear()
                    queue.extend(others)
                case WakeAt(when):
                    self._alarms[task] = when
                case Close(record):
                    self.closed[record.round], self._idle_alarms, self._failure = record, 0, None
                    self._on_close(record.round)
                case Finish(why=why) if why:
                    raise self._failed(why)
                case Finish():
                    self._finished[task] = command
                    self._alarms.pop(task, None)
                case Rewind(label, why):
                    raise self._failed(
                        f"{task} goes back to its checkpoint {label} ({why}), and a local run keeps none; run the job in the simulator"
                    )

    def _fixed(self, task: str, message: Any, once: bool = False) -> Any:
        return map_refs(message, partial(self.refs.blob, task, once=once))

    def _alarm(self) -> tuple[str, Event]:
        self._idle_alarms += 1
        if not self._alarms or self._idle_alarms > IDLE_ALARMS * len(self.machines):
            raise self._failed(self._stuck())
        task = min(self._alarms, key=self._alarms.__getitem__)
        self._now = max(self._now, self._alarms.pop(task))
        return task, Woke()

    def _stuck(self) -> str:
        open_ = [task for task in sorted(self.machines, key=lambda task: task != self._root) if task not in self._finished]
        waits = [(task, wait) for task in open_ if (wait := self.machines[task].waiting(self._now)) is not None]
        said = [f"{task} waits for {wait.what}" + (f" ({listed(wait.who, MOST_NAMED)})" if wait.who else "") for task, wait in waits[:MOST_NAMED]]
        failure = [f"the last op that failed was {self._failure}"] if self._failure else []
        return "; ".join(["no task can continue", *(said or ["none reports what it is waiting for"]), *failure])

    def _failed(self, why: str) -> JobFailed:
        return JobFailed(f"{self._job.name} failed in round {self.machines[self._root].progress()}: {why}")

    def _sweep(self) -> None:
        handles: set[tuple[str, str]] = set()
        digests: set[str] = set()
        for task, part in (*self.machines.items(), *self._queue, *self._finished.items()):
            for ref in refs_in(part):
                if isinstance(ref, Handle):
                    handles.add((task, ref.name))
                elif isinstance(ref, Blob):
                    digests.add(ref.digest)
        self.refs.sweep(handles, digests, len(self._peers))
