"""Versions of a stand-in model of four blocks with two side heads, and the right answer to a row (fog_sim.standins.sessions)."""

from __future__ import annotations

import random
from collections.abc import Collection
from typing import Final

import numpy as np

from fog_common.files.store import stored_file
from fog_common.wire.serving.deployment import Border, ExitCounts, ExitHead, ExitTable, Export, Signature, TensorSpec
from fog_learning.serving.exits.choice import exit_sets
from fog_learning.serving.inference.messages import InferTensor
from fog_learning.serving.inference.scores import confidence
from fog_sim.standins.sessions import standin_outputs

INPUT: Final = TensorSpec("input", "FP32", (-1, 64))
OUTPUT: Final = TensorSpec("output", "FP32", (-1, 3))
BORDERS: Final = {
    "b1": Border(TensorSpec("b1", "FP32", (-1, 96)), 1e5),
    "b2": Border(TensorSpec("b2", "FP32", (-1, 8)), 1e5),
    "b3": Border(TensorSpec("b3", "FP32", (-1, 16)), 6e5),
    "head": Border(OUTPUT, 2e5),
}
EXITS: Final = ("b1", "b3")
THRESHOLD: Final = 0.5764
"""A stand-in's side head reaches it for about a third of the rows."""
BLOCK_BYTES: Final = 20_000


class StandinBlocks:
    """One version. Its block b2 is the same file in all, as after training with frozen layers."""

    def __init__(self, draw: random.Random, flawed: str = "", flaw: str = "") -> None:
        """flawed: the block whose file names the flaw."""

        def content(name: str) -> bytes:
            return f"standin:{flaw * (name == flawed)} {name} {name == 'b2' or draw.random()}".encode().ljust(BLOCK_BYTES)

        self.whole, self.blocks = content("whole"), {name: content(name) for name in BORDERS}
        self.heads = {name: content(f"{name}-exit") for name in EXITS}
        counts = tuple(ExitCounts(blocks, ((2000,),) * len(blocks), (0,), (0,)) for blocks in exit_sets(EXITS))
        self.export = Export(
            "float32",
            stored_file(self.whole),
            Signature((INPUT,), (OUTPUT,), classes=("a", "b", "c")),
            flops=sum(border.flops for border in BORDERS.values()),
            blocks={name: stored_file(each) for name, each in self.blocks.items()},
            borders=BORDERS,
            exits={name: ExitHead(stored_file(each), 1e3) for name, each in self.heads.items()},
            exit_table=ExitTable(6000, (THRESHOLD,), counts),
        )

    @property
    def contents(self) -> list[bytes]:
        return [self.whole, *self.blocks.values(), *self.heads.values()]

    def trace(self, row: bytes, exits: Collection[str]) -> list[bytes]:
        """The activations of a row behind each block that it leaves; last, its scores. exits: those that are open."""
        values, takes = [row], INPUT
        for name, border in BORDERS.items():
            values.append(_output(self.blocks[name], takes, border.tensor, values[-1]))
            takes = border.tensor
            if name in exits:
                scores = _output(self.heads[name], takes, OUTPUT, values[-1])
                if confidence(np.frombuffer(scores, np.float32)[None])[0] >= THRESHOLD:
                    return [*values[1:-1], scores]
        return values[1:]


def _output(content: bytes, takes: TensorSpec, gives: TensorSpec, row: bytes) -> bytes:
    return standin_outputs(content, Signature((takes,), (gives,)), [InferTensor(takes.name, "FP32", (1, *takes.shape[1:]), row)])[0].data
