"""A simulated fleet for tests of `fogctl model export`, which really trains the model `m` and converts it to ONNX."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import pytest

from fog_common.wire.api.models import ModelVersion
from fog_common.wire.api.requests import ReadModel
from fog_learning.serving.export.files import ExportFiles
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.world import Simulation
from support.terminal import Terminal

JOB = {"name": "m", "method": {"name": "fedavg", "local_steps": 30}, "model": {"name": "mlp"}, "train": {"rounds": 2}}


class ExportFleet:
    """Two simulated nodes, and a terminal that runs fogctl against them. `allow_models` are modules they may import."""

    def __init__(
        self, monkeypatch: pytest.MonkeyPatch, allow_models: tuple[str, ...] = ("support.own_models",)
    ) -> None:
        self.world = Simulation(2, PRESETS["lan"], partial(torch_backend, allow_models=allow_models), seed=1)
        self.terminal = Terminal(monkeypatch, 200, self.world)
        self.terminal.client.wait(3.0)
        self.world.kernel.after(600.0, lambda: pytest.fail("a command waits without end"))

    def run_command(self, command: str, code: int = 0) -> str:
        """Run a fogctl command that must end with this exit code, and return its output."""
        self.terminal.run_commands(command, request_delay_s=0.5, code=code)
        return self.terminal.screens[-1][1]

    def train(self, **sections: Any) -> None:
        status = self.world.run(self.world.submit(JOB | sections), 600.0)
        assert status["state"] == "finished", status["line"]

    def push(self, content: bytes) -> None:
        """Add a safetensors file to the registry as a version of `m`."""
        Path("m.safetensors").write_bytes(content)
        self.run_command("model push m.safetensors")

    @property
    def version(self) -> ModelVersion:
        return self.world.coordinator.ask(ReadModel("m")).version

    def files(self, precision: Any) -> ExportFiles:
        return ExportFiles(
            self.version.exports[precision],
            {name: bytes(content) for name, content in self.world.coordinator.files.contents.items()},
        )
