"""Puts the micro-batches of one step at one part in order, so that the sum of their gradients is always the same."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, Literal

from msgspec import Struct, field

from fog_common.runtime.machine import Handle, OpParams, Ref, RunOp
from fog_learning.methods.fcddt.messages import StepKey

WORK: Final = Handle("~work")
"""What a part keeps between the ops of a step: its autograd graphs, and the sum of its weights' gradients."""


class Inbox(Struct):
    """Collects the tensors of each micro-batch, and gives them out once."""

    sizes: list[int] = []
    """How many tensors each micro-batch has."""
    taken: int = 0
    refs: dict[int, dict[str, Ref]] = {}

    def put(self, index: int, refs: Mapping[str, Ref]) -> None:
        if index >= self.taken:
            self.refs.setdefault(index, {}).update(refs)

    @property
    def is_ready(self) -> bool:
        return self.taken < len(self.sizes) and len(self.refs.get(self.taken, ())) >= self.sizes[self.taken]

    def take(self) -> tuple[int, dict[str, Ref]]:
        self.taken += 1
        return self.taken - 1, self.refs.pop(self.taken - 1, {})


class MicroBatches(Struct):
    key: StepKey
    window: int
    """See `Plan.window`."""
    inputs: Inbox = field(default_factory=Inbox)
    gradients: Inbox = field(default_factory=Inbox)

    @property
    def count(self) -> int:
        return len(self.inputs.sizes)

    def due(self) -> Iterator[tuple[Literal["forward", "backward"], int, dict[str, Ref]]]:
        """Yield the passes that can begin. A backward pass goes first, because it frees memory."""
        while True:
            held = self.inputs.taken - self.gradients.taken
            if held and self.gradients.is_ready:
                yield "backward", *self.gradients.take()
            elif held < self.window and self.inputs.is_ready:
                yield "forward", *self.inputs.take()
            else:
                return

    def op(self, name: str, kind: str, index: int, refs: Mapping[str, Ref], params: OpParams) -> RunOp:
        """Return the op for one pass. Its tag is (kind, *key, index)."""
        begins = not index and name in ("front_forward", "trunk_forward", "trunk_step")
        params = {"step": self.key[1], "index": index, "count": self.count, **params}
        return RunOp(name, {**refs, "work": WORK}, (kind, *self.key, index), params, {"work": WORK} if begins else {})
