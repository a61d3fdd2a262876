"""A stand-in model for testing inference that is split between nodes, and the correct answer for an input row.

The model has four consecutive blocks (groups of layers), each in its own file, and can be cut after any of them. Two
blocks have an early-exit head, a small classifier that answers if it is confident enough. A stand-in has no weights:
its outputs are derived from hashes of its file and the input (see `fog_testkit.standins.sessions`).
"""

from __future__ import annotations

import random
from collections.abc import Collection
from typing import Final

import numpy as np

from fog_common.files.store import stored_file
from fog_common.wire.serving.deployment import CutPoint, ExitCounts, ExitHead, ExitTable, Export, Signature, TensorSpec
from fog_learning.serving.exits.choice import exit_sets
from fog_learning.serving.inference.messages import InferTensor
from fog_learning.serving.inference.scores import confidence
from fog_testkit.standins.sessions import standin_outputs

INPUT: Final = TensorSpec("input", "FP32", (-1, 64))
OUTPUT: Final = TensorSpec("output", "FP32", (-1, 3))
CUT_POINTS: Final = {
    "b1": CutPoint(TensorSpec("b1", "FP32", (-1, 96)), 1e5),
    "b2": CutPoint(TensorSpec("b2", "FP32", (-1, 8)), 1e5),
    "b3": CutPoint(TensorSpec("b3", "FP32", (-1, 16)), 6e5),
    "head": CutPoint(OUTPUT, 2e5),
}
"""Each block's output tensor and FLOPs, in order. "head" is the model's last block, and not an early exit."""
EXITS: Final = ("b1", "b3")
"""The blocks that have an early-exit head."""
EXIT_THRESHOLD: Final = 0.5764
"""An exit head of the stand-in reaches this confidence for about a third of the rows."""
BLOCK_BYTES: Final = 20_000


class StandinBlocks:
    """One version of the model. Block b2 is the same file in all versions, as after training with frozen layers."""

    def __init__(self, rng: random.Random, flawed_block: str = "", flaw: str = "") -> None:
        """Generate the version's files.

        The file of `flawed_block` is marked with the `flaw`, such as "broken", which makes the stand-in misbehave.
        """

        def content(name: str) -> bytes:
            marker = flaw if name == flawed_block else ""
            version_tag = True if name == "b2" else rng.random()  # any constant keeps b2 the same
            return f"standin:{marker} {name} {version_tag}".encode().ljust(BLOCK_BYTES)

        self.full_model = content("whole")
        self.blocks = {name: content(name) for name in CUT_POINTS}
        self.exit_heads = {name: content(f"{name}-exit") for name in EXITS}
        # Made-up calibration results for each set of enabled exits: a third of 6000 rows leaves at each exit.
        # The zeros say that the exits turn no right answer into a wrong one, and no wrong one into a right one.
        counts = tuple(ExitCounts(blocks, ((2000,),) * len(blocks), (0,), (0,)) for blocks in exit_sets(EXITS))
        self.export = Export(
            "float32",
            stored_file(self.full_model),
            Signature((INPUT,), (OUTPUT,), classes=("a", "b", "c")),
            flops=sum(cut_point.flops for cut_point in CUT_POINTS.values()),
            blocks={name: stored_file(block) for name, block in self.blocks.items()},
            borders=CUT_POINTS,  # where the model can be cut
            exits={name: ExitHead(stored_file(head), 1e3) for name, head in self.exit_heads.items()},
            exit_table=ExitTable(6000, (EXIT_THRESHOLD,), counts),
        )
        """The description of these files that the model registry stores."""

    @property
    def contents(self) -> list[bytes]:
        return [self.full_model, *self.blocks.values(), *self.exit_heads.values()]

    def trace(self, row: bytes, exits: Collection[str]) -> list[bytes]:
        """Return a row's activations after each block that passes it on, followed by its scores.

        `exits` names the exit heads that are enabled.
        """
        values = [row]
        input_spec = INPUT
        for name, cut_point in CUT_POINTS.items():
            values.append(_run_block(self.blocks[name], input_spec, cut_point.tensor, values[-1]))
            input_spec = cut_point.tensor
            if name in exits:
                scores = _run_block(self.exit_heads[name], input_spec, OUTPUT, values[-1])
                if confidence(np.frombuffer(scores, np.float32)[None])[0] >= EXIT_THRESHOLD:
                    return [*values[1:-1], scores]
        return values[1:]


def _run_block(content: bytes, input_spec: TensorSpec, output_spec: TensorSpec, row: bytes) -> bytes:
    signature = Signature((input_spec,), (output_spec,))
    batch_of_one = InferTensor(input_spec.name, "FP32", (1, *input_spec.shape[1:]), row)
    return standin_outputs(content, signature, [batch_of_one])[0].data
