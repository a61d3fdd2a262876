"""The messages of one attempt at a secure sum. The head asks, and each member answers or declines.

| step | request       | answer         |                                                                                     |
|------|---------------|----------------|-------------------------------------------------------------------------------------|
| 1    | KeyRequest    | KeyOffer       | two new X25519 keys, signed by the node                                             |
| 2    | ShareRequest  | SealedShares   | Shamir shares of its mask key and its seed, encrypted for each holder               |
| 3    | MaskRequest   | MaskedUpdate   | its update + the mask of its seed ± a mask for each other member                    |
| 4    | UnmaskRequest | RevealedShares | of the seeds of the members in the sum, and of the mask keys of those that are not  |
"""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias, get_args

from msgspec import Meta, Struct, field

from fog_common.compat.deprecation import keep_old_names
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
"""(round, view and incarnation of the head's instance, count). A later attempt compares greater."""
PublicKey = Annotated[bytes, Meta(min_length=32, max_length=32)]
SharesBySlot = Annotated[dict[SlotNumber, ShortBytes], Meta(max_length=MAX_GROUP_SIZE)]
MetricNames = Annotated[tuple[ShortStr, ...], Meta(max_length=MAX_ITEMS)]


def share_threshold(members: int) -> int:
    """Return how many members of a group must be in its sum, and must give their shares."""
    return 2 * members // 3 + 1


class MemberKeys(Struct, frozen=True, array_like=True):
    slot: SlotNumber
    mask_key: PublicKey
    share_key: PublicKey
    aes: bool
    """A group masks with AES-CTR if all of its processors have instructions for it, and otherwise with ChaCha20."""
    certificate: CertificateBytes = b""
    signature: ShortBytes = b""
    """Both are empty in a job that is not sealed."""


class EncodingScale(Struct, frozen=True, array_like=True):
    """What all members of an attempt need to encode their updates alike."""

    members: Annotated[int, Meta(ge=1, le=10_000)]
    examples: Annotated[int, Meta(ge=1, le=1 << 53)]
    """Of all members together."""
    metrics: MetricNames


class KeyRequest(Struct, frozen=True, tag=True):
    attempt: Attempt


class KeyOffer(Struct, frozen=True, tag=True):
    attempt: Attempt
    keys: MemberKeys
    metrics: MetricNames
    """Those that the member has."""
    model: ShortStr
    """Digest of the weights from which it trained."""
    classes: Annotated[tuple[NonNegativeInt, ...], Meta(max_length=MAX_ITEMS)] = ()
    """With counts by class among its metrics: the classes of its training rows, if its node has announced them to the coordinator anyway."""


class ShareRequest(Struct, frozen=True, tag=True):
    attempt: Attempt
    group: Annotated[tuple[MemberKeys, ...], Meta(max_length=MAX_GROUP_SIZE)]


class SealedShares(Struct, frozen=True, tag=True):
    attempt: Attempt
    shares: SharesBySlot
    """By their holder."""


class MaskRequest(Struct, frozen=True, tag=True):
    attempt: Attempt
    shares: SharesBySlot
    """Those that the receiver is to hold, by their owner. It masks with exactly these members."""
    scale: EncodingScale
    examples: Annotated[dict[SlotNumber, NonNegativeInt], Meta(max_length=MAX_GROUP_SIZE)] = {}
    """The rows of each of these members. Heads before 0.3.0 do not tell them."""


class MaskedUpdate(Struct, frozen=True, tag=True):
    attempt: Attempt
    masked: Ref


class UnmaskRequest(Struct, frozen=True, tag=True):
    attempt: Attempt
    counted_slots: Annotated[tuple[SlotNumber, ...], Meta(max_length=MAX_GROUP_SIZE)] = field(name="counted")


class RevealedShares(Struct, frozen=True, tag=True):
    attempt: Attempt
    shares: SharesBySlot
    """By their owner."""


class Declined(Struct, frozen=True, tag=True):
    attempt: Attempt
    kind: Literal["lost", "busy", "failed", "opened"]
    """lost: it no longer has the update or the keys. busy: ask again later. opened: it has helped to open a sum of this round already."""
    reason: Text = field(name="why")


Request: TypeAlias = KeyRequest | ShareRequest | MaskRequest | UnmaskRequest
Answer: TypeAlias = KeyOffer | SealedShares | MaskedUpdate | RevealedShares | Declined
MESSAGES: Final = (*get_args(Request), *get_args(Answer))


# -- arguments and results of ops, which never travel ----------------------------------------


class SummedMetrics(Struct, frozen=True):
    """Of one member, or of all members in a sum."""

    training: Metrics = {}
    evaluation: Metrics = {}
    """A part as in `evaluation_sums`."""


class LocalUpdate(Struct, frozen=True):
    """A member's update, without its tensors."""

    round: int
    model: str
    """Digest of the weights from which it was made."""
    examples: int
    metrics: SummedMetrics


class MaskingGroup(Struct):
    """What a head has collected from one group."""

    keys: tuple[MemberKeys, ...]
    sharing_slots: tuple[int, ...] = field(default=(), name="sharing")
    """Slots whose shares were passed on, so that the others have masked with them."""
    counted_slots: tuple[int, ...] = field(default=(), name="counted")
    """Slots in the sum."""
    revealed_shares: dict[int, dict[int, bytes]] = field(default={}, name="revealed")
    """holder -> owner -> share"""

    @property
    def threshold(self) -> int:
        return share_threshold(len(self.keys))


keep_old_names(__name__)
