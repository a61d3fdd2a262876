"""Cheap functions for tests of the code that runs experiments, once for each seed and in several processes.

They are defined here so that child processes can import them.
"""

from __future__ import annotations

import os
import random
import signal
import threading
from functools import partial
from pathlib import Path

from msgspec import Struct

from fog_common.errors import ConfigError
from fog_lab.papers.base import ExperimentOutcome, ExperimentSettings, TableRow
from fog_sim.runs.progress import report_progress


class RandomRun(Struct, frozen=True):
    scale: float = 1.0

    def draw(self, seed: int) -> tuple[float, dict[int, float]]:
        report_progress(0.5)
        return self.scale * random.Random(seed).random(), {seed: float("inf")}


def process_id(seed: int) -> int:
    return os.getpid()


def refuse() -> int:
    raise ConfigError("no such data")


def die() -> int:
    os._exit(1)


def stall() -> None:
    report_progress(0.25)
    threading.Event().wait()


def logged_run(log_file: str, seed: int) -> float:
    """Append the one-digit seed to a file. The call that writes the third digit sends itself SIGTERM."""
    with open(log_file, "a") as file:
        file.write(str(seed))
    if len(Path(log_file).read_text()) == 3:
        signal.raise_signal(signal.SIGTERM)
    return seed / 3


def stopped_once(log_file: Path, settings: ExperimentSettings) -> ExperimentOutcome:
    """Run an experiment of four seeds, which is interrupted at its third run and can then be resumed."""
    runs = {"thirds": partial(logged_run, str(log_file))}
    values = settings.run_per_seed(runs, settings.seed_range(full=4))["thirds"]
    return ExperimentOutcome(
        rows=[TableRow(row="thirds", column=str(seed), ours=value) for seed, value in enumerate(values)]
    )
