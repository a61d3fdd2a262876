"""The receiver's side of compressed models. A change is added only to the model whose digest it names, and the result's digest is checked."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct, field

from fog_common.runtime.machine import Blob, Numbers, Ref, Run, Tag
from fog_learning.compression.change_log import ChangeLog, CodedChange, HeldModel
from fog_learning.compression.messages import Delivery


class Follower(Struct):
    remembers: bool = False
    """As of ReferenceModel."""
    relays: bool = False
    """Changes stay after they are added, for the members below."""
    models: list[HeldModel] = field(default_factory=list)
    """The newest model and the one before, from which a sender goes on that has fallen back by a round."""
    whole: HeldModel | None = None
    """The last model that came whole, until the next `followed`."""
    log: ChangeLog = field(default_factory=ChangeLog)

    @property
    def digest(self) -> int:
        """Of the newest model, by which the sender knows what is missing; 0 without one."""
        return self.whole.digest if self.whole else self.models[0].digest if self.models else 0

    def begin(self, refs: Mapping[str, Ref], numbers: Numbers) -> None:
        """Takes the outputs of `change_log.first`."""
        self.models, self.log.model_bytes = [HeldModel.of(refs, numbers)], int(numbers["bytes"])

    def take(self, delivery: Delivery) -> None:
        """Note a delivery; their order does not matter."""
        if delivery.whole is not None:
            self.whole = HeldModel(delivery.digest, delivery.whole, delivery.known)
        self.log.trim(2)
        ends = [*(base for base, _ in delivery.steps[1:]), delivery.digest]
        for (base, coded), end in zip(delivery.steps, ends, strict=False):
            self.log.add(end, CodedChange(base, coded, coded.size if isinstance(coded, Blob) else 0))

    def holds(self, digest: int) -> HeldModel | None:
        return next((model for model in self.models if model.digest == digest), None)

    def reaches(self, digest: int) -> bool:
        """Whether `follow` can make this model."""
        return self.follow(digest, ()) is not None

    def follow(self, digest: int, tag: Tag) -> Run | None:
        """Makes the model with this digest; `followed` or `failed` comes next. None: the sender must be asked."""
        for model in [*([self.whole] if self.whole else []), *self.models]:
            if (way := self.log.way(model.digest, digest)) is not None:
                changes = {f"change{index}": coded for index, (_, coded) in enumerate(way.steps)}
                return Run("follow_changes", model.inputs | changes, tag, {"digest": digest, "remember": int(self.remembers)})
        return None

    def followed(self, refs: Mapping[str, Ref], numbers: Numbers) -> HeldModel:
        model = HeldModel.of(refs, numbers)
        self.models, self.whole = [model, *self.models[:1]], None
        if not self.relays and model.digest in self.log.changes:
            digests = list(self.log.changes)
            self.log.changes = {digest: self.log.changes[digest] for digest in digests[digests.index(model.digest) + 1 :]}
        return model

    def failed(self) -> None:
        """The changes did not lead to the digest, so that only a whole model helps."""
        self.models, self.whole, self.log.changes = [], None, {}
