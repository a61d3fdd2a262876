"""Closed-loop clients of a simulated job that serves, and their book: each request ends once, in time, and with its own right answer."""

from __future__ import annotations

import random
import struct
from collections.abc import Mapping, Sequence
from functools import partial
from math import floor
from typing import Final

from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_learning.serving.inference.messages import InferAnswer, InferReply, InferRequest, InferTensor, InferTensors
from fog_sim.faults import Fault
from fog_sim.standins.sessions import standin_outputs
from fog_sim.world import Simulation

SIGNATURE: Final = Signature((TensorSpec("input", "FP32", (-1, 2)),), (TensorSpec("output", "FP32", (-1, 3)),), classes=("a", "b", "c"))
CLIENTS: Final = 8
DEADLINE_S: Final = 2.0
BACK_S: Final = 45.0
"""After the last fault, a node has so long to answer again."""
STOPPING: Final = ("kill_worker", "kill_agent", "power_loss", "stop", "freeze", "drain")
"""Faults that may cost requests on their node, as a pause does on all. No other fault may, and no rollout."""


class ClientBook:
    """Clients ask at whole seconds, so that requests share batches. They draw from few ids, and repeat some requests."""

    clients, deadline_s = CLIENTS, DEADLINE_S

    def __init__(self, world: Simulation, job: str, nodes: Sequence[str], sound: Mapping[int, bytes], faults: Sequence[Fault]) -> None:
        """sound: version -> its file, of those that may answer. faults: counted from now."""
        self._world, self._job, self._nodes, self._sound, self._faults = world, job, nodes, sound, faults
        self._random = random.Random(f"clients-{world.seed}")
        self._began = world.kernel.now
        self.asked = self.answered = 0
        self.versions: dict[str, int] = {}
        """Node -> version of its last answer that was computed, 0 after an error; from its first answer on."""
        self.violations: dict[str, str] = {}
        """Kind -> the first of it."""
        self._open: dict[int, tuple[str, float]] = {}
        for _ in range(self.clients):
            self._ask_anew()

    def close(self) -> None:
        for node, asked_at in self._open.values():
            if self._is_late(node, asked_at):
                self._note("no end", node, f"asked at {asked_at:.1f} s")

    def _ask_anew(self) -> None:
        node, tensor, name = self._draw(self._random.randint(1, 3))
        self._ask(node, InferRequest((tensor,), name, deadline_s=self.deadline_s), None)

    def _draw(self, rows: int) -> tuple[str, InferTensor, str]:
        """(node, input, id) of a new request."""
        data = struct.pack(f"<{2 * rows}f", *(self._random.random() for _ in range(2 * rows)))
        name = self._random.choice(("", "a", "b"))
        return self._random.choice(self._nodes), InferTensor("input", "FP32", (rows, 2), data), name

    def _right(self, version: int, request: InferRequest) -> InferTensors:
        return standin_outputs(self._sound[version], SIGNATURE, request.inputs)

    def _ask(self, node: str, request: InferRequest, earlier: tuple[int, int] | None) -> None:
        """earlier: of a repeat, (the worker's incarnation, the version) of the first answer."""
        self.asked += 1
        self._open[self.asked] = node, self._world.kernel.now
        self._world.nodes[node].ask(self._job, request, partial(self._ended, self.asked, node, request, earlier))

    def _ended(self, number: int, node: str, request: InferRequest, earlier: tuple[int, int] | None, reply: InferReply | None) -> None:
        if number not in self._open:
            self._note("a second end", node, str(reply))
            return
        if self._is_late(*self._open.pop(number)):
            self._note("an end after the deadline", node, str(reply))
        follows = partial(self._ask_anew)
        if isinstance(reply, InferAnswer):
            incarnation = self._world.nodes[node].disk.incarnations[self._job]
            self._check(node, request, reply)
            if earlier is None:
                self.versions[node] = reply.version
            elif earlier[0] == incarnation and earlier[1] != reply.version:
                self._note("another answer to a repeat", node, f"version {earlier[1]}, then {reply.version}")
            if request.id and self._random.random() < 0.2:
                follows = partial(self._ask, node, request, (incarnation, reply.version))
        elif node in self.versions:
            self.versions[node] = 0
            if not self._is_excused(node):
                self._note("an error without a cause", node, reply.why if reply is not None else "closed connection")
        self._world.kernel.at(floor(self._world.kernel.now) + 1.0, follows)

    def _check(self, node: str, request: InferRequest, answer: InferAnswer) -> None:
        self.answered += 1
        if (answer.id, answer.digest) != (request.id, request.digest() if request.id else ""):
            self._note("the answer to another request", node, str(answer))
        if answer.version not in self._sound:
            self._note("an answer of a bad version", node, f"version {answer.version}")
        elif answer.outputs != self._right(answer.version, request):
            self._note("a wrong answer", node, f"version {answer.version}")

    def _is_late(self, node: str, asked_at: float) -> bool:
        """A frozen process cannot keep a deadline: its time counts from the thaw."""
        freezes = [(self._began + fault.at, fault.seconds) for fault in self._faults if (fault.kind, fault.node) == ("freeze", node)]
        now = self._world.kernel.now
        return now > max([asked_at, *(at + seconds for at, seconds in freezes if at <= now)]) + self.deadline_s + 1e-6

    def _is_excused(self, node: str) -> bool:
        age_s = self._world.kernel.now - self._began
        begun = [fault for fault in self._faults if fault.at <= age_s + 1e-6]
        stopped = any(fault.kind == "pause" or (fault.node == node and fault.kind in STOPPING) for fault in begun)
        return stopped and any(age_s < fault.at + fault.seconds + BACK_S for fault in begun)

    def _note(self, kind: str, node: str, text: str) -> None:
        self.violations.setdefault(kind, f"{kind} on {node} at {self._world.kernel.now:.1f} s: {text}")
