"""The sender's side of compressed models.

The sender has the true weights w, and shares a reference model w̃ with its receivers. It sends the compressed change D
= C(w − w̃), and everyone sets w̃ += D. Whatever the codec C leaves out stays in w − w̃ for later rounds.

This module holds only refs, and leaves the arithmetic to ops.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.runtime.machine import Command, Handle, Metrics, OpParams, Ref, RunOp, Tag
from fog_learning.compression.change_log import ChangeLog, CodedChange, HeldModel
from fog_learning.compression.messages import MAX_KEPT_CHANGES, ModelDelivery
from fog_learning.job.compression_scheme import Scheme

MAX_REPLICA_LOG_MODELS: Final = 4
"""A `ReplicaChangeLog` takes a new snapshot once its changes are as large as this many models."""
MAX_REPLICA_LOG_PAGES: Final = 64
"""It also takes a new snapshot once its changes fill this many pages (bundles of changes)."""


class ReferenceModel(Struct):
    """The reference model w̃ and its recent changes. All receivers with the same download scheme share one."""

    scheme: Scheme
    current: HeldModel = field(name="held")
    log: ChangeLog
    keeps_last_change: bool = field(default=False, name="remembers")
    """Whether the job uses the tcs codec (time-correlated sparsification), which needs the model's last change.

    Ops call that change `known`, and output it if their param `remember` is 1.
    """
    previous_digest: int = field(default=0, name="before")
    residual_norm: float = field(default=0.0, name="left")
    """Euclidean norm of w − w̃."""

    @classmethod
    def begin(
        cls, scheme: Scheme, refs: Mapping[str, Ref], metrics: Metrics, keeps_last_change: bool = False
    ) -> ReferenceModel:
        """Return the first reference model, from the outputs of `first_reference_op`."""
        current = HeldModel.from_op_outputs(refs, metrics)
        return cls(scheme, current, ChangeLog(int(metrics["bytes"])), keeps_last_change, current.digest)

    def fork(self, scheme: Scheme) -> ReferenceModel:
        """Return a copy with another scheme, to which this one's receivers can switch without a full model."""
        return replace(self, scheme=scheme, log=ChangeLog(self.log.model_bytes, dict(self.log.changes)))

    @property
    def is_exact(self) -> bool:
        """Whether w̃ equals w but for rounding. The sender then continues from w̃, and sends no rounding errors.

        Besides `none`, two codecs lose nothing. `union` sends every value that any sparse update has changed. With
        `sign`, a majority vote has moved all weights by the same amount, so the signs describe the change in full.
        """
        return self.scheme.codec in ("none", "union", "sign")

    def advance(self, weights: Ref, tag: Tag, seed: int) -> RunOp:
        """Return the op that compresses the change towards the true `weights`. Pass its outputs to `on_advanced`."""
        params: OpParams = {
            "scheme": str(self.scheme),
            "seed": seed,
            "remember": int(self.keeps_last_change),
        }
        return RunOp("code_change", {"weights": weights, **self.current.op_inputs}, tag, params)

    def on_advanced(self, refs: Mapping[str, Ref], metrics: Metrics) -> None:
        self.previous_digest = self.current.digest
        self.current = HeldModel.from_op_outputs(refs, metrics)
        self.residual_norm = metrics["left"]
        if "coded" in refs:  # the compressed change D
            self.log.add(self.current.digest, CodedChange(self.previous_digest, refs["coded"], int(metrics["bytes"])))
            self.log.trim()

    def latest_delivery(self) -> ModelDelivery:
        """Return the delivery for receivers that hold the previous model."""
        return self.delivery_since(self.previous_digest)

    def delivery_since(self, digest: int) -> ModelDelivery:
        """Return the changes that a receiver at `digest` lacks, or else the full model."""
        return self.log.delivery_since(digest, self.current)


