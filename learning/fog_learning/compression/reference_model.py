"""The sender's side of compressed models: D = C(w − w̃) travels, and w̃ += D. What the codec leaves out stays in w − w̃."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec import Struct, field

from fog_common.runtime.machine import Command, Handle, Metrics, Ref, RunOp, Tag
from fog_learning.compression.change_log import ChangeLog, CodedChange, HeldModel
from fog_learning.compression.messages import MAX_KEPT_CHANGES, ModelDelivery
from fog_learning.job.compression_scheme import Scheme

MAX_TRAIL_MODELS: Final = 4
"""A new snapshot replaces the changes once they have as many bytes as so many models."""
MAX_TRAIL_PAGES: Final = 64
"""… or fill so many pages."""


class ReferenceModel(Struct):
    """One for each down scheme in use, however many receivers it has."""

    scheme: Scheme
    current: HeldModel = field(name="held")
    log: ChangeLog
    keeps_last_change: bool = field(default=False, name="remembers")
    """A codec of the job reads the last change (tcs)."""
    previous_digest: int = field(default=0, name="before")
    """Digest of the previous model."""
    residual_norm: float = field(default=0.0, name="left")
    """Euclidean norm of w − w̃."""

    @classmethod
    def begin(
        cls, scheme: Scheme, refs: Mapping[str, Ref], metrics: Metrics, keeps_last_change: bool = False
    ) -> ReferenceModel:
        """From the outputs of `change_log.first`."""
        current = HeldModel.from_op_outputs(refs, metrics)
        return cls(scheme, current, ChangeLog(int(metrics["bytes"])), keeps_last_change, current.digest)

    def fork(self, scheme: Scheme) -> ReferenceModel:
        """The reference of another scheme, to which the receivers of this one can change without a whole model."""
        return ReferenceModel(
            scheme,
            self.current,
            ChangeLog(self.log.model_bytes, dict(self.log.changes)),
            self.keeps_last_change,
            self.previous_digest,
            self.residual_norm,
        )

    @property
    def is_exact(self) -> bool:
        """Whether w̃ is w but for rounding; the sender then goes on from w̃, so that no rounding errors are sent."""
        return self.scheme.codec in ("none", "union", "sign")

    def advance(self, weights: Ref, tag: Tag, seed: int) -> RunOp:
        """Codes the change towards the true `weights`; `on_advanced` takes the outputs."""
        params: dict[str, float | int | str] = {
            "scheme": str(self.scheme),
            "seed": seed,
            "remember": int(self.keeps_last_change),
        }
        return RunOp("code_change", {"weights": weights, **self.current.op_inputs}, tag, params)

    def on_advanced(self, refs: Mapping[str, Ref], metrics: Metrics) -> None:
        self.previous_digest, self.current, self.residual_norm = (
            self.current.digest,
            HeldModel.from_op_outputs(refs, metrics),
            metrics["left"],
        )
        if "coded" in refs:
            self.log.add(self.current.digest, CodedChange(self.previous_digest, refs["coded"], int(metrics["bytes"])))
            self.log.trim()

    def latest_delivery(self) -> ModelDelivery:
        """For receivers of the previous model."""
        return self.delivery_since(self.previous_digest)

    def delivery_since(self, digest: int) -> ModelDelivery:
        """For a receiver that holds this model: the changes that it lacks, or the whole model."""
        return self.log.delivery_since(digest, self.current)


class ReplicaChangeLog(Struct):
    """Stands for a root's models in the replica of its checkpoint: a snapshot of w̃, and the coded changes since then (ADR 40)."""

    model_bytes: int
    digest: int
    """Of the model at its end."""
    snapshot: HeldModel | None = field(default=None, name="start")
    """None: the first model, which any node draws from the seed."""
    pages: list[Ref] = field(default_factory=list)
    """Each holds CHANGES changes, so that a Save names few blobs."""
    changes: list[CodedChange] = field(default_factory=list)
    size_bytes: int = 0
    """Of all changes."""
    residual_norm: float = field(default=0.0, name="left")
    """As of the reference."""

    @classmethod
    def begin(cls, reference: ReferenceModel, is_seeded: bool) -> ReplicaChangeLog:
        """drawn: the reference's model is the first one, and is the same on every node."""
        return cls(reference.log.model_bytes, reference.current.digest, None if is_seeded else reference.current)

    def pack_page_ops(self, tag: Tag) -> list[Command]:
        """Comes before each `advance` of the reference: the op that makes a page, if one is due. `on_page_packed` takes its outputs."""
        if len(self.changes) < MAX_KEPT_CHANGES:
            return []
        return [
            RunOp("bind_changes", {f"change{index}": change.coded for index, change in enumerate(self.changes)}, tag)
        ]

    def on_page_packed(self, refs: Mapping[str, Ref]) -> None:
        self.pages, self.changes = [*self.pages, refs["page"]], []

    def add(self, reference: ReferenceModel) -> None:
        """The reference has advanced."""
        self.residual_norm = 0.0 if reference.is_exact else reference.residual_norm
        if reference.current.digest == self.digest:
            return
        change = (
            reference.log.changes.get(reference.current.digest) if reference.previous_digest == self.digest else None
        )  # or another reference is the main one
        self.digest = reference.current.digest
        if (
            change is None
            or self.size_bytes + change.size_bytes > MAX_TRAIL_MODELS * self.model_bytes
            or len(self.pages) >= MAX_TRAIL_PAGES
        ):
            self.snapshot, self.pages, self.changes, self.size_bytes = reference.current, [], [], 0
        else:
            self.changes.append(change)
            self.size_bytes += change.size_bytes

    def rebuild(
        self, scheme: Scheme, keeps_last_change: bool, tag: Tag, layers: str = ""
    ) -> tuple[ReferenceModel, RunOp]:
        """The reference, and the op that gives its handles their values: ops may name them at once, messages and Saves only after its end."""
        has_last_change = keeps_last_change and bool(
            self.pages or self.changes or (self.snapshot and self.snapshot.last_change)
        )
        output_handles = {
            name: Handle(f"rebuilt-{name}") for name in ("reference", *(["known"] if has_last_change else []))
        }
        log, digests = ChangeLog(self.model_bytes), [*(change.base_digest for change in self.changes), self.digest]
        for change, digest in zip(self.changes, digests[1:], strict=True):
            log.add(digest, change)
        refs = {f"page{index}": page for index, page in enumerate(self.pages)}
        refs |= {f"change{index}": change.coded for index, change in enumerate(self.changes)}
        refs |= {} if self.snapshot is None else self.snapshot.op_inputs
        run = RunOp(
            "follow_changes",
            refs,
            tag,
            {"digest": self.digest, "remember": int(keeps_last_change), "layers": layers},
            output_handles,
        )
        current = HeldModel(self.digest, output_handles["reference"], output_handles.get("known"))
        return ReferenceModel(scheme, current, log, keeps_last_change, digests[-2:][0]), run
