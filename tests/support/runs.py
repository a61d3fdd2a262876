"""Runs that are cheap and that another process can import, and an experiment made of them."""

from __future__ import annotations

import os
import random
import signal
import threading
from functools import partial
from pathlib import Path

from msgspec import Struct

from fog_common.errors import ConfigError
from fog_lab.papers.base import ExperimentSettings, Outcome, TableRow
from fog_sim.runs.progress import advance


class Dice(Struct, frozen=True):
    scale: float = 1.0

    def roll(self, seed: int) -> tuple[float, dict[int, float]]:
        advance(0.5)
        return self.scale * random.Random(seed).random(), {seed: float("inf")}


def process_id(seed: int) -> int:
    return os.getpid()


def refuse() -> int:
    raise ConfigError("no such data")


def die() -> int:
    os._exit(1)


def stall() -> None:
    advance(0.25)
    threading.Event().wait()


def counted(diary: str, seed: int) -> float:
    """Notes its seed in a file. The third call of all gets SIGTERM."""
    with open(diary, "a") as file:
        file.write(str(seed))
    if len(Path(diary).read_text()) == 3:
        signal.raise_signal(signal.SIGTERM)
    return seed / 3


def stopped_once(diary: Path, settings: ExperimentSettings) -> Outcome:
    values = settings.by_seed({"thirds": partial(counted, str(diary))}, settings.repeat(full=4))["thirds"]
    return Outcome(rows=[TableRow(row="thirds", column=str(seed), ours=value) for seed, value in enumerate(values)])
