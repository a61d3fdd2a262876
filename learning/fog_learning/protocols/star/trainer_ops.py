"""The ops by which the trainers of a star train and rate. A method names others than those of federated averaging, and keeps the protocol."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.runtime.machine import OpNumbers


class TrainerOps(Struct, frozen=True):
    """Both ops take the inputs and numbers of their defaults, and give their outputs (fog_learning.protocols.star.descriptor)."""

    train: str = "train"
    rate: str = "evaluate_local"
    numbers: OpNumbers = {}
    """Further numbers of both ops."""
    keeps: bool = False
    """The training op gives `own`, a state that stays on its node, even without `layers`."""
    derive: str = ""
    """The op that makes a node's own model of the job's result, with the numbers of the others; '': the trainer's state is that model."""


AVERAGING: Final = TrainerOps()
