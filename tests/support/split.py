"""A simulated fleet for tests of split inference, in which several nodes each compute some layers of a real model.

The fleet has a slow device (of the tier `thing`), an edge node and the cloud. A cut names the layers at which the model
is divided among them.
"""

from __future__ import annotations

from functools import cache
from typing import Any, Final

import numpy as np

from fog_common.wire.api.serving import ModelSplitInfo
from fog_learning.serving.export.files import ExportFiles
from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.inference.messages import InferAnswer, InferReply, InferRequest, InferTensor
from fog_sim.costs import torch_backend
from fog_sim.links import Fleet, LinkModel, NodeModel, TierModel
from fog_sim.shape import NodeSpec
from fog_sim.world import Simulation
from support.exported import small_export
from support.serving import ServingWorld, serving_job

SHAPE: Final = (1, 12, 12)
FAST: Final = LinkModel(up_bytes_s=1e7, down_bytes_s=1e7, latency_s=0.001)
SLOW: Final = LinkModel(up_bytes_s=2e4, down_bytes_s=2e4, latency_s=0.3)
FLEET: Final = Fleet(
    link=FAST,
    node=NodeModel(flops=1e8, op_overhead_s=1e-5),
    cloud=NodeModel(flops=1e10, op_overhead_s=1e-5),
    tiers={"thing": TierModel(node=NodeModel(flops=1e7, op_overhead_s=1e-5))},
)
"""The speeds of the nodes and links. The model `cnn` takes 41 ms on the device."""
NODES: Final = (NodeSpec("pi-1", "thing", "home"), NodeSpec("edge-1", "edge", "home"))


@cache
def cnn(seed: int = 0) -> ExportFiles:
    return small_export(seed, shape=SHAPE, model={"name": "cnn"})


def picture_request(seed: int = 0, rows: int = 1, **fields: Any) -> InferRequest:
    values = np.random.default_rng(seed).integers(0, 256, (rows, *SHAPE)).astype(np.float32)
    return InferRequest((InferTensor("input", "FP32", values.shape, values.tobytes()),), **fields)


@cache
def _full_model_session(seed: int) -> ProbeSession:
    return ProbeSession(cnn(seed).full_model_bytes)


def is_correct_answer(request: InferRequest, reply: InferReply | None) -> bool:
    """Return whether the reply matches the output of the uncut model. Version N of the model is `cnn(N - 1)`."""
    if not isinstance(reply, InferAnswer):
        return False
    (input_tensor,), (output,) = request.inputs, reply.outputs
    rows = np.frombuffer(input_tensor.data, np.float32).reshape(input_tensor.shape)
    expected = _full_model_session(reply.version - 1).run({"input": rows})[0]
    if output.shape != expected.shape:
        return False
    return np.allclose(np.frombuffer(output.data, np.float32), expected.ravel(), rtol=1e-5, atol=1e-5)


class SplitWorld(ServingWorld):
    """A fleet in which, after a call such as `split("c1")`, the job `s` serves version 1 of `m` on the devices."""

    def __init__(self, nodes: tuple[NodeSpec, ...] = NODES, fleet: Fleet = FLEET) -> None:
        Simulation.__init__(self, nodes, fleet, torch_backend, seed=1)
        self.replies: list[tuple[InferRequest, InferReply | None]] = []
        self._request_count = 0

    def add_export(self, files: ExportFiles) -> str:
        return self.coordinator.add_export("m", files.export, files.contents.values()).ref

    def job(self, cut: str, placement: dict[str, Any] | None = None, **keys: Any) -> dict[str, Any]:
        sections = {"method": {"name": "serve", "cut": cut, **keys}, "nodes": {"select": {"tier": ["thing"]}}}
        return serving_job("m", **sections, **({} if placement is None else {"placement": placement}))

    def split(
        self, cut: str, placement: dict[str, Any] | None = None, files: ExportFiles | None = None, **keys: Any
    ) -> SplitWorld:
        """Add the model, submit the job with `keys` in its `method` section, and wait until the cuts have settled."""
        self.add_export(files or cnn())
        self.submit(self.job(cut, placement, **keys))
        return self.settle()

    def settle(self) -> SplitWorld:
        things = [name for name, node in self.nodes.items() if node.profile.tier == "thing"]
        self.wait_until(lambda: all(self.cut(name).settled for name in things))
        return self

    def cut(self, node: str = "pi-1") -> ModelSplitInfo:
        server = self.servers().get(node)
        return server.cut if server is not None and server.cut is not None else ModelSplitInfo()

    def start_clients(self, clients: int = 2, pause_s: float = 0.3, node: str = "pi-1") -> None:
        """Start clients that each send a request of one to three rows, wait for the reply, pause, and repeat."""

        def send_request() -> None:
            self._request_count += 1
            request = picture_request(self._request_count, 1 + self._request_count % 3)
            self.nodes[node].send_request("s", request, lambda reply: on_reply(request, reply))

        def on_reply(request: InferRequest, reply: InferReply | None) -> None:
            self.replies.append((request, reply))
            self.kernel.after(pause_s, send_request)

        for _ in range(clients):
            send_request()

    def take_wrong_replies(self) -> list[InferReply | None]:
        """Return the wrong or missing replies since the last call. At least one request must have ended since then."""
        replies = self.replies
        self.replies = []
        assert replies
        return [reply for request, reply in replies if not is_correct_answer(request, reply)]
