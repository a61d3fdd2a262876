"""A reference model w̃ as a sender and its receivers hold it, and the coded changes that lead from one to the next."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct, field

from fog_common.runtime.machine import Numbers, Ref, Run, Tag
from fog_learning.compression.messages import CHANGES, Delivery


class HeldModel(Struct, frozen=True, array_like=True):
    digest: int
    """48 bits of the hash of the values; never 0."""
    weights: Ref
    known: Ref | None = None
    """The change that has led to the model, if the job's codecs read it (tcs)."""

    @classmethod
    def of(cls, refs: Mapping[str, Ref], numbers: Numbers) -> HeldModel:
        """From the outputs of an op."""
        return cls(int(numbers["digest"]), refs["reference"], refs.get("known"))

    @property
    def inputs(self) -> dict[str, Ref]:
        """For an op."""
        return {"reference": self.weights, **self.context}

    @property
    def context(self) -> dict[str, Ref]:
        """For an op that decodes an update made from this model."""
        return {} if self.known is None else {"known": self.known}

    @property
    def whole(self) -> Delivery:
        return Delivery(self.digest, (), self.weights, self.known)


def first(tag: Tag, layers: str = "") -> Run:
    """Makes the first model. Sender and receivers each draw it from the job's seed, so that it need not travel."""
    return Run("first_reference", {}, tag, {"layers": layers})


class CodedChange(Struct, frozen=True, array_like=True):
    base: int
    """Digest of the model to which it is added."""
    coded: Ref
    size_bytes: int


class ChangeLog(Struct):
    model_bytes: int = 0
    changes: dict[int, CodedChange] = field(default_factory=dict)
    """By the digest of the model that each leads to, the oldest first."""

    def add(self, digest: int, change: CodedChange) -> None:
        if digest == change.base:
            return
        self.changes.pop(digest, None)
        self.changes[digest] = change

    def trim(self, times: int = 1) -> None:
        """Keep the newest changes: `times` CHANGES, and apart from the last one no more bytes than so many models have."""
        while len(self.changes) > times * CHANGES or (len(self.changes) > 1 and 0 < times * self.model_bytes < self._size_bytes):
            del self.changes[next(iter(self.changes))]

    @property
    def _size_bytes(self) -> int:
        return sum(change.size_bytes for change in self.changes.values())

    def size_of(self, delivery: Delivery) -> int:
        """Bytes of the tensors of a delivery that was made from this log."""
        sizes = {change.coded: change.size_bytes for change in self.changes.values()}
        return self.model_bytes if delivery.whole is not None else sum(sizes[coded] for _, coded in delivery.steps)

    def way(self, start: int, end: int) -> Delivery | None:
        """The changes from the model with one digest to that with the other; None if one is missing."""
        steps: list[tuple[int, Ref]] = []
        at = end
        while at != start:
            if at not in self.changes or len(steps) == len(self.changes):
                return None
            steps.append((self.changes[at].base, self.changes[at].coded))
            at = self.changes[at].base
        return Delivery(end, tuple(reversed(steps)))

    def since(self, digest: int, model: HeldModel) -> Delivery:
        """For a receiver that holds the model with this digest: the changes that lead to `model`, or all of it."""
        way = self.way(digest, model.digest)
        return model.whole if way is None or len(way.steps) > CHANGES else way
