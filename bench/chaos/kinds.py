"""Lists the faults whose recovery time `python -m bench.chaos` measures, each with the job that it hits.

A `Fault` is (start in seconds, kind, node, duration in seconds), and a `Schedule` is a list of faults.
"""

from __future__ import annotations

import random
from typing import Final, Literal

from msgspec import Struct

from fog_sim.faults import Fault, FaultKind, Schedule
from foglearn.fleet.local_fleet import CLOUD_NODE

ROUNDS_BY_LENGTH: Final = {"": 60, "long": 250, "mixed": 100, "joined": 40, "team": 15}
"""The number of rounds for each class of case, chosen so that the job outlasts its faults. "" is the default."""
MIXED_FAULT_KINDS: Final[tuple[FaultKind, ...]] = (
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
"""The kinds from which random schedules of several faults are drawn."""


class Case(Struct, frozen=True):
    """A schedule of faults, and the job that it hits."""

    name: str
    seed: int
    rounds: int
    schedule: Schedule
    job: Literal["star", "joined", "team"] = "star"
    """The kind of job.

    - `star` is FedAvg, with one server and its trainers.
    - `joined` trains one model over several sources, nodes whose outputs are joined by a junction layer.
    - `team` is multi-agent reinforcement learning, and the only one that computes with real tensors.
    """


def cases(seed: int) -> list[Case]:
    """Return one case for each fault of the `star` and `joined` jobs. The seed decides its time and its node."""
    all_cases = []
    for name, length, *faults in _star_faults(random.Random(f"live-{seed}")):
        all_cases.append(Case(name, seed, ROUNDS_BY_LENGTH[length], Schedule(list(faults))))
    for name, *faults in _multi_source_faults(random.Random(f"sources-{seed}")):
        all_cases.append(
            Case(f"several sources: {name}", seed, ROUNDS_BY_LENGTH["joined"], Schedule(list(faults)), "joined")
        )
    return all_cases


def team_cases(seed: int) -> list[Case]:
    """Return one case for each fault of the `team` job.

    The cloud node runs the environment and the mixer, the task that combines the values of the learning agents.
    """
    rng = random.Random(f"team-{seed}")
    agent = f"agent-{rng.randint(1, 3)}"
    faults: dict[str, tuple[FaultKind, str, float]] = {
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
    return [
        Case(f"team: {name}", seed, ROUNDS_BY_LENGTH["team"], schedule, "team") for name, schedule in schedules.items()
    ]


def _star_faults(rng: random.Random) -> list[tuple]:  # type: ignore[type-arg]
    """Return tuples of a name, a key of ROUNDS_BY_LENGTH, and any number of faults."""

    def random_node() -> str:
        return f"agent-{rng.randint(1, 3)}"

    def random_time() -> float:
        return round(rng.uniform(0.05, 1.0), 3)

    target_node = random_node()
    return [
        ("nothing", ""),
        ("kill -9 a worker", "", Fault(random_time(), "kill_worker", random_node())),
        ("kill -9 the server's worker", "", Fault(random_time(), "kill_worker", CLOUD_NODE)),
        ("kill -9 an agent", "", Fault(random_time(), "kill_agent", random_node(), 1.0)),
        ("kill -9 the coordinator", "", Fault(random_time(), "kill_coordinator", "", 1.0)),
        ("kill -9 the broker", "", Fault(random_time(), "restart_broker", "", 1.0)),
        ("pause and resume", "", Fault(0.5, "pause", "", 3.0)),
        ("power loss of a node", "", Fault(random_time(), "power_loss", random_node(), 5.0)),
        ("power loss of the server's node", "", Fault(random_time(), "power_loss", CLOUD_NODE, 5.0)),
        ("power loss of the server's node, for long", "long", Fault(random_time(), "power_loss", CLOUD_NODE, 30.0)),
        ("SIGTERM of an agent", "", Fault(random_time(), "stop", random_node(), 4.0)),
        ("SIGTERM of the server's agent", "", Fault(random_time(), "stop", CLOUD_NODE, 6.0)),
        ("a node frozen, woken after it was given up", "long", Fault(random_time(), "freeze", random_node(), 15.0)),
        (
            "the server's node frozen, woken after it was replaced",
            "long",
            Fault(random_time(), "freeze", CLOUD_NODE, 25.0),
        ),
        ("disk full at a node", "", Fault(random_time(), "disk_full", random_node(), 3.0)),
        ("disk full at the server's node", "", Fault(random_time(), "disk_full", CLOUD_NODE, 3.0)),
        (
            "clock 10 minutes ahead, the coordinator's, killed meanwhile",
            "",
            Fault(0.1, "clock_ahead", "", 8.0),
            Fault(random_time(), "kill_coordinator", "", 1.0),
        ),
        (
            "clock 10 minutes behind, the coordinator's, killed meanwhile",
            "",
            Fault(0.1, "clock_behind", "", 8.0),
            Fault(random_time(), "kill_coordinator", "", 1.0),
        ),
        (
            "clock 10 minutes ahead, the server's node's, killed meanwhile",
            "",
            Fault(0.1, "clock_ahead", CLOUD_NODE, 8.0),
            Fault(random_time(), "kill_agent", CLOUD_NODE, 1.0),
        ),
        (
            "clock 10 minutes behind, a node's, killed meanwhile",
            "",
            Fault(0.1, "clock_behind", target_node, 8.0),
            Fault(random_time(), "kill_agent", target_node, 1.0),
        ),
        ("link cut", "", Fault(random_time(), "cut", random_node(), 3.0)),
        ("link a black hole", "", Fault(random_time(), "black_hole", random_node(), 5.0)),
        ("link half open", "", Fault(random_time(), "half_open", random_node(), 3.0)),
        ("link reset", "", Fault(random_time(), "reset", random_node())),
        ("link slow (20 kB/s, 0.25 s)", "", Fault(random_time(), "slow", random_node(), 3.0)),
        (
            "offline for long, restarted meanwhile",
            "long",
            Fault(0.5, "cut", target_node, 20.0),
            Fault(8.0, "kill_agent", target_node, 1.0),
        ),
        ("drain of the server's node", "", Fault(random_time(), "drain", CLOUD_NODE, 5.0)),
    ]


def _multi_source_faults(rng: random.Random) -> list[tuple]:  # type: ignore[type-arg]
    """Return tuples of a name and any number of faults, for the `joined` job. Its junction is on the cloud node."""

    def random_time() -> float:
        return round(rng.uniform(0.05, 1.0), 3)

    source = f"agent-{rng.randint(1, 3)}"
    return [
        ("nothing",),
        ("kill -9 a source's worker", Fault(random_time(), "kill_worker", source)),
        ("kill -9 the junction's worker", Fault(random_time(), "kill_worker", CLOUD_NODE)),
        ("kill -9 the coordinator", Fault(random_time(), "kill_coordinator", "", 1.0)),
        ("kill -9 the broker", Fault(random_time(), "restart_broker", "", 1.0)),
        ("pause and resume", Fault(0.5, "pause", "", 3.0)),
        ("power loss of a source's node", Fault(random_time(), "power_loss", source, 3.0)),
        ("power loss of a source's node for long", Fault(random_time(), "power_loss", source, 15.0)),
        ("power loss of the junction's node for long", Fault(random_time(), "power_loss", CLOUD_NODE, 30.0)),
        ("link of a source cut", Fault(random_time(), "cut", source, 3.0)),
        ("drain of the junction's node", Fault(random_time(), "drain", CLOUD_NODE, 5.0)),
    ]
