"""The testbed of `split-inference` in the simulator."""

from __future__ import annotations

import numpy as np
from msgspec.structs import replace

from fog_common.wire.api.requests import CancelJob, ReadJob
from fog_common.wire.api.serving import CutShown, ServingShown
from fog_lab.papers.inference.split_setting import DEVICE, EDGE, KEEPS_INPUTS, LINKS, PRIVATE, SPEEDS, TIER_OF, WAN, ServedWay, export_of
from fog_learning.core.arrays import Array
from fog_learning.serving.inference.messages import InferAnswer, InferReply, InferRequest, InferTensor
from fog_sim.costs import torch_backend
from fog_sim.links import WIRED, Fleet, Station
from fog_sim.shape import NodePlace
from fog_sim.world import Simulation


class SimTestbed:
    """A Testbed with one of the two devices. Its radio stays that of the first link."""

    def __init__(self, model: str, link: str, entry: str = DEVICE) -> None:
        edge = Station(link=WIRED, node=SPEEDS["edge"])
        fleet = Fleet(link=LINKS[link], node=SPEEDS["thing"], tiers={"edge": edge}, cloud=SPEEDS["cloud"], cloud_link=WAN)
        self._world = Simulation([NodePlace(node, TIER_OF[node], "home") for node in (entry, EDGE)], fleet, torch_backend)
        self._files, self._device, self._jobs = export_of(model), self._world.nodes[entry], 0
        if entry == PRIVATE:
            self._device.profile = replace(self._device.profile, rows=KEEPS_INPUTS)

    def now(self) -> float:
        return self._world.kernel.now

    def wait(self, seconds: float) -> None:
        self._world.kernel.run(self.now() + max(0.0, seconds))

    def set_link(self, link: str) -> None:
        self._device.port.link = LINKS[link]

    def submit(self, way: ServedWay) -> str:
        self._jobs += 1
        name = f"way-{self._jobs}"
        self._world.coordinator.add_export(name, self._files.export, self._files.contents.values())
        return self._world.submit(way.job(name))

    def cancel(self, job: str) -> None:
        self._world.coordinator.ask(CancelJob(job))

    def cut(self, job: str) -> CutShown | None:
        return entry_cut(self._world.coordinator.ask(ReadJob(job)).serving)

    def ask(self, job: str, picture: Array) -> Array | None:
        replies: list[InferReply | None] = []
        self._device.ask(job, InferRequest((InferTensor("input", "FP32", picture.shape, picture.tobytes()),)), replies.append)
        self._world.kernel.run(self.now() + 100.0, lambda: bool(replies))
        return np.frombuffer(replies[0].outputs[0].data, np.float32) if replies and isinstance(replies[0], InferAnswer) else None

    def link_bytes(self) -> int:
        return self._device.port.sent_bytes + self._device.port.received_bytes

    def totals(self) -> tuple[float, float, float, float]:
        """So far: (link_bytes, joules of the device's ops and transfers, the same of all nodes, joules of the tails of the device's radio)."""
        joules = {node: node.op_joules + node.port.transfer_j for node in self._world.nodes.values()}
        return self.link_bytes(), joules[self._device], sum(joules.values()), self._device.port.tail_j(self.now())


def entry_cut(serving: ServingShown | None) -> CutShown | None:
    """See Testbed.cut."""
    entries = [server for server in (serving.nodes if serving is not None else ()) if server.state == "answering"]
    return (entries[0].cut or CutShown(settled=True)) if entries else None
