"""The stand-in for a root's models in the copy of its Save: a checkpoint of w̃, and the coded changes since then (ADR 40)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec import Struct, field

from fog_common.runtime.machine import Command, Handle, Ref, Run, Tag
from fog_learning.compression.held import ChangeLog, CodedChange, HeldModel
from fog_learning.compression.messages import CHANGES
from fog_learning.compression.reference import ReferenceModel
from fog_learning.job.scheme import Scheme

MODELS: Final = 4
"""A new checkpoint replaces the changes once they have as many bytes as so many models."""
PAGES: Final = 64
"""… or fill so many pages."""


class ChangeTrail(Struct):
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
