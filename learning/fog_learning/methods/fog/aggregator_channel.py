"""How compressed models and updates travel through an aggregator, an inner node of fog learning's tree.

An *aggregate* is the mean of the aggregator's cluster, and its *residual* is the part that compression left out.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.runtime.machine import Delivered, Event, OpCompleted, OpParams, Ref, RunOp, Tag
from fog_learning.compression.change_log import HeldModel
from fog_learning.compression.descriptor import codec_seed
from fog_learning.compression.follower import ModelFollower
from fog_learning.compression.messages import ModelDelivery, Receipt, UpdateId
from fog_learning.protocols.tree.channel import ReceiveResult
from fog_learning.protocols.tree.compressed import CompressedMemberChannel, Downlink
from fog_learning.protocols.tree.head import ClusterHead
from fog_learning.protocols.tree.member import ClusterMember
from fog_learning.protocols.tree.messages import Call, ClusterResult, MemberUpdate, ModelCatchUpRequest

MAX_KEPT_RESIDUALS: Final = 2
"""How many residuals of counted aggregates a head keeps, and how many of uncounted ones.

The older ones are needed if the root crashes and goes back to an earlier checkpoint.
"""


class KeptResidual(Struct, frozen=True):
    """The residual that remained after one aggregate was encoded."""

    round: int
    update_id: UpdateId = field(name="stamp")
    values: Ref = field(name="rest")
    examples: int


class HeadResidual(Struct):
    """Error feedback at the head of a cluster.

    Each round continues from the residual of the last aggregate that the root counted. Later aggregates are discarded
    entirely, because the members return their uncounted updates to their own residuals. A residual has the same weight
    in examples as its aggregate.
    """

    has_learner: bool = field(name="learner")
    """Whether the user's own code builds the model. It does not run here, so the parent sends the first one in full."""
    history: list[KeptResidual] = field(default_factory=list, name="carried")
    start: KeptResidual | None = None
    """The residual from which the open round starts, where None stands for zeros."""
    aggregate: ClusterResult | None = None
    """The cluster's result, while it is being encoded."""

    def open_round(self, receipt: Receipt | None) -> None:
        """Choose the residual to start from by the root's receipt, and drop those that can no longer be needed."""
        counted_keys = receipt.counted[-MAX_KEPT_RESIDUALS:] if receipt is not None else ()
        # A receipt names an update by its round and fingerprint.
        residual_by_key = {(kept.round, kept.update_id.fingerprint): kept for kept in self.history}
        uncounted = [kept for key, kept in residual_by_key.items() if key not in counted_keys]
        counted = [residual_by_key[key] for key in counted_keys if key in residual_by_key]
        if counted_keys:
            self.start = residual_by_key.get(counted_keys[-1])
            last_counted_round, _ = counted_keys[-1]
            newer = [kept for kept in uncounted if kept.round > last_counted_round]
        else:
            self.start = None
            newer = uncounted
        self.history = [*counted, *newer[-MAX_KEPT_RESIDUALS:]]


