"""The folder, the models and the fleet that the rows share, and the measuring of one program."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from bench.commands.inputs import write_log, write_photos, write_table
from bench.small_node import meters
from fog_common.wire.api.requests import ListNodes, ReadNode
from foglearn.fleet.local_fleet import LocalFleet
from foglearn.job_polling import poll, wait_until_serving

FOGCTL: Final = (sys.executable, "-c", "from fogctl.app import main; main()")
PLAIN: Final = (sys.executable, "-P", str(Path(__file__).with_name("plain.py")))
METER: Final = """
import os, sys
silent = [(os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0)]
_, status, usage = os.wait4(os.posix_spawn(sys.argv[1], sys.argv[1:], os.environ, file_actions=silent), 0)
print(usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024 / 1e6)
sys.exit(status != 0)
"""
"""Starts a program and prints its cost. A direct child would inherit the benchmark's own peak memory."""
QUIET_CPU_S: Final = 0.05
"""A fleet that spends less in a second is idle."""
TRAININGS: Final[dict[str, tuple[Callable[[Path, int], None], int, tuple[str, ...]]]] = {
    "ridge": (write_table, 10_000, ()),
    "mlp": (write_table, 10_000, ("--set", "model={name: mlp}", "--set", "train={rounds: 2}")),
    "baseline": (write_log, 100_000, ("--task", "anomalies")),
    "photos": (write_photos, 20, ()),
}
"""For each model, the input that it is trained on, the size of that, and the options of `fogctl train`."""


class Cost(NamedTuple):
    cpu_s: float
    peak_mb: float


class Site(ExitStack):
    """Makes each input, each model and the fleet when a row first needs it."""

    def __init__(self) -> None:
        super().__init__()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="foglearn-bench-")))
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("FOGLEARN_")}
        self.environment |= {"XDG_CONFIG_HOME": str(self.folder), "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
        self._urls: dict[str, str] = {}

    def run(self, *command: object) -> Cost:
        """Run a program in the folder. Return the CPU time of all its processes, and the peak of the largest."""
        words = list(map(str, command))
        process = subprocess.run(
            [sys.executable, "-S", "-c", METER, *words],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        if process.returncode:
            raise SystemExit(f"{' '.join(words[3:])} has failed: {process.stderr[-1000:]}")
        return Cost(*map(float, process.stdout.split()))

    def run_on_fleet(self, *command: object) -> Cost:
        """Run a program, and add to its CPU time what the broker, the coordinator and the nodes spend meanwhile."""
        self.wait_until_quiet()
        before_s = meters.cpu_s(self._fleet_processes())
        cost = self.run(*command)
        return cost._replace(cpu_s=cost.cpu_s + meters.cpu_s(self._fleet_processes()) - before_s)

    def wait_until_quiet(self) -> None:
        """Wait for the end of what earlier commands have left the fleet to do, such as exports, for up to a minute."""
        for _ in range(60):
            before_s = meters.cpu_s(self._fleet_processes())
            time.sleep(1.0)
            if meters.cpu_s(self._fleet_processes()) - before_s < QUIET_CPU_S:
                return

    def input(self, write: Callable[[Path, int], None], size: int) -> str:
        """Return the name of the input that `write` makes for this size."""
        kind = write.__name__.removeprefix("write_")
        name = f"{kind}-{size}{ {'photos': '', 'onnx': '.onnx'}.get(kind, '.csv') }"
        if not (self.folder / name).exists():
            write(self.folder / name, size)
        return name

    def model(self, name: str) -> str:
        """Return the result file of one of TRAININGS."""
        if not (self.folder / f"{name}.safetensors").exists():
            write, size, options = TRAININGS[name]
            self.run(*FOGCTL, "train", self.input(write, size), "--name", name, *options)
        return f"{name}.safetensors"

    def graph(self, name: str) -> str:
        """Return the ONNX file of one of TRAININGS, which is then in the fleet's registry too."""
        folder = self.folder / f"{name}-onnx"
        if not folder.exists():
            self.run(*FOGCTL, "model", "push", self.model(name), *self.broker_options)
            self.run(*FOGCTL, "model", "pull", name, "--onnx", "--out", folder, *self.broker_options)
        return str(next(folder.glob("*.onnx")))

    def serve(self, name: str) -> str:
        """Serve one of TRAININGS with the default settings, in place of any other, and return the node's URL."""
        if name not in self._urls:
            self.graph(name)
            for other in self._urls:
                self.run(*FOGCTL, "serve", "--stop", other, *self.broker_options)
            job = f"serve-{name}-{len(list(self.folder.glob('agent-1/logs/*')))}"
            self.run(*FOGCTL, "serve", name, "--node", "agent-1", "--name", job, *self.broker_options)
            with self.fleet.client(60.0) as client:
                serving = wait_until_serving(client, job, lambda text: None, 120.0).serving
            assert serving is not None
            self._urls = {name: serving.nodes[0].url}
        return self._urls[name]

    @contextmanager
    def node_with_dataset(self, name: str, file: str, number: int) -> Iterator[None]:
        """Add a node that has this data set, and has finished the first look at it that every agent takes."""
        node = f"holder-{name}-{number}"
        self.fleet.start_agent(node, datasets={name: str(self.folder / file)})
        with self.fleet.client(60.0) as client:
            poll(client, ListNodes(), lambda reply: any(each.node == node for each in reply.nodes))
            poll(client, ReadNode(node), lambda reply: bool(reply.profile.contents))
        yield
        self.fleet.kill(node, signal.SIGTERM)

    @cached_property
    def fleet(self) -> LocalFleet:
        """A broker, the coordinator, a cloud node and the node agent-1, which starts its own workers as a board does."""
        fleet = LocalFleet(
            self.folder, 1, backend="standin", agent_options={"backend": "torch", "shares_machine": False}
        )
        with self.enter_context(fleet).client(60.0) as client:
            fleet.wait_for_nodes(client, 2, 300.0)
        return fleet

    @property
    def port(self) -> int:
        return self.fleet.broker_config.port

    @property
    def broker_options(self) -> tuple[str, ...]:
        return "--broker", f"127.0.0.1:{self.port}", "--timeout", "120"

    def _fleet_processes(self) -> list[psutil.Process]:
        return psutil.Process().children(recursive=True)