class ReplicaChangeLog(Struct):
    """A snapshot of w̃ and the compressed changes since then.

    The server's checkpoint is replicated to another node. The replica holds this log in place of the models, which
    keeps replication small.
    """

    model_bytes: int
    digest: int
    """The digest of the model after the last change."""
    snapshot: HeldModel | None = field(default=None, name="start")
    """The model before the first change. None stands for the first model, which any node draws from the seed."""
    pages: list[Ref] = field(default_factory=list)
    """Older changes, packed MAX_KEPT_CHANGES to a page so that a checkpoint refers to few files."""
    changes: list[CodedChange] = field(default_factory=list)
    size_bytes: int = 0
    """The total size of all changes, including those in pages."""
    residual_norm: float = field(default=0.0, name="left")
    """The norm of w − w̃, which is lost if the server resumes from the replica."""

    @classmethod
    def begin(cls, reference: ReferenceModel, is_seeded: bool) -> ReplicaChangeLog:
        """Start a log. `is_seeded` says that the reference is the first model, and that every node can draw it."""
        return cls(reference.log.model_bytes, reference.current.digest, None if is_seeded else reference.current)

    def pack_page_ops(self, tag: Tag) -> list[Command]:
        """Return the op that packs a page, if one is due. Pass its outputs to `on_page_packed`.

        Call this before each `advance` of the reference.
        """
        if len(self.changes) < MAX_KEPT_CHANGES:
            return []
        refs = {f"change{index}": change.coded for index, change in enumerate(self.changes)}
        return [RunOp("bind_changes", refs, tag)]

    def on_page_packed(self, refs: Mapping[str, Ref]) -> None:
        self.pages = [*self.pages, refs["page"]]
        self.changes = []

    def add(self, reference: ReferenceModel) -> None:
        """Append the reference's latest change, or take a new snapshot if that is impossible or the log is full."""
        self.residual_norm = 0.0 if reference.is_exact else reference.residual_norm
        if reference.current.digest == self.digest:
            return
        # There is no change to append if the log has so far followed a different reference model.
        continues_log = reference.previous_digest == self.digest
        change = reference.log.changes.get(reference.current.digest) if continues_log else None
        self.digest = reference.current.digest
        if (
            change is None
            or self.size_bytes + change.size_bytes > MAX_REPLICA_LOG_MODELS * self.model_bytes
            or len(self.pages) >= MAX_REPLICA_LOG_PAGES
        ):
            self.snapshot = reference.current
            self.pages = []
            self.changes = []
            self.size_bytes = 0
        else:
            self.changes.append(change)
            self.size_bytes += change.size_bytes

    def rebuild(
        self, scheme: Scheme, keeps_last_change: bool, tag: Tag, layers: str = ""
    ) -> tuple[ReferenceModel, RunOp]:
        """Return the reference model, and the op that computes its values.

        Other ops may use the model at once, but messages and checkpoints may do so only after that op has completed.
        Without a snapshot the op draws the first model, of which it keeps the parts that `layers` selects.
        """
        has_last_change = keeps_last_change and bool(
            self.pages or self.changes or (self.snapshot and self.snapshot.last_change)
        )
        output_names = ("reference", "known") if has_last_change else ("reference",)
        output_handles = {name: Handle(f"rebuilt-{name}") for name in output_names}
        log = ChangeLog(self.model_bytes)
        digests = [*(change.base_digest for change in self.changes), self.digest]
        for change, digest in zip(self.changes, digests[1:], strict=True):
            log.add(digest, change)
        refs = {f"page{index}": page for index, page in enumerate(self.pages)}
        refs |= {f"change{index}": change.coded for index, change in enumerate(self.changes)}
        if self.snapshot is not None:
            refs |= self.snapshot.op_inputs
        rebuild_op = RunOp(
            "follow_changes",
            refs,
            tag,
            {"digest": self.digest, "remember": int(keeps_last_change), "layers": layers},
            output_handles,
        )
        current = HeldModel(self.digest, output_handles["reference"], output_handles.get("known"))
        previous_digest = self.changes[-1].base_digest if self.changes else self.digest
        return ReferenceModel(scheme, current, log, keeps_last_change, previous_digest), rebuild_op