class AggregatorChannel(Struct):
    """Rebuilds the root's reference model, passes its changes on to the members, and encodes the cluster's mean.

    `head.intake.compressed` is the state of the compressed links to the members. In the lowest layers of the tree,
    those links may be uncompressed, and it is then absent.
    """

    parent_link: CompressedMemberChannel
    """Its `client` holds the codec for updates (`up_scheme`), and a `follower` that rebuilds the reference model."""
    residual: HeadResidual
    head: ClusterHead

    def receive(self, event: Event, member: ClusterMember, now: float) -> ReceiveResult:
        """Answer the members that lag behind the reference model, and leave other events to the link to the parent."""
        member_links = self.head.intake.compressed
        catch_up_replies = member_links.receive(event, self, self.head.children) if member_links else []
        match event:
            case Delivered(_, ModelCatchUpRequest()):
                return catch_up_replies
            # Ignore an uncompressed call: members on compressed links can only follow the root's reference model.
            case Delivered(_, Call()) if member_links:
                return None
            case Delivered(_, MemberUpdate()) if member_links:
                member_links.last_update_at = now
        return self.parent_link.receive(event, member, now)

    def begin_call(self, call: Call) -> None:
        """Prepare to work on a call of the parent."""
        if (reference_model := _reference_model_of(call)) is not None:
            self.residual.open_round(self.parent_link.receipts.get(self.head.task_id))
            if member_links := self.head.intake.compressed:
                member_links.open_round(reference_model, self.parent_link.receipts)

    def downlink(self, member: str) -> Downlink:
        """Return what a call to a member is made of: the reference model, its recent changes, and the codec to use."""
        member_links = self.head.intake.compressed
        call = self.parent_link.call
        assert member_links and member_links.base is not None
        # `base` is the reference model of the newest round.
        return Downlink(member_links.base, self.parent_link.client.follower.log, call.up_scheme if call else None)

    def record_sent(self, member: str, model: ModelDelivery | None) -> None:
        """Do nothing, because only the root measures the speed of links."""

    def encode(self, call: Call, aggregate: ClusterResult, tag: Tag) -> RunOp | None:
        """Return the op that encodes the cluster's result as an update, or None if the result is sent as it is."""
        if (reference_model := _reference_model_of(call)) is None:
            return None
        self.residual.aggregate = aggregate
        start = self.residual.start
        client = self.parent_link.client
        refs = {"weights": aggregate.weights, **reference_model.op_inputs}
        seed = codec_seed(client.seed, client.slot, call.round_number)
        params: OpParams = {
            "scheme": str(client.up_scheme),
            "seed": seed,
            "feedback": int(client.residual.feedback),
            "base": reference_model.digest,
        }
        if start is None:
            return RunOp("code_update", refs, tag, params)
        # The op adds the residual (`rest`), rescaled because the two aggregates may stand for different example counts.
        residual_scale = start.examples / aggregate.examples
        return RunOp("code_update", {**refs, "rest": start.values}, tag, {**params, "scale": residual_scale})

    def on_encoded(self, call: Call, event: OpCompleted, now: float) -> tuple[ClusterResult, dict[str, UpdateId]]:
        """Record the new residual, and return the encoded result with the ids of the updates in it.

        The op's outputs are the update (`coded`) and the residual (`rest`). Its metrics, `event.numbers`, are the
        update's fingerprint (`mark`) and the residual's norm (`left`).
        """
        residual = self.residual
        start = residual.start
        assert residual.aggregate is not None
        aggregate = replace(residual.aggregate, weights=event.refs["coded"])
        residual.aggregate = None
        update_id = UpdateId(
            int(event.numbers["mark"]),
            call.round_number if start is None else start.update_id.residual_start_round,
            event.numbers["left"],
        )
        if "rest" in event.refs:
            residual.history.append(KeptResidual(call.round_number, update_id, event.refs["rest"], aggregate.examples))
        member_links = self.head.intake.compressed
        if (called_at := self.parent_link.client.called_at) is not None:
            busy_s = now - called_at
            if member_links and member_links.counts_as_link:
                claims = (answer.metrics.get("busy_s", 0.0) for answer in self.head.answers.values())
                waited_s = member_links.last_update_at - self.head.closing_policy.opened_at
                busy_s -= waited_s - max((claim for claim in claims if 0 <= claim <= waited_s), default=waited_s)
            aggregate = replace(aggregate, metrics={**aggregate.metrics, "busy_s": busy_s})
        update_ids = member_links.update_ids_of(self.head.answers) if member_links else {}
        return aggregate, update_ids | {self.head.task_id: update_id}

    def state_for_replica(self) -> tuple[CompressedMemberChannel, HeadResidual]:
        """Leave out models and residuals. The parent resends the model, and the root reports the lost residual."""
        client = self.parent_link.client
        has_learner = self.residual.has_learner
        client = replace(
            client,
            follower=ModelFollower(client.follower.keeps_last_change, client.follower.relays_changes),
            first_model_done=has_learner,  # the initial model is built again, unless that needs the user's code
        )
        return CompressedMemberChannel(client), HeadResidual(has_learner)


def _reference_model_of(call: Call) -> HeldModel | None:
    """Return the reference model of a call that arrived compressed, or None for any other call."""
    return HeldModel(call.model.digest, call.weights, call.model.last_change) if call.model else None
