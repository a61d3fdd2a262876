"""The simulated testbed of the experiment `split-inference`.

The testbed submits one serving job for each ServingOption (a choice of where to cut), sends it images in virtual time,
and counts bytes and energy.
"""

from __future__ import annotations

import numpy as np
from msgspec.structs import replace

from fog_common.wire.api.requests import CancelJob, ReadJob
from fog_common.wire.api.serving import ModelSplitInfo, ServingInfo
from fog_lab.papers.inference.split_setting import (
    DEVICE,
    EDGE,
    LINKS,
    NODE_MODELS,
    PRIVATE_DEVICE,
    PRIVATE_DEVICE_POLICY,
    TIER_OF,
    WAN,
    ServingOption,
    export_of,
)
from fog_learning.core.arrays import Array
from fog_learning.serving.inference.messages import InferAnswer, InferReply, InferRequest, InferTensor
from fog_sim.costs import torch_backend
from fog_sim.links import WIRED, Fleet, TierModel
from fog_sim.shape import NodeSpec
from fog_sim.world import Simulation


class SimTestbed:
    """Implements `Testbed` in the simulator, whose `kernel` is the event loop and whose `port`s are network interfaces.

    It simulates an edge node, a cloud node and the device `entry`, which receives the requests. That is either DEVICE
    or PRIVATE_DEVICE, which may send activations but no raw inputs ("rows"). `link` names the device's connection in
    LINKS. After `set_link`, the device keeps the radio energy model of its first link.
    """

    def __init__(self, model: str, link: str, entry: str = DEVICE) -> None:
        edge = TierModel(link=WIRED, node=NODE_MODELS["edge"])
        # The simulated links and hardware. "thing" is the tier of small devices.
        fleet = Fleet(
            link=LINKS[link],
            node=NODE_MODELS["thing"],
            tiers={"edge": edge},
            cloud=NODE_MODELS["cloud"],
            cloud_link=WAN,
        )
        # The device and the edge node share a site, which is called "home".
        self._world = Simulation(
            [NodeSpec(node, TIER_OF[node], "home") for node in (entry, EDGE)], fleet, torch_backend
        )
        self._files = export_of(model)  # its ONNX files, both whole and in groups of layers
        self._device = self._world.nodes[entry]
        self._job_count = 0
        if entry == PRIVATE_DEVICE:
            # The profile is what a node announces about itself. Its `rows` says to whom it may send data.
            self._device.profile = replace(self._device.profile, rows=PRIVATE_DEVICE_POLICY)

    def now(self) -> float:
        return self._world.kernel.now

    def wait(self, seconds: float) -> None:
        self._world.kernel.run(self.now() + max(0.0, seconds))

    def set_link(self, link: str) -> None:
        self._device.port.link = LINKS[link]

    def submit(self, option: ServingOption) -> str:
        self._job_count += 1
        name = f"way-{self._job_count}"  # a unique model name for each option, or way of serving
        self._world.coordinator.add_export(name, self._files.export, self._files.contents.values())
        return self._world.submit(option.job(name))

    def cancel(self, job: str) -> None:
        self._world.coordinator.ask(CancelJob(job))

    def current_cut(self, job: str) -> ModelSplitInfo | None:
        return entry_cut(self._world.coordinator.ask(ReadJob(job)).serving)

    def infer(self, job: str, image: Array) -> Array | None:
        replies: list[InferReply | None] = []
        self._device.send_request(
            job, InferRequest((InferTensor("input", "FP32", image.shape, image.tobytes()),)), replies.append
        )
        self._world.kernel.run(self.now() + 100.0, lambda: bool(replies))
        if replies and isinstance(replies[0], InferAnswer):
            return np.frombuffer(replies[0].outputs[0].data, np.float32)
        return None

    def link_bytes(self) -> int:
        return self._device.port.sent_bytes + self._device.port.received_bytes

    def totals(self) -> tuple[float, float, float, float]:
        """Return (link bytes, the device's joules, all nodes' joules, the device's radio tail joules) so far.

        The first two energies cover computing and transfers. The tail is the time that a radio stays awake after a
        transfer.
        """
        joules = {node: node.op_joules + node.port.transfer_j for node in self._world.nodes.values()}
        return self.link_bytes(), joules[self._device], sum(joules.values()), self._device.port.tail_j(self.now())


def entry_cut(serving: ServingInfo | None) -> ModelSplitInfo | None:
    """Return how the node that receives a job's requests splits the model, or None while no node answers.

    A split is `settled` once requests take the path that the coordinator has chosen from complete measurements. A job
    that does not split its model counts as settled.
    """
    servers = serving.nodes if serving is not None else ()
    answering = [server for server in servers if server.state == "answering"]
    if not answering:
        return None
    return answering[0].cut or ModelSplitInfo(settled=True)
