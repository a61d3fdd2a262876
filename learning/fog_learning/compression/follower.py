"""The receiver's side of compressed models.

This module holds only refs, and leaves the arithmetic to ops.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct, field

from fog_common.runtime.machine import Blob, Metrics, OpParams, Ref, RunOp, Tag
from fog_learning.compression.change_log import ChangeLog, CodedChange, HeldModel
from fog_learning.compression.messages import ModelDelivery


class ModelFollower(Struct):
    """Tracks a sender's reference model by applying its compressed changes.

    A change is added only to the model whose digest (hash) it names, and the digest of the result is checked.
    """

    keeps_last_change: bool = field(default=False, name="remembers")
    """Whether the job uses the tcs codec (time-correlated sparsification), which needs the model's last change."""
    relays_changes: bool = field(default=False, name="relays")
    """Whether changes are kept after they are applied, so that the leader of a cluster can pass them on to members."""
    models: list[HeldModel] = field(default_factory=list)
    """The newest model and the one before it, from which a sender continues if it rolls back by one round."""
    full_model: HeldModel | None = field(default=None, name="whole")
    """The last model that arrived in full. It is kept until the next `on_followed`."""
    log: ChangeLog = field(default_factory=ChangeLog)
    """The recorded changes, by the digest of the model that each produces."""

    @property
    def digest(self) -> int:
        """The digest of the newest model, or 0 if there is none. It tells the sender which changes are missing."""
        if self.full_model:
            return self.full_model.digest
        return self.models[0].digest if self.models else 0

    def on_first_model(self, refs: Mapping[str, Ref], metrics: Metrics) -> None:
        """Take the outputs of the op that creates the job's initial model."""
        self.models = [HeldModel.from_op_outputs(refs, metrics)]
        self.log.model_bytes = int(metrics["bytes"])

    def record_delivery(self, delivery: ModelDelivery) -> None:
        """Store a delivery without applying it. Deliveries may be recorded in any order."""
        if delivery.full_model is not None:
            self.full_model = HeldModel(delivery.digest, delivery.full_model, delivery.last_change)
        self.log.trim(limit_factor=2)  # drops the oldest changes, at twice the log's usual limits on count and bytes
        # Each change produces the model to which the next is added, and the last produces the delivered model.
        result_digests = [*(base_digest for base_digest, _ in delivery.changes[1:]), delivery.digest]
        for (base_digest, coded), result_digest in zip(delivery.changes, result_digests, strict=False):
            self.log.add(result_digest, CodedChange(base_digest, coded, coded.size if isinstance(coded, Blob) else 0))

    def find_model(self, digest: int) -> HeldModel | None:
        return next((model for model in self.models if model.digest == digest), None)

    def can_reach(self, digest: int) -> bool:
        """Whether `follow_op` can make this model."""
        return self.follow_op(digest, ()) is not None

    def follow_op(self, digest: int, tag: Tag) -> RunOp | None:
        """Return the op that makes the model with this digest, or None if the sender must be asked for it.

        Call `on_followed` or `on_follow_failed` when the op ends.
        """
        starting_models = [self.full_model, *self.models] if self.full_model else self.models
        for model in starting_models:
            if (delivery := self.log.delivery_between(model.digest, digest)) is not None:
                changes = {f"change{index}": coded for index, (_, coded) in enumerate(delivery.changes)}
                # "remember" asks the op to output the model's last change too.
                params: OpParams = {"digest": digest, "remember": int(self.keeps_last_change)}
                return RunOp("follow_changes", model.op_inputs | changes, tag, params)
        return None

    def on_followed(self, refs: Mapping[str, Ref], metrics: Metrics) -> HeldModel:
        """Take the outputs of the op from `follow_op`, and return the new model."""
        model = HeldModel.from_op_outputs(refs, metrics)
        self.models = [model, *self.models[:1]]
        self.full_model = None
        if not self.relays_changes and model.digest in self.log.changes:
            digests = list(self.log.changes)
            later_digests = digests[digests.index(model.digest) + 1 :]
            self.log.changes = {digest: self.log.changes[digest] for digest in later_digests}
        return model

    def on_follow_failed(self) -> None:
        """Forget everything. The changes did not lead to the expected digest, so only a full model helps."""
        self.models = []
        self.full_model = None
        self.log.changes = {}
