"""The receiver's side of compressed models. A change is added only to the model whose digest it names, and the result's digest is checked."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct, field

from fog_common.runtime.machine import Blob, Metrics, Ref, RunOp, Tag
from fog_learning.compression.change_log import ChangeLog, CodedChange, HeldModel
from fog_learning.compression.messages import ModelDelivery


class ModelFollower(Struct):
    keeps_last_change: bool = field(default=False, name="remembers")
    """As of ReferenceModel."""
    relays_changes: bool = field(default=False, name="relays")
    """Changes stay after they are added, for the members below."""
    models: list[HeldModel] = field(default_factory=list)
    """The newest model and the one before, from which a sender goes on that has fallen back by a round."""
    full_model: HeldModel | None = field(default=None, name="whole")
    """The last model that came whole, until the next `on_followed`."""
    log: ChangeLog = field(default_factory=ChangeLog)

    @property
    def digest(self) -> int:
        """Of the newest model, by which the sender knows what is missing; 0 without one."""
        return self.full_model.digest if self.full_model else self.models[0].digest if self.models else 0

    def on_first_model(self, refs: Mapping[str, Ref], metrics: Metrics) -> None:
        """Takes the outputs of `change_log.first`."""
        self.models, self.log.model_bytes = [HeldModel.from_op_outputs(refs, metrics)], int(metrics["bytes"])

    def record_delivery(self, delivery: ModelDelivery) -> None:
        """Note a delivery; their order does not matter."""
        if delivery.full_model is not None:
            self.full_model = HeldModel(delivery.digest, delivery.full_model, delivery.last_change)
        self.log.trim(2)
        result_digests = [*(base for base, _ in delivery.changes[1:]), delivery.digest]
        for (base, coded), result_digest in zip(delivery.changes, result_digests, strict=False):
            self.log.add(result_digest, CodedChange(base, coded, coded.size if isinstance(coded, Blob) else 0))

    def find_model(self, digest: int) -> HeldModel | None:
        return next((model for model in self.models if model.digest == digest), None)

    def can_reach(self, digest: int) -> bool:
        """Whether `follow_op` can make this model."""
        return self.follow_op(digest, ()) is not None

    def follow_op(self, digest: int, tag: Tag) -> RunOp | None:
        """Makes the model with this digest; `on_followed` or `on_follow_failed` comes next. None: the sender must be asked."""
        for model in [*([self.full_model] if self.full_model else []), *self.models]:
            if (delivery := self.log.delivery_between(model.digest, digest)) is not None:
                changes = {f"change{index}": coded for index, (_, coded) in enumerate(delivery.changes)}
                return RunOp(
                    "follow_changes",
                    model.op_inputs | changes,
                    tag,
                    {"digest": digest, "remember": int(self.keeps_last_change)},
                )
        return None

    def on_followed(self, refs: Mapping[str, Ref], metrics: Metrics) -> HeldModel:
        model = HeldModel.from_op_outputs(refs, metrics)
        self.models, self.full_model = [model, *self.models[:1]], None
        if not self.relays_changes and model.digest in self.log.changes:
            digests = list(self.log.changes)
            self.log.changes = {
                digest: self.log.changes[digest] for digest in digests[digests.index(model.digest) + 1 :]
            }
        return model

    def on_follow_failed(self) -> None:
        """The changes did not lead to the digest, so that only a whole model helps."""
        self.models, self.full_model, self.log.changes = [], None, {}
