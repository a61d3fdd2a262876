"""One secure sum through the real channels and ops, without hosts or a network: for experiments, benchmarks and tests."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from random import Random
from types import SimpleNamespace
from typing import Any, Final

from fog_common.errors import FogError
from fog_common.runtime.checkpoints.task_log import MemoryLog, TaskLog
from fog_common.runtime.machine import Command, Delivered, Event, Failed, Handle, Ran, Ref, RunOn, Send
from fog_learning.core.array_backend import run_plain
from fog_learning.core.arrays import Arrays
from fog_learning.core.backend import OpResult
from fog_learning.job.privacy import SecureAggregation
from fog_learning.job.sections import Stragglers
from fog_learning.privacy.secrets import NodeSecrets
from fog_learning.protocols.rounds.quorum_and_deadline import Closing
from fog_learning.protocols.secure.channel import Abandoned, Broken, Opened, SecureClientChannel, SecureServerChannel
from fog_learning.protocols.secure.descriptor import OPS
from fog_learning.protocols.secure.messages import Metrics, OwnUpdate

HEAD: Final = "head"


class SecureSum:
    """A member's task is its slot as text. updates: (weights, examples) by slot, trained from `like`. Secrets follow from `seed` unless replaced."""

    def __init__(
        self,
        like: Arrays,
        updates: Sequence[tuple[Arrays, int]],
        metrics: Mapping[int, Metrics] | None = None,
        buffers: frozenset[str] = frozenset(),
        seed: int = 0,
    ) -> None:
        bound = SecureAggregation().bound
        self.values: dict[Ref | None, Any] = {}
        self._like, self._ready = self.stored(like), {str(slot): (slot, examples) for slot, (_, examples) in enumerate(updates)}
        self.head = SecureServerChannel(bound, Closing(Stragglers()))
        self.members = {task: SecureClientChannel(int(task), bound) for task in self._ready}
        for slot, (weights, examples) in enumerate(updates):
            self.members[str(slot)].hold(OwnUpdate(1, "model", examples, (metrics or {}).get(slot, Metrics())), self.stored(weights), self._like)
        self.secrets = {task: NodeSecrets("job", Random(f"{seed}/{task}").randbytes) for task in (HEAD, *self.members)}
        self.logs: dict[str, TaskLog] = defaultdict(MemoryLog)
        self.sent: list[tuple[str, Send]] = []
        """(sender, command) of every message."""
        self.cpu_s: dict[str, float] = defaultdict(float)
        self.backend: Any = SimpleNamespace(untrained=buffers, examples=None)
        rows = {row.name: row for row in OPS}
        self.run_op: Callable[..., OpResult] = lambda op, task, inputs, numbers: run_plain(self.backend, rows[op], task, inputs, numbers)

    def stored(self, value: Any) -> Handle:
        self.values[handle := Handle(str(len(self.values)))] = value
        return handle

    def run(self, meddle: Callable[[str, Send], Send | None] = lambda sender, send: send) -> Opened | Abandoned | Broken | None:
        """Make an attempt; None if it is left waiting. meddle: changes a message, or returns None if its member is gone."""
        queue = deque((HEAD, command) for command in self.head.close(1, (1, 1), 0, self._ready, 0.0))
        while queue:
            sender, command = queue.popleft()
            if not isinstance(command, Send):
                continue
            if (send := meddle(sender, command)) is None:
                queue += [(HEAD, each) for each in self.head.left(command.to if sender == HEAD else sender, 0.0)]
            else:
                self.sent.append((sender, send))
                began = time.process_time()
                queue += [(send.to, each) for each in self.deliver(send.to, Delivered(sender, send.message))]
                self.cpu_s[send.to] += time.process_time() - began
        return self.head.take_outcome()

    def deliver(self, task: str, event: Event) -> list[Command]:
        """Give a task an event, run its ops, and return its other commands."""
        commands = self.head.handle(event, self._like, 0.0) if task == HEAD else self.members[task].handle(event) or []
        return [
            each for command in commands for each in (self.deliver(task, self._compute(task, command)) if isinstance(command, RunOn) else [command])
        ]

    def _compute(self, task: str, run: RunOn) -> Ran | Failed:
        inputs = {name: self.values.get(ref) for name, ref in run.refs.items()}
        try:
            outputs, _ = self.run_op(
                run.op, task, inputs | {"argument": run.argument, "log": self.logs[task], "secrets": self.secrets[task]}, run.numbers
            )
        except FogError as error:
            return Failed(run.tag, str(error))
        result = outputs.pop("result", None)
        self.values |= {handle: outputs.pop(name) for name, handle in run.into.items()}
        return Ran(run.tag, {name: self.stored(value) for name, value in outputs.items()}, result=result)
