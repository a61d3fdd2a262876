"""Generates docs/reference/configuration.md, which describes the YAML files of the programs and the simulator.

Each file is parsed into a msgspec struct, from whose fields the table of its keys is built.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec import Struct

from fog_agent.shared.config import AgentConfig
from fog_common.wire.api.retraining import LoopFile
from fog_coordinator.shell.config import CoordinatorConfig
from fog_sim.faults import Schedule
from fog_sim.links import Fleet
from fog_sim.shape import Shape
from foglearn.settings import Settings
from tools.reference.keys import key_table, walk_keys

INTRODUCTION: Final = """# Configuration

Every key of the programs' and the simulator's YAML files. They are as strict as [the job file](job-file.md), and the \
tables read the same way."""

FILES: Final[dict[str, tuple[type[Struct], str]]] = {
    "agent": (
        AgentConfig,
        "`/etc/foglearn/agent.yaml`, or the file of `fog-agent --config`. See [the guide](../how-to/agent.md).",
    ),
    "coordinator": (
        CoordinatorConfig,
        (
            "`/etc/foglearn/coordinator.yaml`, or the file of `fog-coordinator --config`. "
            "See [the guide](../how-to/coordinator.md)."
        ),
    ),
    "fogctl": (
        Settings,
        "`~/.config/foglearn/fogctl.yaml`, or the file of `fogctl --config`. `foglearn.connect` reads it too.",
    ),
    "loop": (LoopFile, "The file of `fogctl loop start`. See [the guide](../how-to/loop.md)."),
    "links": (
        Fleet,
        "The file of `fogctl sim --links`: simulated links and computers. See [the guide](../how-to/simulate.md).",
    ),
    "topology": (Shape, "The file of `fogctl sim --topology`: simulated nodes with their tiers and sites."),
    "faults": (Schedule, "The file of `fogctl sim --faults`: faults that the simulator injects."),
}
"""The struct and the introduction of each file, by the title of its section. A "loop" retrains a served model."""


def page() -> Iterator[str]:
    yield INTRODUCTION
    for name, (struct, description) in FILES.items():
        yield from (f"## {name}", description, key_table(walk_keys(struct)))
