"""Generates docs/reference/configuration.md, which describes the YAML files of the programs and the simulator.

Each file is parsed into a msgspec struct, from whose fields the table of its keys is built.
"""

from __future__ import annotations

from collections.abc import Iterator
from fnmatch import fnmatchcase
from typing import Final

from msgspec import Struct

from fog_agent.shared import config as agent
from fog_common.wire.api.retraining import LoopFile
from fog_coordinator.shell import config as coordinator
from fog_sim.faults import Schedule
from fog_sim.links import Fleet
from fog_sim.shape import Shape
from foglearn import settings
from tools.reference.keys import Key, key_table, walk_keys

INTRODUCTION: Final = """# Configuration

Every key of the programs' and the simulator's YAML files. They are as strict as [the job file](job-file.md), and the \
tables read the same way."""

FILES: Final[dict[str, tuple[type[Struct], str]]] = {
    "agent": (
        agent.AgentConfig,
        "`/etc/foglearn/agent.yaml`, or the file of `fog-agent --config`. See [the guide](../how-to/agent.md).",
    ),
    "coordinator": (
        coordinator.CoordinatorConfig,
        (
            "`/etc/foglearn/coordinator.yaml`, or the file of `fog-coordinator --config`. "
            "See [the guide](../how-to/coordinator.md)."
        ),
    ),
    "fogctl": (
        settings.Settings,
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
RESTRICTING_KEYS: Final = {
    "agent": agent.RESTRICTING_KEYS,
    "coordinator": coordinator.RESTRICTING_KEYS,
    "fogctl": settings.RESTRICTING_KEYS,
}


def page() -> Iterator[str]:
    yield INTRODUCTION
    for name, (struct, description) in FILES.items():
        keys = (_without_refused_null(key, RESTRICTING_KEYS.get(name, ())) for key in walk_keys(struct))
        yield from (f"## {name}", description, key_table(keys))


def _without_refused_null(key: Key, patterns: tuple[str, ...]) -> Key:
    if not any(fnmatchcase(key.path, pattern) for pattern in patterns):
        return key
    return key._replace(type_text=key.type_text.removesuffix(" or null"), default=key.default.replace("`null`", ""))
