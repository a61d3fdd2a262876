"""Describes the job that foglearn and its peers, Flower and FLARE, all run in the benchmark, and locates its files.

The peers' servers import this module, so it must not import torch.
"""

from __future__ import annotations

import json
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import numpy as np

Arrays = dict[str, np.ndarray[Any, Any]]

WORKLOAD_VARIABLE: Final = "BENCH_WORKLOAD"
"""The environment variable that holds the Workload as JSON."""
SLOT_VARIABLE: Final = "BENCH_SLOT"
"""The environment variable that holds a node's slot, which is the number of its part of the training data."""
THIN_SLOT, SLOW_SLOT = 0, 1
SLOW_DUTY: Final = 0.2


@dataclass(frozen=True)
class Workload:
    """FedAvg of a multilayer perceptron with plain SGD. The model's inputs are (value - shift) / divide."""

    folder: str
    nodes: int
    rounds: int
    input_shape: list[int]
    hidden: list[int]
    classes: int
    local_steps: int
    batch_size: int
    lr: float
    shift: float
    divide: float
    streams: bool = False
    """Whether FLARE streams tensors and offloads updates to its disk, which it can do only with torch tensors."""
    polls_fast: bool = True
    """Whether FLARE's clients ask for tasks more often than by default."""
    exact: bool = False
    """Whether foglearn must send the whole model, even over a thin link."""
    unequal: bool = False
    """Whether the node of THIN_SLOT has a thin link, and that of SLOW_SLOT computes only for SLOW_DUTY of the time."""

    @classmethod
    def from_environment(cls) -> Workload:
        return cls(**json.loads(os.environ[WORKLOAD_VARIABLE]))

    def rows_file(self, slot: int) -> Path:
        """Return the file with the training examples of one node."""
        return Path(self.folder, f"rows-{slot}.npz")

    def duty(self, slot: int) -> float:
        """Return the fraction of the time in which a node may compute."""
        return SLOW_DUTY if self.unequal and slot == SLOW_SLOT else 1.0

    @property
    def test_file(self) -> Path:
        """The file with all test examples, which only the server side has."""
        return Path(self.folder, "test.npz")

    @property
    def model_file(self) -> Path:
        """The file with the initial weights, which a peer's server replaces after each round."""
        return Path(self.folder, "model.npz")

    @property
    def _round_count_file(self) -> Path:
        """A file that grows by one byte for each finished round."""
        return Path(self.folder, "closed")

    def model(self) -> Arrays:
        with np.load(self.model_file) as file:
            return dict(file)

    def close_round(self, weights: Arrays) -> None:
        """Write the checkpoint of a peer's server, without fsync, and count the round."""
        draft = self.model_file.with_name("draft.npz")
        np.savez(draft, allow_pickle=False, **weights)
        draft.replace(self.model_file)
        with self._round_count_file.open("ab") as file:
            file.write(b".")

    def closed_rounds(self) -> int:
        return self._round_count_file.stat().st_size if self._round_count_file.exists() else 0
