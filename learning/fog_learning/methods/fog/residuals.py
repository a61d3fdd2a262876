"""Error feedback in a tree (ADR 41): the root alone says which updates count, also those of trainers under other heads. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec import Struct, field

from fog_common.runtime.machine import Event, Joined, Numbers, OpNumbers, Ref, Rewound, Run, Started, Tag
from fog_common.runtime.slots import Slots
from fog_learning.compression.held import HeldModel
from fog_learning.compression.messages import Receipt, Stamp
from fog_learning.compression.receipts import Receipts
from fog_learning.job.scheme import Scheme
from fog_learning.protocols.tree.places import Places

KEPT: Final = 2
"""Residuals that a head keeps of aggregates that have counted, and as many of others; a root that falls back needs the older ones."""


class KeptResidual(Struct, frozen=True):
    """The residual behind one aggregate."""

    round: int
    stamp: Stamp
    rest: Ref
    examples: int


class HeadResidual(Struct):
    """A head goes on from the residual behind its last aggregate that has counted.

    Any later one is undone as a whole, because the members take their own updates back. The residual stands for as many examples as its aggregate.
    """

    feedback: bool
    carried: list[KeptResidual] = field(default_factory=list)
    start: KeptResidual | None = None
    """Of the open round; None: zeros."""

    def open(self, receipt: Receipt | None) -> None:
        counted = receipt.counted[-KEPT:] if receipt is not None else ()
        marks = {(each.round, each.stamp.mark): each for each in self.carried}
        self.start = marks.get(counted[-1]) if counted else None
        others = [each for mark, each in marks.items() if mark not in counted]
        self.carried = [
            *(marks[mark] for mark in counted if mark in marks),
            *[each for each in others if not counted or each.round > counted[-1][0]][-KEPT:],
        ]

    def encode(self, weights: Ref, examples: int, base: HeldModel, scheme: Scheme, seed: int, tag: Tag) -> Run:
        """Codes the way from `base` to the cluster's `weights`; `encoded` takes the outputs."""
        numbers: OpNumbers = {"scheme": str(scheme), "seed": seed, "feedback": int(self.feedback), "base": base.digest}
        if self.start is None:
            return Run("code_update", {"weights": weights, **base.inputs}, tag, numbers)
        return Run(
            "code_update", {"weights": weights, **base.inputs, "rest": self.start.rest}, tag, {**numbers, "scale": self.start.examples / examples}
        )

    def encoded(self, number: int, examples: int, refs: Mapping[str, Ref], numbers: Numbers) -> Stamp:
        stamp = Stamp(int(numbers["mark"]), number if self.start is None else self.start.stamp.life, numbers["left"])
        if self.feedback:
            self.carried.append(KeptResidual(number, stamp, refs["rest"], examples))
        return stamp


class TreeReceipts(Struct):
    """The root's account of all senders, by `sender_key`."""

    plain_layers: int
    """The clusters of so many layers, counted from the data, are not compressed."""
    receipts: Receipts = field(default_factory=Receipts)
    numbers: dict[str, int] = field(default_factory=dict)
    """Sender -> its number in `receipts`."""
    plain: dict[str, bool] = field(default_factory=dict)
    """Head -> whether its members send plain updates."""

    def meet(self, event: Event) -> None:
        """Note the heads that an event names."""
        peers = event.roster if isinstance(event, Started | Rewound) else (event.peer,) if isinstance(event, Joined) else ()
        self.plain |= {peer.task: max(1, peer.layer) <= self.plain_layers for peer in peers if peer.role == "aggregator"}

    def close(self, number: int, stamps: Mapping[str, Stamp]) -> None:
        """The round has counted the updates with these stamps."""
        for key, stamp in stamps.items():
            self.receipts.hear(self.numbers.setdefault(key, len(self.numbers)), stamp)
        self.receipts.close(number, [(self.numbers[key], number, stamp.mark) for key, stamp in stamps.items()], number + 1)

    def of(self, places: Places, chosen: Slots | None) -> dict[str, Receipt]:
        """For all senders that may take part in a round. chosen: its slots; None: all."""
        slots = places.slots if chosen is None else {slot: places.slots[slot] for slot in chosen if slot in places.slots}
        above = {str(slot): head for slot, head in slots.items()} | {name: head for name, head in places.above.items() if name in self.plain}
        return {key: self.receipts.of(self.numbers.get(key, -1)) for key, head in above.items() if not self.plain.get(head)}
