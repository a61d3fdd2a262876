"""A simulated fleet whose nodes have cameras and sensors, and report of them what a test says."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fog_agent.daemon.core import AgentCore
from fog_common.wire.data.media import ImageInput
from fog_common.wire.serving.sources import EventDelivery, SourceKind, SourceState
from support.serving import SIGNATURE, ServingWorld

PHOTO_MODEL = replace(SIGNATURE, image=ImageInput((2, 2), 1))
TABLE_MODEL = replace(SIGNATURE, features=("a", "b", "c", "d"))


def live_source(node: str, name: str = "belt", **fields: Any) -> SourceState:
    """Return the report of a camera that works. `fields` replace its values."""
    events = EventDelivery(broker="plant", topic=f"hall/alarms/{node}/m/{name}/events", connected=True, sent=40)
    report = SourceState(name=name, kind="rtsp", state="live", received=900, answers=40, rate=5.0, lag_s=0.08)
    return replace(report, **{"events": events, **fields})


def equip(world: Any, node: str, brokers: tuple[str, ...] = ("plant",), **sources: SourceKind) -> None:
    """Restart a node's agent with these sources and brokers in its configuration."""
    world.nodes[node].profile = replace(
        world.nodes[node].profile, sources=sources or UNSET, event_brokers=brokers or UNSET
    )
    world.nodes[node].restart()
    world.kernel.run(world.kernel.now + 10.0)


def report_sources(patch: pytest.MonkeyPatch, reports: dict[str, tuple[SourceState, ...]]) -> None:
    """Let each node's workers report what `reports` holds for the node at that time."""
    on_state = AgentCore.on_worker_state

    def with_sources(core, job, state, *rest):
        on_state(core, job, replace(state, sources=reports.get(core.node, UNSET)), *rest)

    patch.setattr(AgentCore, "on_worker_state", with_sources)


class FedWorld(ServingWorld):
    """A fleet with the photo model `m:1`. node-1 and node-2 have the camera `belt`, and the broker `plant`."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        super().__init__()
        self.reports = {node: (live_source(node),) for node in ("node-1", "node-2")}
        """What each node's workers report of their sources."""
        report_sources(patch, self.reports)
        for node in self.reports:
            equip(self, node, belt="rtsp")
        self.add_model(signature=PHOTO_MODEL)

    def serve_sources(self, *sources: str, **method: Any) -> FedWorld:
        """Serve `m:1` as the job `s`, by default from `belt` and with events on `plant`."""
        keys = {"name": "serve", "sources": list(sources or ["belt"]), "events": "plant", **method}
        self.serve("m:1", method=keys, nodes={"select": {}})
        self.wait(8.0)
        return self

    def report(self, node: str, *sources: SourceState) -> None:
        self.reports[node] = sources
        self.wait(8.0)
