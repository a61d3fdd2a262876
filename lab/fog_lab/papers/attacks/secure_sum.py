"""Runs one secure aggregation in a single process, for experiments, benchmarks and tests.

Members mask their updates so that the head, which aggregates them, learns only the sum. Both sides run the same
protocol classes ("channels") as in a real job. This module carries out their commands in place of workers and a
network.
"""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from random import Random
from types import SimpleNamespace
from typing import Any, Final

from fog_common.errors import FogError
from fog_common.runtime.checkpoints.task_log import MemoryLog, TaskLog
from fog_common.runtime.machine import (
    Command,
    Delivered,
    Event,
    Handle,
    OpCompleted,
    OpFailed,
    Ref,
    RunOpWithArgument,
    Send,
)
from fog_learning.core.array_backend import run_numpy_op
from fog_learning.core.arrays import Arrays
from fog_learning.core.backend import OpResult
from fog_learning.job.privacy import SecureAggregation
from fog_learning.job.sections import Stragglers
from fog_learning.privacy.secrets import NodeSecrets
from fog_learning.protocols.rounds.quorum_and_deadline import RoundClosingPolicy
from fog_learning.protocols.secure.channel import (
    AggregationFailed,
    AttemptAbandoned,
    SecureClientChannel,
    SecureServerChannel,
    SumUnmasked,
)
from fog_learning.protocols.secure.descriptor import OPS
from fog_learning.protocols.secure.messages import LocalUpdate, SummedMetrics

HEAD: Final = "head"


class SecureSum:
    """An aggregating head and its members.

    A member's name is its slot, which is its index in `updates`. `updates` holds each slot's (weights, examples),
    trained from the weights `template`. `buffers` names the tensors that are not trained. The nodes' secrets are
    derived from `seed`, unless the caller replaces them in `secrets`.
    """

    def __init__(
        self,
        template: Arrays,
        updates: Sequence[tuple[Arrays, int]],
        metrics: Mapping[int, SummedMetrics] | None = None,
        buffers: frozenset[str] = frozenset(),
        seed: int = 0,
    ) -> None:
        # The largest change of a weight that the fixed-point encoding can hold.
        bound = SecureAggregation().bound
        self.values: dict[Ref | None, Any] = {}
        """The tensors and other values, by the references under which the channels know them."""
        self._template = self.store(template)
        self._ready = {str(slot): (slot, examples) for slot, (_, examples) in enumerate(updates)}
        self.head = SecureServerChannel(bound, RoundClosingPolicy(Stragglers()))
        self.members = {task: SecureClientChannel(int(task), bound) for task in self._ready}
        for slot, (weights, examples) in enumerate(updates):
            # The member keeps its update until the head asks. "model" stands in for the digest of the start weights.
            self.members[str(slot)].hold(
                LocalUpdate(
                    round=1, model="model", examples=examples, metrics=(metrics or {}).get(slot, SummedMetrics())
                ),
                self.store(weights),
                self._template,
            )
        self.secrets = {task: NodeSecrets("job", Random(f"{seed}/{task}").randbytes) for task in (HEAD, *self.members)}
        self.logs: dict[str, TaskLog] = defaultdict(MemoryLog)
        """What each task's ops would record on disk."""
        self.sent: list[tuple[str, Send]] = []
        """(sender, command) of every message."""
        self.cpu_s: dict[str, float] = defaultdict(float)
        self.backend: Any = SimpleNamespace(untrained_tensors=buffers, examples=None)
        op_specs = {op_spec.name: op_spec for op_spec in OPS}
        self.run_op: Callable[..., OpResult] = lambda op, task, inputs, params: run_numpy_op(
            self.backend, op_specs[op], task, inputs, params
        )

    def store(self, value: Any) -> Handle:
        handle = Handle(str(len(self.values)))
        self.values[handle] = value
        return handle

    def run(
        self, intercept: Callable[[str, Send], Send | None] = lambda sender, send: send
    ) -> SumUnmasked | AttemptAbandoned | AggregationFailed | None:
        """Run the protocol once, without retries, and return its outcome, or None if the head is still waiting.

        `intercept` sees each message and may replace it. If it returns None, the member counts as having left.
        """
        # `instance` tells restarts of a head apart, and `label` numbers its checkpoint. Neither matters here.
        first_commands = self.head.begin_attempt(round_number=1, instance=(1, 1), label=0, ready=self._ready, now=0.0)
        queue = deque((HEAD, command) for command in first_commands)
        while queue:
            sender, command = queue.popleft()
            if not isinstance(command, Send):
                continue
            if (send := intercept(sender, command)) is None:
                member = command.to if sender == HEAD else sender
                queue += [(HEAD, reaction) for reaction in self.head.on_left(member, 0.0)]
            else:
                self.sent.append((sender, send))
                started_at = time.process_time()
                queue += [(send.to, reaction) for reaction in self.deliver(send.to, Delivered(sender, send.message))]
                self.cpu_s[send.to] += time.process_time() - started_at
        return self.head.take_outcome()

    def deliver(self, task: str, event: Event) -> list[Command]:
        """Give a task an event, run its ops, and return its other commands."""
        if task == HEAD:
            commands = self.head.handle(event, self._template, 0.0)
        else:
            commands = self.members[task].handle(event) or []
        other_commands: list[Command] = []
        for command in commands:
            if isinstance(command, RunOpWithArgument):
                other_commands += self.deliver(task, self._compute(task, command))
            else:
                other_commands.append(command)
        return other_commands

    def _compute(self, task: str, run: RunOpWithArgument) -> OpCompleted | OpFailed:
        """Run the op that a command asks for, and return the event that reports its result."""
        inputs = {name: self.values.get(ref) for name, ref in run.refs.items()}
        try:
            outputs, _ = self.run_op(
                run.op,
                task,
                inputs | {"argument": run.argument, "log": self.logs[task], "secrets": self.secrets[task]},
                run.numbers,
            )
        except FogError as error:
            return OpFailed(run.tag, str(error))
        result = outputs.pop("result", None)
        self.values |= {handle: outputs.pop(name) for name, handle in run.into.items()}
        return OpCompleted(run.tag, {name: self.store(value) for name, value in outputs.items()}, result=result)
