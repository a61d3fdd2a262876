"""Simulated clients that send inference requests to a serving job under injected faults, and check the replies.

Each client sends its next request once the last one has ended. Each request must end exactly once, in time, and with
the correct answer to that request. The served models are stand-ins, whose answers can be computed from their files.
"""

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
from fog_sim.world import Simulation
from fog_testkit.standins.sessions import standin_outputs

SIGNATURE: Final = Signature(
    (TensorSpec("input", "FP32", (-1, 2)),), (TensorSpec("output", "FP32", (-1, 3)),), classes=("a", "b", "c")
)
CLIENT_COUNT: Final = 8
DEADLINE_S: Final = 2.0
RECOVERY_LIMIT_S: Final = 45.0
"""How long after the last fault a node may take to answer again."""
STOPPING_FAULTS: Final = ("kill_worker", "kill_agent", "power_loss", "stop", "freeze", "drain")
"""The faults that may fail requests on their node. `stop` is a clean shutdown, and `drain` moves all work away.

A pause of the job may do so on all nodes, but no other fault may, nor may a change of the model's version.
"""


class ClientOracle:
    """Simulates the clients and checks every reply.

    Clients send at whole seconds, so that requests share batches. They use only a few ids, and repeat some requests
    that have an id. A worker must answer a repeat as it did the first time, unless it has restarted.
    """

    client_count = CLIENT_COUNT
    deadline_s = DEADLINE_S

    def __init__(
        self,
        world: Simulation,
        job: str,
        nodes: Sequence[str],
        good_versions: Mapping[int, bytes],
        faults: Sequence[Fault],
    ) -> None:
        """Start the clients in the simulation `world`, whose `kernel` is its clock and event queue.

        `good_versions` maps each version that may answer to its file. The times of `faults` are relative to now.
        """
        self._world = world
        self._job = job
        self._nodes = nodes
        self._good_versions = good_versions
        self._faults = faults
        self._rng = random.Random(f"clients-{world.seed}")
        self._started_at = world.kernel.now
        self.sent_count = self.answered_count = 0
        self.versions: dict[str, int] = {}
        """The version of each node's last computed answer, or 0 after an error. A node is absent until it answers."""
        self.violations: dict[str, str] = {}
        """The first violation of each kind."""
        self._pending_requests: dict[int, tuple[str, float]] = {}
        """The (node, time of sending) of each unanswered request, by its number."""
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
        """Draw the node, the input and the id of a new request."""
        data = struct.pack(f"<{2 * rows}f", *(self._rng.random() for _ in range(2 * rows)))
        request_id = self._rng.choice(("", "a", "b"))
        return self._rng.choice(self._nodes), InferTensor("input", "FP32", (rows, 2), data), request_id

    def _expected_outputs(self, version: int, request: InferRequest) -> InferTensors:
        return standin_outputs(self._good_versions[version], SIGNATURE, request.inputs)

    def _send_request(self, node: str, request: InferRequest, first_answer: tuple[int, int] | None) -> None:
        """Send a request.

        For a repeat, `first_answer` is the (incarnation, model version) of the first answer. The incarnation is a
        number that changes when the node's worker restarts.
        """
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
            else:
                first_incarnation, first_version = first_answer
                if first_incarnation == incarnation and first_version != reply.version:
                    self._record_violation(
                        "another answer to a repeat", node, f"version {first_version}, then {reply.version}"
                    )
            if request.id and self._rng.random() < 0.2:
                next_request = partial(self._send_request, node, request, (incarnation, reply.version))
        elif node in self.versions:  # errors before a node's first answer are not checked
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
        """Whether a request has missed its deadline. For a frozen process, the time counts from when it resumed."""
        freezes = [
            (self._started_at + fault.at, fault.seconds)
            for fault in self._faults
            if (fault.kind, fault.node) == ("freeze", node)
        ]
        now = self._world.kernel.now
        counted_from = max([sent_at, *(at + seconds for at, seconds in freezes if at <= now)])
        return now > counted_from + self.deadline_s + 1e-6

    def _may_fail(self, node: str) -> bool:
        """Whether a fault has stopped this node, and the time for recovery from the faults is not yet over."""
        elapsed_s = self._world.kernel.now - self._started_at
        started_faults = [fault for fault in self._faults if fault.at <= elapsed_s + 1e-6]
        stopped = any(
            fault.kind == "pause" or (fault.node == node and fault.kind in STOPPING_FAULTS) for fault in started_faults
        )
        return stopped and any(elapsed_s < fault.at + fault.seconds + RECOVERY_LIMIT_S for fault in started_faults)

    def _record_violation(self, kind: str, node: str, text: str) -> None:
        self.violations.setdefault(kind, f"{kind} on {node} at {self._world.kernel.now:.1f} s: {text}")
