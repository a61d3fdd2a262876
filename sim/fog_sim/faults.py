"""Schedules of faults to inject into a running job, either in the simulator or on real processes (`make chaos`).

A schedule is drawn at random, or read from a file like this:

    faults:
      - {at: 4.0, kind: kill_worker, node: node-2}
      - {at: 9.5, kind: freeze, node: node-1, seconds: 20}
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Final, Literal

from msgspec import Meta

from fog_common.config import load
from fog_common.wire.types import StrictStruct

FaultKind = Literal[
    "kill_worker",  # kill -9 of the node's workers
    "kill_agent",  # kill -9 of the daemon (its workers end with it); started again after `seconds`
    "power_loss",  # all processes of the node end at once, without notice to the broker; back after `seconds`
    "lose_disk",  # as power_loss, and the node comes back with an empty disk; in the simulator only
    "stop",  # SIGTERM: the node's work is handed over cleanly; started again after `seconds`
    "leave",  # SIGTERM, for good
    "join",  # a new edge node starts, in the site that is named "home"
    "freeze",  # SIGSTOP for `seconds`
    "cut",  # the node's link is dead for `seconds`, and both ends see it
    "black_hole",  # the node's link is dead for `seconds`, and neither end sees it
    "half_open",  # the broker has lost the node's connections, which the node does not see for `seconds`
    "reset",  # the node's connections are reset, once
    "slow",  # the node's link has SLOW_LATENCY_S and SLOW_RATE_BYTES_S for `seconds`
    "drain",  # the coordinator is told to move all work off the node; undone after `seconds`
    "disk_full",  # checkpoints fail, and in the simulator so do file fetches, for `seconds`
    "cut_site",  # the site named by `node`, which needs its own broker, is cut off from the cloud for `seconds`
    "clock_ahead",  # the node's wall clock (without a node, the coordinator's) is CLOCK_SKEW_S ahead for `seconds`
    "clock_behind",  # the same clock is CLOCK_SKEW_S behind; neither has an effect in the simulator
    "kill_coordinator",  # started again after `seconds`
    "restart_broker",  # away for `seconds`
    "pause",  # the job is paused, and resumed after `seconds`
]
NODE_FAULTS: Final[tuple[FaultKind, ...]] = (
    "kill_worker",
    "kill_agent",
    "power_loss",
    "stop",
    "freeze",
    "cut",
    "black_hole",
    "half_open",
    "reset",
    "slow",
    "drain",
    "disk_full",
    "clock_ahead",
    "clock_behind",
)
FLEET_FAULTS: Final[tuple[FaultKind, ...]] = ("kill_coordinator", "restart_broker", "pause")
"""The faults that affect all nodes, and so name none."""
SLOW_LATENCY_S: Final = 0.25
SLOW_RATE_BYTES_S: Final = 20_000.0
CLOCK_SKEW_S: Final = 600.0
KEEPALIVE_S: Final = 22.0
"""Silence after which a broker drops a connection: one and a half keepalives (15 s)."""


class Fault(StrictStruct):
    at: Annotated[float, Meta(ge=0)]
    """When the fault happens, in seconds after the job was submitted."""
    kind: FaultKind
    """What happens. `kill_worker` and `kill_agent` kill those processes. `power_loss` ends all of a node's processes,
    and `lose_disk` also empties its disk. `stop` shuts a node down cleanly, `leave` does so for good, `join` adds a
    node, `freeze` suspends one, and `drain` moves all work off one. `cut` takes a node's link down, `black_hole` does
    so without either end noticing, and `half_open` so that only the broker notices. `reset` resets the node's
    connections, `slow` slows its link, and `cut_site` cuts a site off from the cloud. `disk_full` makes writes fail.
    `clock_ahead` and `clock_behind` shift the wall clock, which has no effect in the simulator. `kill_coordinator`,
    `restart_broker` and `pause` affect the coordinator, the broker and the job.
    """
    node: str = ""
    """The name of the affected node, or of the site for `cut_site`."""
    seconds: Annotated[float, Meta(ge=0)] = 0.0
    """How many seconds the fault lasts."""


class Schedule(StrictStruct):
    """The content of a fault file."""

    faults: list[Fault] = []
    """The faults to inject."""


def load_schedule(path: Path) -> Schedule:
    """Read a fault schedule, or raise ConfigError with the file, line and key of the mistake."""
    return load(path, Schedule)


def random_schedule(
    seed: int,
    nodes: Sequence[str],
    *,
    horizon_s: float,
    faults: int,
    max_duration_s: float = 30.0,
    kinds: tuple[FaultKind, ...] = (),
    sites: Sequence[str] = (),
) -> Schedule:
    """Draw a reproducible schedule of `faults` faults that start within `horizon_s`.

    Each lasts at most `max_duration_s`. `sites` lists the sites that `cut_site` may cut off.
    """
    rng = random.Random(f"faults-{seed}")
    allowed = kinds or (*NODE_FAULTS, *FLEET_FAULTS)
    drawn_faults = []
    for _ in range(faults):
        kind = rng.choice(allowed)
        if kind == "cut_site":
            target = rng.choice(sites)
        elif kind in (*NODE_FAULTS, "lose_disk"):
            target = rng.choice(nodes)
        else:
            target = ""
        start_s = round(rng.uniform(0.0, horizon_s), 3)
        duration_s = round(rng.uniform(0.5, max_duration_s), 3)
        drawn_faults.append(Fault(start_s, kind, target, duration_s))
    return Schedule(sorted(drawn_faults, key=lambda fault: fault.at))
