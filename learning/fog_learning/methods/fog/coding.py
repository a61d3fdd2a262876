"""The section `compression` as fog reads it, and the part of each role that compresses."""

from __future__ import annotations

import zlib
from collections.abc import Mapping

from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.runtime.machine import Command, Numbers, Peer, Ref, Run, Tag
from fog_learning.compression.descriptor import check_compression, is_drawn, seed_of
from fog_learning.compression.error_feedback import Residual
from fog_learning.compression.follower import Follower
from fog_learning.compression.held import ChangeLog, HeldModel
from fog_learning.compression.reference import ChangeTrail, ReferenceModel
from fog_learning.job.checks import refuse_idle
from fog_learning.job.scheme import Scheme
from fog_learning.job.sections import JobFile
from fog_learning.methods.fog.plan import Plan
from fog_learning.methods.fog.residuals import HeadResidual, TreeReceipts
from fog_learning.protocols.tree.head import ClusterHead
from fog_learning.protocols.tree.head_coding import HeadCoding
from fog_learning.protocols.tree.member_coding import MemberCoding
from fog_learning.protocols.tree.messages import Agreed


class LeafCoding(Struct):
    up: Scheme
    seed: int
    member: MemberCoding
    residual: Residual
    trained: Numbers = {}
    """The numbers of the last training."""


class InnerCoding(Struct):
    """Of an aggregator, for the link above it; its head codes the links below."""

    me: str
    up: Scheme
    seed: int
    member: MemberCoding
    residual: HeadResidual
    agreed: Agreed | None = None
    """The result that is being coded."""
    learner: bool | UnsetType = UNSET
    """The job has a Learner, which does not run here: the first model comes whole from the parent."""

    def copied(self) -> InnerCoding:
        """Without models and residuals."""
        follower = Follower(self.member.follower.remembers, self.member.follower.relays)
        return InnerCoding(
            self.me,
            self.up,
            self.seed,
            MemberCoding(follower, started=bool(self.learner)),
            HeadResidual(self.residual.feedback),
            learner=self.learner,
        )

    def encode(self, agreed: Agreed, base: HeldModel, number: int, tag: Tag) -> Run:
        self.agreed = agreed
        return self.residual.encode(agreed.weights, agreed.examples, base, self.up, seed_of(self.seed, zlib.crc32(self.me.encode()), number), tag)


class RootCoding(Struct):
    down: Scheme
    remembers: bool
    seed: int
    accounts: TreeReceipts
    drawn: bool
    """As of ChangeTrail.begin."""
    reference: ReferenceModel | None = None
    """None also in the copy of a Save."""
    trail: ChangeTrail | None = None

    @property
    def log(self) -> ChangeLog:
        return ChangeLog() if self.reference is None else self.reference.log

    def begin(self, refs: Mapping[str, Ref], numbers: Numbers) -> Ref:
        """Takes the outputs of `held.first`; returns the first weights."""
        self.reference = ReferenceModel.begin(self.down, refs, numbers, self.remembers)
        self.trail = ChangeTrail.begin(self.reference, self.drawn)
        return self.reference.held.weights

    def rebuild(self, lost: bool) -> tuple[HeldModel, Run]:
        """Go on from a copy: the reference model, and the op ("rebuilt",) that gives it its values. lost: the copy lacks the true weights, too."""
        assert self.trail is not None
        self.reference, run = self.trail.rebuild(self.down, self.remembers, ("rebuilt",))
        if lost:
            self.accounts.receipts.lose(self.trail.left)
        return self.reference.held, run

    def advance(self, weights: Ref, number: int) -> list[Command]:
        """Codes the change towards the weights of a round, with the tag ("coded",); the trail may need an op ("bound",) before."""
        assert self.reference is not None
        assert self.trail is not None
        return [*self.trail.bind(("bound",)), self.reference.advance(weights, ("coded",), seed_of(self.seed, -1, number))]

    def advanced(self, weights: Ref, refs: Mapping[str, Ref], numbers: Numbers) -> Ref:
        """Returns the weights from which the root goes on."""
        assert self.reference is not None
        assert self.trail is not None
        self.reference.advanced(refs, numbers)
        self.trail.add(self.reference)
        return self.reference.held.weights if self.reference.exact else weights


class TreeCodecs(Struct, frozen=True):
    """Makes these parts for the tasks of a job."""

    up: Scheme
    down: Scheme
    feedback: bool
    seed: int
    plain_layers: int
    learner: bool = False

    @classmethod
    def of(cls, job: JobFile, plan: Plan) -> TreeCodecs | None:
        """None unless the job compresses."""
        if (section := job.compression) is None:
            return None
        up, down = section.up_scheme, section.down_scheme
        assert up is not None
        assert down is not None
        return cls(up, down, section.feedback, job.seed, plan.plain_layers, job.learner is not UNSET)

    @property
    def _remembers(self) -> bool:
        return "tcs" in (self.up.codec, self.down.codec)

    def leaf(self) -> LeafCoding:
        return LeafCoding(self.up, self.seed, MemberCoding(Follower(self._remembers)), Residual(self.feedback))

    def inner(self, peer: Peer) -> InnerCoding:
        member = MemberCoding(Follower(self._remembers, relays=self.head(peer) is not None), started=self.learner)
        return InnerCoding(peer.task, self.up, self.seed, member, HeadResidual(self.feedback), learner=self.learner or UNSET)

    def root(self, job: JobFile) -> RootCoding:
        return RootCoding(self.down, self._remembers, self.seed, TreeReceipts(self.plain_layers), is_drawn(job))

    def head(self, peer: Peer) -> HeadCoding | None:
        """None if the cluster of this aggregator or root is not compressed."""
        return None if peer.role == "aggregator" and max(1, peer.layer) <= self.plain_layers else HeadCoding(self.up)


def without_models(head: ClusterHead) -> ClusterHead:
    """For the copy of a Save; no update of an open round has come at that time."""
    below = head.intake.coding and replace(head.intake.coding, base=None)
    return replace(head, calling=replace(head.calling, weights=None), intake=replace(head.intake, coding=below))


def check_coding(job: JobFile, plan: Plan) -> None:
    """ConfigError for keys that do not work with the section `compression`, or only with it."""
    if (section := job.compression) is None:
        refuse_idle(plan, "method", ("compressed",), "this job has no section compression")
        return
    for key in ("up", "down"):
        if (said := getattr(section, key)) in ("auto", "sign"):
            why = (
                "a majority of the clusters' votes is not the majority of the nodes" if said == "sign" else "fog cannot choose a codec for each link"
            )
            raise ConfigError(f"compression.{key}: {why}; name a codec, e.g. {{ternary: 0.01}}")
    check_compression(job)
    refuse_idle(plan, "method", ("deep",), "compression encodes the change of the whole model")
    refuse_idle(plan, "method", ("movement",), "moved examples count in one update only, but compression carries a late update over to the next")
    if plan.mode == "d2d" and plan.compressed == "all":
        raise ConfigError("method.compressed: all leaves no cluster for mode: d2d, whose exchanges are not compressed; set compressed: upper or root")
    periods = [plan.period] * 2 if isinstance(plan.period, int) else plan.period
    if layers := [layer for layer, period in enumerate(periods, 1) if period > 1 and layer > plan.plain_layers]:
        fix = f"compressed: upper with period: [{periods[0]}]" if layers == [1] or isinstance(plan.period, int) else ""
        raise ConfigError(f"method.period: rounds within a cluster are not compressed; set {fix and f'{fix}, or '}compressed: root")
