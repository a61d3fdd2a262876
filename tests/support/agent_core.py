"""Builds inputs for unit tests of `AgentCore`, the part of a node's daemon that decides and does no I/O.

The core receives the desired state, which lists the jobs that the coordinator wants on the node. It answers with
effects, which are requests such as sending a message or starting a job's worker process. A worker's incarnation is a
number that rises with each restart.
"""

from __future__ import annotations

from typing import Any

from fog_agent.daemon.core import AgentCore
from fog_agent.daemon.effects import Log, SendControl
from fog_agent.daemon.supervisor import AgentLimits
from fog_common.wire.control.messages import Desired, DesiredJob, Heartbeat, Placement, Profile, WorkerState

COORDINATOR = "coordinator"
PROFILE = Profile(tier="edge", site="home")


def desired_job(name: str, floor: int = 0, view: int = 1, memory_mb: int | None = None) -> DesiredJob:
    """Return a job without tasks.

    Args:
        floor: The lowest incarnation that its worker may have.
        view: The version number of its placement on nodes.
    """
    spec: dict[str, Any] = {"name": name}
    if memory_mb is not None:
        spec["resources"] = {"memory_mb": memory_mb}
    return DesiredJob(name, spec, Placement(name, view, "server", ()), floor)


def desired_state(number: int, *jobs: DesiredJob, nonce: str = "c1", release: bool = False) -> Desired:
    """Return the desired state with this sequence number.

    Args:
        nonce: Identifies the coordinator's process.
        release: Tells a node that is draining that it may now stop.
    """
    return Desired(number, nonce, jobs, release)


def new_core(connected: bool = True, incarnations: dict[str, int] | None = None, **limits: Any) -> AgentCore:
    """Return the core of the node pi-1. `incarnations` has each job's last one, and `limits` go to `AgentLimits`."""
    core = AgentCore("pi-1", "n1", PROFILE, AgentLimits(**limits), incarnations, seed=1)
    if connected:
        core.on_connected(0.0)
        core.on_timer(1.0)
        core.take_effects()
    return core


def effect_names(effects: list[Any]) -> list[str]:
    """Return the class name of each effect, or of the message that it sends. Log lines are left out."""
    return [
        type(effect.message).__name__ if isinstance(effect, SendControl) else type(effect).__name__
        for effect in effects
        if not isinstance(effect, Log)
    ]


def next_heartbeat(core: AgentCore, now: float) -> Heartbeat:
    """Fire the core's next timer, at `now` or later, and return the heartbeat that it sends."""
    due = core.next_timer()
    assert due is not None
    core.on_timer(max(now, due))
    return next(
        effect.message
        for effect in core.take_effects()
        if isinstance(effect, SendControl) and isinstance(effect.message, Heartbeat)
    )


def ready_worker(job: str, incarnation: int, **fields: Any) -> WorkerState:
    return WorkerState(job, incarnation, "ready", **fields)
