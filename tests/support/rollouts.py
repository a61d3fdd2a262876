"""A simulated fleet under a steady load of requests, for tests of rollouts, which switch to another model version."""

from __future__ import annotations

from collections import Counter
from typing import Any

from fog_common.files.store import stored_file
from fog_common.wire.api.requests import ReadRollout
from fog_common.wire.api.rollouts import ENDED_ROLLOUT_PHASES, RolloutStatus
from fog_coordinator.core import Core
from fog_learning.serving.inference.messages import InferAnswer, InferReply
from support.serving import REQUEST, ServingWorld

NODES = ("node-1", "node-2", "node-3")


def on_all_nodes(version: int) -> dict[str, int]:
    return dict.fromkeys(NODES, version)


class RolloutWorld(ServingWorld):
    """A fleet in which the job `s` serves version 1 of the model `m` on NODES."""

    def __init__(self, *busy_nodes: str) -> None:
        super().__init__()
        for node in self.nodes.values():
            node.slowness = 0.01
        self.busy_nodes = busy_nodes
        """The nodes that each get four requests a second."""
        self.replies = Counter[int | None]()
        """The number of these requests that each version has answered. None counts those without an answer."""
        self.serve()
        self._send_requests()
        self.wait(6.0)

    def _send_requests(self) -> None:
        for node in self.busy_nodes:
            self.nodes[node].send_request("s", REQUEST, self._count_reply)
        self.kernel.after(0.25, self._send_requests)

    def _count_reply(self, reply: InferReply | None) -> None:
        self.replies[reply.version if isinstance(reply, InferAnswer) else None] += 1

    @property
    def core(self) -> Core:
        assert self.coordinator.core is not None
        return self.coordinator.core

    @property
    def rollout(self) -> RolloutStatus:
        return self.coordinator.ask(ReadRollout())

    def roll_out(self, content: bytes = b"second", **policy: Any) -> RolloutWorld:
        """Add a version whose file has this content, and start its rollout with these keys of the rollout policy."""
        self.request("rollout.start", job="s", model=self.add_model(content), policy={"min_requests": 20, **policy})
        return self

    def delete_file(self, content: bytes) -> None:
        """Give the nodes time to unload a version, and then delete its file everywhere."""
        self.wait(5.0)
        for files in (self.coordinator.files, *(node.disk.files for node in self.nodes.values())):
            files.delete(stored_file(content).digest)

    def steer(self, action: str) -> RolloutWorld:
        self.request("rollout.steer", job="s", action=action)
        return self

    def wait_until_settled(self) -> RolloutStatus:
        self.wait_until(lambda: self.rollout.phase in ENDED_ROLLOUT_PHASES)
        return self.rollout
