"""The messages of one attempt at secure aggregation (Bonawitz et al. 2017).

The *head* is the server or cluster aggregator that learns the sum of its *members'* updates. A member is identified by
its slot, and masks its update within a group of members. The head sends four requests in turn, and each member answers
or declines:

1. KeyRequest is answered by KeyOffer, with two new X25519 keys that the node has signed.
2. ShareRequest is answered by SealedShares, with Shamir shares of the member's mask key and seed. Each share is
   encrypted for the member that will hold it.
3. MaskRequest is answered by MaskedUpdate, which is the update plus a mask from the member's seed, plus or minus a
   pairwise mask for each other member.
4. UnmaskRequest is answered by RevealedShares, with shares of the seeds of the members in the sum, and of the mask keys
   of those that are not in it.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias, get_args

from msgspec import Meta, Struct, field

from fog_common.runtime.machine import Metrics, Ref
from fog_common.wire.types import (
    MAX_ITEMS,
    CertificateBytes,
    NonNegativeInt,
    Round,
    ShortBytes,
    ShortStr,
    SlotNumber,
    Text,
)
from fog_learning.job.privacy import MAX_GROUP_SIZE

Attempt = tuple[Round, NonNegativeInt, NonNegativeInt, NonNegativeInt]
"""The round, two numbers that rise when the head is moved (its view) or restarted (its incarnation), and a counter.

A later attempt compares greater.
"""
PublicKey = Annotated[bytes, Meta(min_length=32, max_length=32)]
SharesBySlot = Annotated[dict[SlotNumber, ShortBytes], Meta(max_length=MAX_GROUP_SIZE)]
MetricNames = Annotated[tuple[ShortStr, ...], Meta(max_length=MAX_ITEMS)]


def share_threshold(members: int) -> int:
    """Return how many members of a group must be in its sum, and must give their shares."""
    return 2 * members // 3 + 1


class MemberKeys(Struct, frozen=True, array_like=True):
    """A member's public keys for one attempt. `mask_key` derives pairwise masks, and `share_key` encrypts shares."""

    slot: SlotNumber
    mask_key: PublicKey
    share_key: PublicKey
    aes: bool
    """Whether the processor has AES instructions. A group masks with AES-CTR if all do, and otherwise with ChaCha20."""
    certificate: CertificateBytes = b""
    signature: ShortBytes = b""
    """This and `certificate` are empty in a job without end-to-end encryption."""
    new_certificate: CertificateBytes | None = None
    """While the fleet's CA is being replaced, that of the new CA. `certificate` is then that of the old one, so that
    each member can verify one of the two.
    """


class EncodingScale(Struct, frozen=True, array_like=True):
    """What all members of an attempt need to encode their updates as the same kind of fixed-point integers."""

    members: Annotated[int, Meta(ge=1, le=10_000)]
    examples: Annotated[int, Meta(ge=1, le=1 << 53)]
    """The total over all members."""
    metrics: MetricNames


class KeyRequest(Struct, frozen=True, tag=True):
    attempt: Attempt


class KeyOffer(Struct, frozen=True, tag=True):
    attempt: Attempt
    keys: MemberKeys
    metrics: MetricNames
    """The names of the metrics that the member has."""
    model: ShortStr
    """The digest of the weights from which it trained."""
    classes: Annotated[tuple[NonNegativeInt, ...], Meta(max_length=MAX_ITEMS)] = ()
    """The classes of its training rows, if it has per-class metrics and has already told them to the coordinator."""


class ShareRequest(Struct, frozen=True, tag=True):
    attempt: Attempt
    group: Annotated[tuple[MemberKeys, ...], Meta(max_length=MAX_GROUP_SIZE)]


class SealedShares(Struct, frozen=True, tag=True):
    attempt: Attempt
    shares: SharesBySlot
    """The encrypted shares, by the slot that will hold them."""


class MaskRequest(Struct, frozen=True, tag=True):
    attempt: Attempt
    shares: SharesBySlot
    """The shares that the recipient is to hold, by their owner. It masks its update with exactly these members."""
    scale: EncodingScale
    examples: Annotated[dict[SlotNumber, NonNegativeInt], Meta(max_length=MAX_GROUP_SIZE)] = {}
    """The number of rows of each of these members. It is empty in a request from a checkpoint of release 0.2."""


class MaskedUpdate(Struct, frozen=True, tag=True):
    attempt: Attempt
    masked: Ref


class UnmaskRequest(Struct, frozen=True, tag=True):
    attempt: Attempt
    counted_slots: Annotated[tuple[SlotNumber, ...], Meta(max_length=MAX_GROUP_SIZE)] = field(name="counted")


class RevealedShares(Struct, frozen=True, tag=True):
    attempt: Attempt
    shares: SharesBySlot
    """The shares, by the slot whose secret they belong to."""


class Declined(Struct, frozen=True, tag=True):
    """A member's refusal to answer a request."""

    attempt: Attempt
    kind: Literal["lost", "busy", "failed", "opened"]
    """Why the member declines.

    - "lost": it no longer has the update or the keys.
    - "busy": the head should ask again later.
    - "failed": it could not or would not carry out the request.
    - "opened": it has already helped to unmask a sum of this round.
    """
    reason: Text = field(name="why")


Request: TypeAlias = KeyRequest | ShareRequest | MaskRequest | UnmaskRequest
Answer: TypeAlias = KeyOffer | SealedShares | MaskedUpdate | RevealedShares | Declined
MESSAGES: Final = (*get_args(Request), *get_args(Answer))


# -- arguments and results of local computations, which never travel -------------------------


class SummedMetrics(Struct, frozen=True):
    """The metrics of one member, or of all members in a sum."""

    training: Metrics = {}
    evaluation: Metrics = {}
    """Evaluation metrics, in a form that can be pooled over nodes (see `evaluation_sums`)."""


class LocalUpdate(Struct, frozen=True):
    """A member's update, without its tensors."""

    round: int
    model: str
    """Digest of the weights from which it was made."""
    examples: int
    metrics: SummedMetrics


class MaskingGroup(Struct):
    """What a head has collected from one group of members that mask with each other."""

    keys: tuple[MemberKeys, ...]
    sharing_slots: tuple[int, ...] = field(default=(), name="sharing")
    """Slots whose shares were passed on, so that the others have masked with them."""
    counted_slots: tuple[int, ...] = field(default=(), name="counted")
    """Slots in the sum."""
    revealed_shares: dict[int, dict[int, bytes]] = field(default={}, name="revealed")
    """The revealed shares, first by the slot that held them and then by their owner."""

    @property
    def threshold(self) -> int:
        return share_threshold(len(self.keys))
