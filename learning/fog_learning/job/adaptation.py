"""The job's section `adaptation`: after the last round each node adapts the model to its own rows, and rates it (docs/methods/personalised.md)."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct


class Adaptation(Struct, frozen=True, forbid_unknown_fields=True):
    steps: Annotated[tuple[Annotated[int, Meta(ge=0, le=10_000)], ...], Meta(min_length=1, max_length=8)] = (0, 1, 5, 20)
    """Numbers of plain SGD steps after which the model is rated, in rising order."""
    lr: Annotated[float, Meta(gt=0)] | None = None
    """Size of these steps; None: the method's own, if it adapts, otherwise `train.lr`."""
    held_out: Annotated[int, Meta(ge=0, le=10_000)] = 0
    """The first so many slots never train, and stand for nodes that come later."""

    def __post_init__(self) -> None:
        if list(self.steps) != sorted(set(self.steps)):
            raise ValueError(f"steps: expected rising numbers, e.g. [0, 1, 5, 20], got {list(self.steps)}")
