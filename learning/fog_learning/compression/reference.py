"""The sender's side of compressed models: D = C(w − w̃) travels, and w̃ += D. What the codec leaves out stays in w − w̃."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct

from fog_common.runtime.machine import Numbers, Ref, Run, Tag
from fog_learning.compression.held import ChangeLog, CodedChange, HeldModel
from fog_learning.compression.messages import Delivery
from fog_learning.job.scheme import Scheme


class ReferenceModel(Struct):
    """One for each down scheme in use, however many receivers it has."""

    scheme: Scheme
    held: HeldModel
    log: ChangeLog
    remembers: bool = False
    """A codec of the job reads the last change (tcs)."""
    before: int = 0
    """Digest of the previous model."""
    left: float = 0.0
    """Euclidean norm of w − w̃."""

    @classmethod
    def begin(cls, scheme: Scheme, refs: Mapping[str, Ref], numbers: Numbers, remembers: bool = False) -> ReferenceModel:
        """From the outputs of `held.first`."""
        held = HeldModel.of(refs, numbers)
        return cls(scheme, held, ChangeLog(int(numbers["bytes"])), remembers, held.digest)

    def fork(self, scheme: Scheme) -> ReferenceModel:
        """The reference of another scheme, to which the receivers of this one can change without a whole model."""
        return ReferenceModel(scheme, self.held, ChangeLog(self.log.model_bytes, dict(self.log.changes)), self.remembers, self.before, self.left)

    @property
    def exact(self) -> bool:
        """Whether w̃ is w but for rounding; the sender then goes on from w̃, so that no rounding errors are sent."""
        return self.scheme.codec in ("none", "union", "sign")

    def advance(self, weights: Ref, tag: Tag, seed: int) -> Run:
        """Codes the change towards the true `weights`; `advanced` takes the outputs."""
        numbers: dict[str, float | int | str] = {"scheme": str(self.scheme), "seed": seed, "remember": int(self.remembers)}
        return Run("code_change", {"weights": weights, **self.held.inputs}, tag, numbers)

    def advanced(self, refs: Mapping[str, Ref], numbers: Numbers) -> None:
        self.before, self.held, self.left = self.held.digest, HeldModel.of(refs, numbers), numbers["left"]
        if "coded" in refs:
            self.log.add(self.held.digest, CodedChange(self.before, refs["coded"], int(numbers["bytes"])))
            self.log.trim()

    def newest(self) -> Delivery:
        """For receivers of the previous model."""
        return self.since(self.before)

    def since(self, digest: int) -> Delivery:
        """For a receiver that holds this model: the changes that it lacks, or the whole model."""
        return self.log.way(digest, self.held.digest) or self.held.whole
