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

SIGNATURE: Final = Signature(
    (TensorSpec("input", "FP32", (-1, 2)),), (TensorSpec("output", "FP32", (-1, 3)),), classes=("a", "b", "c")
)
CLIENT_COUNT: Final = 8
DEADLINE_S: Final = 2.0
RECOVERY_LIMIT_S: Final = 45.0
"""After the last fault, a node has so long to answer again."""
STOPPING_FAULTS: Final = ("kill_worker", "kill_agent", "power_loss", "stop", "freeze", "drain")
"""Faults that may cost requests on their node, as a pause does on all. No other fault may, and no rollout."""


class ClientOracle:
    """Clients ask at whole seconds, so that requests share batches. They draw from few ids, and repeat some requests."""

    client_count, deadline_s = CLIENT_COUNT, DEADLINE_S

    def __init__(
        self,
        world: Simulation,
        job: str,
        nodes: Sequence[str],
        good_versions: Mapping[int, bytes],
        faults: Sequence[Fault],
    ) -> None:
        """sound: version -> its file, of those that may answer. faults: counted from now."""
        self._world, self._job, self._nodes, self._good_versions, self._faults = (
            world,
            job,
            nodes,
            good_versions,
            faults,
        )
        self._rng = random.Random(f"clients-{world.seed}")
        self._started_at = world.kernel.now
        self.sent_count = self.answered_count = 0
        self.versions: dict[str, int] = {}
        """Node -> version of its last answer that was computed, 0 after an error; from its first answer on."""
        self.violations: dict[str, str] = {}
        """Kind -> the first of it."""
        self._pending_requests: dict[int, tuple[str, float]] = {}
        for _ in range(self.client_count):
            self._send_new_request()

    def close(self) -> None:
        for node, sent_at in self._pending_requests.values():
            if self._is_late(node, sent_at):
                self._record_violation("no end", node, f"asked at {sent_at:.1f} s")

    def _send_new_request(self) -> None:
        node, tensor, request_id = self._draw_request(self._rng.randint(1, 3))
        self._send_request(node, InferRequest((tensor,), request_id, deadline_s=self.deadline_s), None)

    def _draw_request(self, rows: int) -> tuple[str, InferTensor, str]:
        """(node, input, id) of a new request."""
        data = struct.pack(f"<{2 * rows}f", *(self._rng.random() for _ in range(2 * rows)))
        request_id = self._rng.choice(("", "a", "b"))
        return self._rng.choice(self._nodes), InferTensor("input", "FP32", (rows, 2), data), request_id

    def _expected_outputs(self, version: int, request: InferRequest) -> InferTensors:
        return standin_outputs(self._good_versions[version], SIGNATURE, request.inputs)

    def _send_request(self, node: str, request: InferRequest, first_answer: tuple[int, int] | None) -> None:
        """earlier: of a repeat, (the worker's incarnation, the version) of the first answer."""
        self.sent_count += 1
        self._pending_requests[self.sent_count] = node, self._world.kernel.now
        self._world.nodes[node].send_request(
            self._job, request, partial(self._on_reply, self.sent_count, node, request, first_answer)
        )

    def _on_reply(
        self,
        request_number: int,
        node: str,
        request: InferRequest,
        first_answer: tuple[int, int] | None,
        reply: InferReply | None,
    ) -> None:
        if request_number not in self._pending_requests:
            self._record_violation("a second end", node, str(reply))
            return
        if self._is_late(*self._pending_requests.pop(request_number)):
            self._record_violation("an end after the deadline", node, str(reply))
        next_request = partial(self._send_new_request)
        if isinstance(reply, InferAnswer):
            incarnation = self._world.nodes[node].disk.incarnations[self._job]
            self._check_answer(node, request, reply)
            if first_answer is None:
                self.versions[node] = reply.version
            elif first_answer[0] == incarnation and first_answer[1] != reply.version:
                self._record_violation(
                    "another answer to a repeat", node, f"version {first_answer[1]}, then {reply.version}"
                )
            if request.id and self._rng.random() < 0.2:
                next_request = partial(self._send_request, node, request, (incarnation, reply.version))
        elif node in self.versions:
            self.versions[node] = 0
            if not self._may_fail(node):
                self._record_violation(
                    "an error without a cause", node, reply.detail if reply is not None else "closed connection"
                )
        self._world.kernel.at(floor(self._world.kernel.now) + 1.0, next_request)

    def _check_answer(self, node: str, request: InferRequest, answer: InferAnswer) -> None:
        self.answered_count += 1
        if (answer.id, answer.digest) != (request.id, request.digest() if request.id else ""):
            self._record_violation("the answer to another request", node, str(answer))
        if answer.version not in self._good_versions:
            self._record_violation("an answer of a bad version", node, f"version {answer.version}")
        elif answer.outputs != self._expected_outputs(answer.version, request):
            self._record_violation("a wrong answer", node, f"version {answer.version}")

    def _is_late(self, node: str, sent_at: float) -> bool:
        """A frozen process cannot keep a deadline: its time counts from the thaw."""
        freezes = [
            (self._started_at + fault.at, fault.seconds)
            for fault in self._faults
            if (fault.kind, fault.node) == ("freeze", node)
        ]
        now = self._world.kernel.now
        return now > max([sent_at, *(at + seconds for at, seconds in freezes if at <= now)]) + self.deadline_s + 1e-6

    def _may_fail(self, node: str) -> bool:
        elapsed_s = self._world.kernel.now - self._started_at
        started_faults = [fault for fault in self._faults if fault.at <= elapsed_s + 1e-6]
        stopped = any(
            fault.kind == "pause" or (fault.node == node and fault.kind in STOPPING_FAULTS) for fault in started_faults
        )
        return stopped and any(elapsed_s < fault.at + fault.seconds + RECOVERY_LIMIT_S for fault in started_faults)

    def _record_violation(self, kind: str, node: str, text: str) -> None:
        self.violations.setdefault(kind, f"{kind} on {node} at {self._world.kernel.now:.1f} s: {text}")
