"""The single faults that are measured, as schedules."""

from __future__ import annotations

import random
from typing import Final, Literal

from msgspec import Struct

from fog_sim.faults import Fault, Kind, Schedule
from foglearn.fleet.local_fleet import CLOUD_NODE

LENGTHS: Final = {"": 60, "long": 250, "mixed": 100, "joined": 40, "team": 15}
"""Rounds of a job, so that it lasts longer than its fault."""
MIXED: Final[tuple[Kind, ...]] = (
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
    "kill_coordinator",
    "restart_broker",
)


class Case(Struct, frozen=True):
    """A schedule, and the job that it hits."""

    name: str
    seed: int
    rounds: int
    schedule: Schedule
    job: Literal["star", "joined", "team"] = "star"
    """joined: one model over several sources. team: agents that learn to act, with real ops."""


def cases(seed: int) -> list[Case]:
    """One of each kind. When in a round and on which agent it falls follows from the seed."""
    made = []
    for name, length, *faults in _faults(random.Random(f"live-{seed}")):
        made.append(Case(name, seed, LENGTHS[length], Schedule(list(faults))))
    for name, *faults in _faults_of_sources(random.Random(f"sources-{seed}")):
        made.append(Case(f"several sources: {name}", seed, LENGTHS["joined"], Schedule(list(faults)), "joined"))
    return made


def team_cases(seed: int) -> list[Case]:
    """As `cases`, for a team. Mixer and world are on the cloud's node."""
    rng = random.Random(f"team-{seed}")
    agent = f"agent-{rng.randint(1, 3)}"
    faults: dict[str, tuple[Kind, str, float]] = {
        "kill -9 an agent's worker": ("kill_worker", agent, 0.0),
        "kill -9 the mixer's worker": ("kill_worker", CLOUD_NODE, 0.0),
        "kill -9 the coordinator": ("kill_coordinator", "", 1.0),
        "kill -9 the broker": ("restart_broker", "", 1.0),
        "pause and resume": ("pause", "", 3.0),
        "power loss of an agent's node": ("power_loss", agent, 3.0),
        "power loss of the mixer's node for long": ("power_loss", CLOUD_NODE, 30.0),
        "link of an agent cut": ("cut", agent, 3.0),
        "disk full at an agent's node": ("disk_full", agent, 3.0),
        "drain of the mixer's node": ("drain", CLOUD_NODE, 5.0),
        "drain of an agent's node": ("drain", agent, 5.0),
    }
    schedules = {name: Schedule([Fault(round(rng.uniform(0.05, 1.0), 3), *fault)]) for name, fault in faults.items()}
    return [Case(f"team: {name}", seed, LENGTHS["team"], schedule, "team") for name, schedule in schedules.items()]


def _faults(rng: random.Random) -> list[tuple]:  # type: ignore[type-arg]
    """(name, length of the job, faults …)"""

    def node() -> str:
        return f"agent-{rng.randint(1, 3)}"

    def at() -> float:
        return round(rng.uniform(0.05, 1.0), 3)

    away = node()
    return [
        ("nothing", ""),
        ("kill -9 a worker", "", Fault(at(), "kill_worker", node())),
        ("kill -9 the server's worker", "", Fault(at(), "kill_worker", CLOUD_NODE)),
        ("kill -9 an agent", "", Fault(at(), "kill_agent", node(), 1.0)),
        ("kill -9 the coordinator", "", Fault(at(), "kill_coordinator", "", 1.0)),
        ("kill -9 the broker", "", Fault(at(), "restart_broker", "", 1.0)),
        ("pause and resume", "", Fault(0.5, "pause", "", 3.0)),
        ("power loss of a node", "", Fault(at(), "power_loss", node(), 5.0)),
        ("power loss of the server's node", "", Fault(at(), "power_loss", CLOUD_NODE, 5.0)),
        ("power loss of the server's node, for long", "long", Fault(at(), "power_loss", CLOUD_NODE, 30.0)),
        ("SIGTERM of an agent", "", Fault(at(), "stop", node(), 4.0)),
        ("SIGTERM of the server's agent", "", Fault(at(), "stop", CLOUD_NODE, 6.0)),
        ("a node frozen, woken after it was given up", "long", Fault(at(), "freeze", node(), 15.0)),
        ("the server's node frozen, woken after it was replaced", "long", Fault(at(), "freeze", CLOUD_NODE, 25.0)),
        ("disk full at a node", "", Fault(at(), "disk_full", node(), 3.0)),
        ("disk full at the server's node", "", Fault(at(), "disk_full", CLOUD_NODE, 3.0)),
        (
            "clock 10 minutes ahead, the coordinator's, killed meanwhile",
            "",
            Fault(0.1, "clock_ahead", "", 8.0),
            Fault(at(), "kill_coordinator", "", 1.0),
        ),
        (
            "clock 10 minutes behind, the coordinator's, killed meanwhile",
            "",
            Fault(0.1, "clock_behind", "", 8.0),
            Fault(at(), "kill_coordinator", "", 1.0),
        ),
        (
            "clock 10 minutes ahead, the server's node's, killed meanwhile",
            "",
            Fault(0.1, "clock_ahead", CLOUD_NODE, 8.0),
            Fault(at(), "kill_agent", CLOUD_NODE, 1.0),
        ),
        ("clock 10 minutes behind, a node's, killed meanwhile", "", Fault(0.1, "clock_behind", away, 8.0), Fault(at(), "kill_agent", away, 1.0)),
        ("link cut", "", Fault(at(), "cut", node(), 3.0)),
        ("link a black hole", "", Fault(at(), "black_hole", node(), 5.0)),
        ("link half open", "", Fault(at(), "half_open", node(), 3.0)),
        ("link reset", "", Fault(at(), "reset", node())),
        ("link slow (20 kB/s, 0.25 s)", "", Fault(at(), "slow", node(), 3.0)),
        ("offline for long, restarted meanwhile", "long", Fault(0.5, "cut", away, 20.0), Fault(8.0, "kill_agent", away, 1.0)),
        ("drain of the server's node", "", Fault(at(), "drain", CLOUD_NODE, 5.0)),
    ]


def _faults_of_sources(rng: random.Random) -> list[tuple]:  # type: ignore[type-arg]
    """(name, faults …) for one model over several sources. Its junction is on the cloud's node."""

    def at() -> float:
        return round(rng.uniform(0.05, 1.0), 3)

    source = f"agent-{rng.randint(1, 3)}"
    return [
        ("nothing",),
        ("kill -9 a source's worker", Fault(at(), "kill_worker", source)),
        ("kill -9 the junction's worker", Fault(at(), "kill_worker", CLOUD_NODE)),
        ("kill -9 the coordinator", Fault(at(), "kill_coordinator", "", 1.0)),
        ("kill -9 the broker", Fault(at(), "restart_broker", "", 1.0)),
        ("pause and resume", Fault(0.5, "pause", "", 3.0)),
        ("power loss of a source's node", Fault(at(), "power_loss", source, 3.0)),
        ("power loss of a source's node for long", Fault(at(), "power_loss", source, 15.0)),
        ("power loss of the junction's node for long", Fault(at(), "power_loss", CLOUD_NODE, 30.0)),
        ("link of a source cut", Fault(at(), "cut", source, 3.0)),
        ("drain of the junction's node", Fault(at(), "drain", CLOUD_NODE, 5.0)),
    ]
