"""The sender's side of compressed models: D = C(w − w̃) travels, and w̃ += D. What the codec leaves out stays in w − w̃."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec import Struct, field

from fog_common.runtime.machine import Command, Handle, Numbers, Ref, Run, Tag
from fog_learning.compression.change_log import ChangeLog, CodedChange, HeldModel
from fog_learning.compression.messages import CHANGES, Delivery
from fog_learning.job.compression_scheme import Scheme

MODELS: Final = 4
"""A new snapshot replaces the changes once they have as many bytes as so many models."""
PAGES: Final = 64
"""… or fill so many pages."""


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
        """From the outputs of `change_log.first`."""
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
        return self.log.since(digest, self.held)


class ChangeTrail(Struct):
    """Stands for a root's models in the replica of its checkpoint: a snapshot of w̃, and the coded changes since then (ADR 40)."""

    model_bytes: int
    digest: int
    """Of the model at its end."""
    start: HeldModel | None = None
    """None: the first model, which any node draws from the seed."""
    pages: list[Ref] = field(default_factory=list)
    """Each holds CHANGES changes, so that a Save names few blobs."""
    changes: list[CodedChange] = field(default_factory=list)
    size_bytes: int = 0
    """Of all changes."""
    left: float = 0.0
    """As of the reference."""

    @classmethod
    def begin(cls, reference: ReferenceModel, drawn: bool) -> ChangeTrail:
        """drawn: the reference's model is the first one, and is the same on every node."""
        return cls(reference.log.model_bytes, reference.held.digest, None if drawn else reference.held)

    def bind(self, tag: Tag) -> list[Command]:
        """Comes before each `advance` of the reference: the op that makes a page, if one is due. `bound` takes its outputs."""
        if len(self.changes) < CHANGES:
            return []
        return [Run("bind_changes", {f"change{index}": change.coded for index, change in enumerate(self.changes)}, tag)]

    def bound(self, refs: Mapping[str, Ref]) -> None:
        self.pages, self.changes = [*self.pages, refs["page"]], []

    def add(self, reference: ReferenceModel) -> None:
        """The reference has advanced."""
        self.left = 0.0 if reference.exact else reference.left
        if reference.held.digest == self.digest:
            return
        change = reference.log.changes.get(reference.held.digest) if reference.before == self.digest else None  # or another reference is the main one
        self.digest = reference.held.digest
        if change is None or self.size_bytes + change.size_bytes > MODELS * self.model_bytes or len(self.pages) >= PAGES:
            self.start, self.pages, self.changes, self.size_bytes = reference.held, [], [], 0
        else:
            self.changes.append(change)
            self.size_bytes += change.size_bytes

    def rebuild(self, scheme: Scheme, remembers: bool, tag: Tag, layers: str = "") -> tuple[ReferenceModel, Run]:
        """The reference, and the op that gives its handles their values: ops may name them at once, messages and Saves only after its end."""
        known = remembers and bool(self.pages or self.changes or (self.start and self.start.known))
        into = {name: Handle(f"rebuilt-{name}") for name in ("reference", *(["known"] if known else []))}
        log, bases = ChangeLog(self.model_bytes), [*(change.base for change in self.changes), self.digest]
        for change, digest in zip(self.changes, bases[1:], strict=True):
            log.add(digest, change)
        refs = {f"page{index}": page for index, page in enumerate(self.pages)}
        refs |= {f"change{index}": change.coded for index, change in enumerate(self.changes)}
        refs |= {} if self.start is None else self.start.inputs
        run = Run("follow_changes", refs, tag, {"digest": self.digest, "remember": int(remembers), "layers": layers}, into)
        held = HeldModel(self.digest, into["reference"], into.get("known"))
        return ReferenceModel(scheme, held, log, remembers, bases[-2:][0]), run
