"""A user's model file, for tests of shipping such code to nodes and of which processes may run it.

Importing it creates a file `ran-PID`, so that a test can see every process that has done so.
"""

from __future__ import annotations

from pathlib import Path

from blake3 import blake3

from fog_common.wire.files.modules import ShippedModule
from fog_common.wire.serving.deployment import StoredFile

SOURCE = """\
from __future__ import annotations

import os
from dataclasses import dataclass
from os import system

open(f"{folder}/ran-{{os.getpid()}}", "w").close()

from torch import nn


@dataclass
class Sizes:
    hidden: int


class Net(nn.Module):
    def __init__(self, input_shape, classes, hidden=16):
        super().__init__()
        self.first = nn.Sequential(nn.Flatten(), nn.Linear(64, Sizes(hidden).hidden), nn.Tanh())
        self.last = nn.Linear(hidden, classes)

    def forward(self, x):
        return self.last(self.first(x))
"""


def module_file(folder: Path, extra_source: str = "") -> tuple[Path, ShippedModule]:
    """Write gait.py with `extra_source` appended, and return its path and its unsigned description as `gait:1`."""
    path = folder / "gait.py"
    source = (SOURCE.format(folder=folder) + extra_source).encode()
    path.write_bytes(source)
    return path, ShippedModule(
        name="gait", version=1, factory="Net", file=StoredFile(blake3(source).hexdigest(), len(source))
    )


def importing_pids(folder: Path) -> set[int]:
    """Return the ids of the processes that have imported the module that was written into this folder."""
    return {int(marker.name.removeprefix("ran-")) for marker in folder.glob("ran-*")}
