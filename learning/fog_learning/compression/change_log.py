"""A reference model w̃ as a sender and its receivers hold it, and the coded changes that lead from one to the next."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct, field

from fog_common.runtime.machine import Metrics, Ref, RunOp, Tag
from fog_learning.compression.messages import MAX_KEPT_CHANGES, ModelDelivery


class HeldModel(Struct, frozen=True, array_like=True):
    digest: int
    """48 bits of the hash of the values; never 0."""
    weights: Ref
    last_change: Ref | None = None
    """The change that has led to the model, if the job's codecs read it (tcs)."""

    @classmethod
    def from_op_outputs(cls, refs: Mapping[str, Ref], metrics: Metrics) -> HeldModel:
        """From the outputs of an op."""
        return cls(int(metrics["digest"]), refs["reference"], refs.get("known"))

    @property
    def op_inputs(self) -> dict[str, Ref]:
        """For an op."""
        return {"reference": self.weights, **self.decoder_inputs}

    @property
    def decoder_inputs(self) -> dict[str, Ref]:
        """For an op that decodes an update made from this model."""
        return {} if self.last_change is None else {"known": self.last_change}

    @property
    def full_delivery(self) -> ModelDelivery:
        return ModelDelivery(self.digest, (), self.weights, self.last_change)


def first_reference_op(tag: Tag, layers: str = "") -> RunOp:
    """Makes the first model. Sender and receivers each draw it from the job's seed, so that it need not travel."""
    return RunOp("first_reference", {}, tag, {"layers": layers})


class CodedChange(Struct, frozen=True, array_like=True):
    base_digest: int
    """Digest of the model to which it is added."""
    coded: Ref
    size_bytes: int


class ChangeLog(Struct):
    model_bytes: int = 0
    changes: dict[int, CodedChange] = field(default_factory=dict)
    """By the digest of the model that each leads to, the oldest first."""

    def add(self, digest: int, change: CodedChange) -> None:
        if digest == change.base_digest:
            return
        self.changes.pop(digest, None)
        self.changes[digest] = change

    def trim(self, limit_factor: int = 1) -> None:
        """Keep the newest changes: `limit_factor` CHANGES, and apart from the last one no more bytes than so many models have."""
        while len(self.changes) > limit_factor * MAX_KEPT_CHANGES or (
            len(self.changes) > 1 and 0 < limit_factor * self.model_bytes < self._size_bytes
        ):
            del self.changes[next(iter(self.changes))]

    @property
    def _size_bytes(self) -> int:
        return sum(change.size_bytes for change in self.changes.values())

    def size_of(self, delivery: ModelDelivery) -> int:
        """Bytes of the tensors of a delivery that was made from this log."""
        sizes = {change.coded: change.size_bytes for change in self.changes.values()}
        return (
            self.model_bytes if delivery.full_model is not None else sum(sizes[coded] for _, coded in delivery.changes)
        )

    def delivery_between(self, start_digest: int, end_digest: int) -> ModelDelivery | None:
        """The changes from the model with one digest to that with the other; None if one is missing."""
        changes: list[tuple[int, Ref]] = []
        digest = end_digest
        while digest != start_digest:
            if digest not in self.changes or len(changes) == len(self.changes):
                return None
            changes.append((self.changes[digest].base_digest, self.changes[digest].coded))
            digest = self.changes[digest].base_digest
        return ModelDelivery(end_digest, tuple(reversed(changes)))

    def delivery_since(self, digest: int, model: HeldModel) -> ModelDelivery:
        """For a receiver that holds the model with this digest: the changes that lead to `model`, or all of it."""
        delivery = self.delivery_between(digest, model.digest)
        return model.full_delivery if delivery is None or len(delivery.changes) > MAX_KEPT_CHANGES else delivery
