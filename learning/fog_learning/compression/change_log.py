"""The reference model that a sender and its receivers share, and the log of its compressed changes.

When models are sent compressed, the receivers hold only an approximation of the sender's true weights, which is called
the reference model. A digest identifies each version, and a compressed ("coded") change leads from one version to the
next. A delivery is what a receiver is sent to reach a version: some changes, or the full model.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct, field

from fog_common.runtime.machine import Metrics, Ref, RunOp, Tag
from fog_learning.compression.messages import MAX_KEPT_CHANGES, ModelDelivery


class HeldModel(Struct, frozen=True, array_like=True):
    """One version of the reference model, as a node holds it."""

    digest: int
    """A 48-bit hash of the model's values, which is never 0."""
    weights: Ref
    last_change: Ref | None = None
    """The change that produced this model, which ops call `known`. It is kept only for the tcs codec (time-correlated
    sparsification), which predicts from it which values will change next.
    """

    @classmethod
    def from_op_outputs(cls, refs: Mapping[str, Ref], metrics: Metrics) -> HeldModel:
        """Return the model that an op with the output `reference` has produced."""
        return cls(int(metrics["digest"]), refs["reference"], refs.get("known"))

    @property
    def op_inputs(self) -> dict[str, Ref]:
        """The inputs that pass this model to an op."""
        return {"reference": self.weights, **self.decoder_inputs}

    @property
    def decoder_inputs(self) -> dict[str, Ref]:
        """The extra inputs of an op that decodes an update made from this model."""
        return {} if self.last_change is None else {"known": self.last_change}

    @property
    def full_delivery(self) -> ModelDelivery:
        return ModelDelivery(self.digest, (), self.weights, self.last_change)


def first_reference_op(tag: Tag, layers: str = "") -> RunOp:
    """Return the op that makes the first model. Every node draws it from the job's seed, so it need not be sent.

    `layers` names the model's top-level layers that are exchanged, separated by commas. It is empty for all.
    """
    return RunOp("first_reference", {}, tag, {"layers": layers})


class CodedChange(Struct, frozen=True, array_like=True):
    """The compressed difference between two consecutive versions of the reference model."""

    base_digest: int
    """The digest of the model to which the change is added."""
    coded: Ref
    size_bytes: int


class ChangeLog(Struct):
    """The recent changes of a reference model, with which a receiver can catch up without a full model."""

    model_bytes: int = 0
    """The size of a full model, or 0 while it is unknown."""
    changes: dict[int, CodedChange] = field(default_factory=dict)
    """The changes, oldest first, keyed by the digest of the model that each produces."""

    def add(self, digest: int, change: CodedChange) -> None:
        if digest == change.base_digest:
            return
        self.changes.pop(digest, None)
        self.changes[digest] = change

    def trim(self, limit_factor: int = 1) -> None:
        """Drop the oldest changes until at most `limit_factor` x MAX_KEPT_CHANGES are left.

        They must also take no more bytes than `limit_factor` full models, but the newest change always stays.
        """
        while len(self.changes) > limit_factor * MAX_KEPT_CHANGES or (
            len(self.changes) > 1 and 0 < limit_factor * self.model_bytes < self._size_bytes
        ):
            del self.changes[next(iter(self.changes))]

    @property
    def _size_bytes(self) -> int:
        return sum(change.size_bytes for change in self.changes.values())

    def size_of(self, delivery: ModelDelivery) -> int:
        """Return the size in bytes of the tensors in a delivery that was made from this log."""
        sizes = {change.coded: change.size_bytes for change in self.changes.values()}
        if delivery.full_model is not None:
            return self.model_bytes
        return sum(sizes[coded] for _, coded in delivery.changes)

    def delivery_between(self, start_digest: int, end_digest: int) -> ModelDelivery | None:
        """Return the changes that lead from one model to another, or None if one of them is missing."""
        changes: list[tuple[int, Ref]] = []
        digest = end_digest
        while digest != start_digest:
            # A chain that is longer than the log runs in a circle, as it can if the model returns to earlier values.
            if digest not in self.changes or len(changes) == len(self.changes):
                return None
            changes.append((self.changes[digest].base_digest, self.changes[digest].coded))
            digest = self.changes[digest].base_digest
        return ModelDelivery(end_digest, tuple(reversed(changes)))

    def delivery_since(self, digest: int, model: HeldModel) -> ModelDelivery:
        """Return the changes that take a receiver from `digest` to `model`, or else the full model."""
        delivery = self.delivery_between(digest, model.digest)
        if delivery is None or len(delivery.changes) > MAX_KEPT_CHANGES:
            return model.full_delivery
        return delivery
