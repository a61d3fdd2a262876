"""The job's section `adaptation`: after the last round each node adapts the model to its own rows, and rates it (docs/methods/personalised.md)."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct


class Adaptation(Struct, frozen=True, forbid_unknown_fields=True):
    steps: Annotated[tuple[Annotated[int, Meta(ge=0, le=10_000)], ...], Meta(min_length=1, max_length=8)] = (0, 1, 5, 20)
    """The numbers of fine-tuning steps after which the model is evaluated, in ascending order. The steps are plain SGD, without a schedule or
    clipping."""
    lr: Annotated[float, Meta(gt=0)] | None = None
    """The learning rate of these steps. If it is left out, it is `method.adapt_lr` for `per_fedavg` and `train.lr` for other methods."""
    held_out: Annotated[int, Meta(ge=0, le=10_000)] = 0
    """The number of slots, counted from the first, that never train. They show how well the model adapts to nodes that join later."""

    def __post_init__(self) -> None:
        if list(self.steps) != sorted(set(self.steps)):
            raise ValueError(f"steps: expected ascending numbers, e.g. [0, 1, 5, 20], got {list(self.steps)}")
