"""A training node's side of secure aggregation (Bonawitz et al. 2017), and the only code that sees its secrets.

The *head*, the server that learns the sum, sends four requests in each *attempt* at a sum: for public keys, for
encrypted Shamir shares, for the masked update, and for the shares that unmask the sum (see `secure.messages`). The
member's state machine passes each to the op `answer_head`.

The secrets are stored in a TaskLog, numbered entries on this node's disk that are never rolled back. That upholds two
rules that make crashes safe (ADR 66): an answer is on disk before it is sent, and a repeated request gets the same
answer or none. Each even entry holds a MemberState, and the odd entry before it may hold the masked update.
"""

from __future__ import annotations

from typing import Any, Final, Protocol

import msgspec
import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.crypto.cipher import NONCE_BYTES
from fog_common.errors import OpError, WireError
from fog_common.runtime.checkpoints.task_log import TaskLog
from fog_common.wire.data.inputs import ExampleSummary
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.evaluation.class_counts import MAX_CLASSES
from fog_learning.core.op import Arguments
from fog_learning.job.privacy import MIN_GROUP_SIZE
from fog_learning.privacy.secrets import NodeSecrets
from fog_learning.protocols.secure.messages import (
    Attempt,
    Declined,
    KeyOffer,
    KeyRequest,
    LocalUpdate,
    MaskRequest,
    MemberKeys,
    Request,
    RevealedShares,
    SealedShares,
    ShareRequest,
    UnmaskRequest,
    share_threshold,
)
from fog_learning.protocols.secure.metric_choice import is_by_class
from fog_learning.protocols.secure.ops import shamir
from fog_learning.protocols.secure.ops.encoding import FixedPointEncoding, metric_names
from fog_learning.protocols.secure.ops.masks import GroupKeys, public_key
from fog_learning.protocols.secure.row_share import max_row_share, row_share_refusal
from fog_learning.strategies.update_checks import require_matching_tensors

ZERO_NONCE: Final = bytes(NONCE_BYTES)
"""A fixed nonce is safe, because each key encrypts only one message."""
LOST_REASON: Final = "it no longer has its update or its keys"
ALREADY_UNMASKED_REASON: Final = (
    "it has already helped to unmask round {}, and a second sum could reveal an update. "
    "The newest checkpoint of {} and its replica were both lost; submit the job again"
)


class MemberBackend(ArrayBackend, Protocol):
    @property
    def examples(self) -> ExampleSummary | None:
        """The summary of its rows that the node reports to the coordinator."""
        ...


class MemberState(Struct, frozen=True):
    """A member's state in its newest attempt. Each step adds fields, and the last one erases all but its answer."""

    head: str = ""
    attempt: Attempt = (0, 0, 0, 0)
    """The round, followed by three numbers that order the head's attempts."""
    last_revealed_round: int = field(default=0, name="opened")
    """The newest round for which the member has revealed shares."""
    offer: KeyOffer | None = None
    mask_secret: bytes = b""
    """The private mask key, from which the pairwise masks are derived."""
    share_secret: bytes = b""
    """The private key for encrypting and decrypting shares."""
    seed: bytes = b""
    """The seed of the member's self-mask."""
    group: tuple[MemberKeys, ...] = ()
    sealed_shares: SealedShares | None = field(default=None, name="sealed")
    held_shares: dict[int, bytes] = field(default={}, name="held")
    """By slot, a share of that member's mask key followed by one of its seed. It is set once the update is masked."""
    counted_slots: tuple[int, ...] = field(default=(), name="counted")
    """The members whose updates are in the sum."""
    revealed_shares: RevealedShares | None = field(default=None, name="revealed")


def answer_head(backend: MemberBackend, task: str, inputs: dict[str, Any], params: Arguments) -> OpResult:
    """Answer one request of the head.

    The input `argument` is (request, LocalUpdate or None). `weights` and `like` are the trained and the initial weights
    of that update. The output is `masked` for a masked update, and `result` for any other answer.

    Raises:
        OpError: Answering would make the member break the protocol.
    """
    request, update = inputs["argument"]
    log = inputs["log"]
    secrets = inputs["secrets"]
    head = str(params["head"])
    state = previous_state = load_state(log)
    if (declined := _refusal(state, head, request, update)) is not None:
        return {"result": declined}, {}
    outputs: dict[str, Any]
    match request:
        case KeyRequest():
            if (head, request.attempt) != (state.head, state.attempt):
                new_state = MemberState(head, request.attempt, state.last_revealed_round)
                state = _with_keys(new_state, int(params["slot"]), update, backend.examples, secrets)
            outputs = {"result": state.offer}
        case ShareRequest():
            if not state.sealed_shares:
                state = _with_shares(state, request, secrets)
            outputs = {"result": state.sealed_shares}
        case MaskRequest():
            if state.held_shares:
                stored_update = load_masked_update(log)
                if stored_update is None:
                    return {"result": Declined(request.attempt, "lost", LOST_REASON)}, {}
                return {"masked": Arrays.decode(stored_update)}, {}
            if "like" in inputs and secrets.max_row_share is not None:
                _check_row_share(state, request, update.examples, secrets.max_row_share)
            weights = inputs.get("weights", {})
            template = inputs.get("like", Arrays())
            require_matching_tensors(weights, template)
            # `scale` has the sum's numbers of members and examples. Each change of a weight is clipped at `bound`.
            encoding = FixedPointEncoding(template, backend.untrained_tensors, request.scale, float(params["bound"]))
            rounding_rng = np.random.default_rng(int.from_bytes(secrets.random_bytes(16), "big"))
            encoded = encoding.encode(weights, update, rounding_rng)
            state = _with_masked(state, request, encoded, secrets)
            outputs = {"masked": encoded}
        case _:  # UnmaskRequest
            if not state.revealed_shares:
                state = _with_revealed(state, request)
            if state.counted_slots != request.counted_slots:
                raise OpError("it has answered for another set of nodes, and a second answer would reveal an update")
            outputs = {"result": state.revealed_shares}
    if state is not previous_state and not store_state(log, state, outputs.get("masked")):
        reason = "it cannot write to its disk; free some space, and the job will continue"
        return {"result": Declined(request.attempt, "busy", reason)}, {}
    return outputs, {}


def load_state(log: TaskLog) -> MemberState:
    """Return the newest state, or an empty one if that is damaged.

    An older entry must not stand in for it, because it lacks an answer that may already have been sent.
    """
    content = log.read(_newest_entry(log))
    return MemberState() if content is None else msgspec.msgpack.decode(content, type=MemberState)


def load_masked_update(log: TaskLog) -> bytes | None:
    return log.read(_newest_entry(log) - 1)


def store_state(log: TaskLog, state: MemberState, masked: Arrays | None) -> bool:
    """Append the state and any masked update, erase the older entries, and return whether the writes succeeded."""
    entry_number = _newest_entry(log) + 2
    if masked is not None and not log.append(entry_number - 1, masked.encode()):
        return False
    if not log.append(entry_number, msgspec.msgpack.encode(state)):
        return False
    log.erase(entry_number if masked is None else entry_number - 1)
    return True


def _newest_entry(log: TaskLog) -> int:
    return max((number for number in log.entry_numbers() if number % 2 == 0), default=0)


def _refusal(state: MemberState, head: str, request: Request, update: LocalUpdate | None) -> Declined | None:
    """Return the answer with which to decline a request, or None if the member can go ahead."""
    attempt = request.attempt
    round_number = attempt[0]
    has_update = update is not None and update.round == round_number
    lost = Declined(attempt, "lost", LOST_REASON)
    if (head, attempt) == (state.head, state.attempt):
        if state.offer is None:  # it has revealed its shares, so any other request is a late copy
            return None if isinstance(request, UnmaskRequest) else Declined(attempt, "busy", "it is past this step")
        # After a crash, the update may differ from the one that the member announced in its offer. `model` is the
        # digest of the weights from which the update was trained.
        matches_offer = (
            has_update
            and update is not None
            and (update.model, metric_names(update)) == (state.offer.model, state.offer.metrics)
        )
        can_send_masked_update = state.held_shares or matches_offer
        return lost if isinstance(request, MaskRequest) and not can_send_masked_update else None
    if not isinstance(request, KeyRequest):
        return lost
    if round_number <= state.last_revealed_round:
        # "opened" says that a sum of this round has already been unmasked.
        return Declined(attempt, "opened", ALREADY_UNMASKED_REASON.format(state.last_revealed_round, head))
    if head == state.head and attempt[1:] < state.attempt[1:]:
        return Declined(attempt, "failed", "it takes part in a later attempt")
    return None if has_update else lost


def _bytes_to_sign(job: str, attempt: Attempt, keys: MemberKeys) -> bytes:
    return b"foglearn keys for secure aggregation: " + msgspec.msgpack.encode(
        (job, attempt, keys.slot, keys.mask_key, keys.share_key, keys.aes)
    )


def _with_keys(
    state: MemberState, slot: int, update: LocalUpdate, examples: ExampleSummary | None, secrets: NodeSecrets
) -> MemberState:
    """Return the state with new secrets, and the offer of their public keys."""
    mask_secret, share_secret, seed = (shamir.new_secret(secrets.random_bytes) for _ in range(3))
    keys = MemberKeys(slot, public_key(mask_secret), public_key(share_secret), secrets.has_aes_instructions)
    if secrets.keys is not None:  # the node's identity keys, which it has only in a job with end-to-end encryption
        previous_certificate = secrets.keys.previous_certificate
        keys = replace(
            keys,
            certificate=previous_certificate or secrets.keys.certificate,
            new_certificate=secrets.keys.certificate if previous_certificate else None,
            signature=secrets.keys.sign(_bytes_to_sign(secrets.job, state.attempt, keys)),
        )
    metrics = metric_names(update)
    has_class_metrics = any(map(is_by_class, metrics))
    class_counts = examples.class_counts.get(slot, ()) if examples is not None and has_class_metrics else ()
    classes = tuple(label for label, count in enumerate(class_counts[:MAX_CLASSES]) if count)
    offer = KeyOffer(state.attempt, keys, metrics, update.model, classes)
    return replace(state, offer=offer, mask_secret=mask_secret, share_secret=share_secret, seed=seed)


def _check_group(own_keys: MemberKeys, request: ShareRequest, secrets: NodeSecrets) -> None:
    """Raise OpError unless the group is valid. Signatures stop a head from filling it with invented members."""
    group = request.group
    has_distinct_slots = len({keys.slot for keys in group}) == len(group)
    has_own_keys = own_keys in group or replace(own_keys, new_certificate=None) in group
    if not has_own_keys or len(group) < MIN_GROUP_SIZE or not has_distinct_slots:
        raise OpError(f"a group must have this node's keys, and at least {MIN_GROUP_SIZE} different slots")
    if (identity := secrets.keys) is None:
        return
    nodes = set()
    for keys in group:
        try:
            signer = identity.verify_certificate(keys.certificate)
        except WireError:
            if keys.new_certificate is None:
                raise
            signer = identity.verify_certificate(keys.new_certificate)
        if (
            signer.kind != "node"
            or signer.name in nodes
            or not identity.is_valid_signature(
                _bytes_to_sign(secrets.job, request.attempt, keys), keys.signature, signer
            )
        ):
            raise OpError(f"the keys of slot {keys.slot} are not signed by a node of its own")
        nodes.add(signer.name)


def _with_shares(state: MemberState, request: ShareRequest, secrets: NodeSecrets) -> MemberState:
    """Return the state with Shamir shares of the mask key and the seed, each encrypted for its holder."""
    assert state.offer is not None
    _check_group(state.offer.keys, request, secrets)
    keys = GroupKeys(secrets.job, state.attempt, state.offer.model, request.group).share_keys(
        state.offer.keys.slot, state.share_secret, sending=True
    )
    key_shares, seed_shares = (
        shamir.split(secret, keys, share_threshold(len(keys)), secrets.random_bytes)
        for secret in (state.mask_secret, state.seed)
    )
    sealed = {
        holder: ChaCha20Poly1305(key).encrypt(ZERO_NONCE, key_shares[holder] + seed_shares[holder], None)
        for holder, key in keys.items()
    }
    return replace(state, group=request.group, sealed_shares=SealedShares(state.attempt, sealed))


def _check_row_share(state: MemberState, request: MaskRequest, examples: int, limit: float) -> None:
    """Raise OpError if this member's fraction of the training rows in the sum could exceed `limit`.

    Masking is the last step at which a refusal has any effect, because the others can unmask a sum without it.
    """
    assert state.offer is not None
    if request.examples.keys() != request.shares.keys():
        raise OpError(
            "its policy.secure_aggregation.max_row_share needs the rows of its group, which the request lacks"
        )
    other_rows = [rows for slot, rows in request.examples.items() if slot != state.offer.keys.slot]
    row_fraction = max_row_share(examples, other_rows, share_threshold(len(state.group)))
    if reason := row_share_refusal(row_fraction, limit):
        raise OpError(reason)


def _with_masked(state: MemberState, request: MaskRequest, encoded: Arrays, secrets: NodeSecrets) -> MemberState:
    """Mask `encoded` in place, and return the state with the group's decrypted shares and without the secrets."""
    assert state.offer is not None
    slot = state.offer.keys.slot
    keys = GroupKeys(secrets.job, state.attempt, state.offer.model, state.group)
    held_shares = {}
    share_keys = keys.share_keys(slot, state.share_secret, sending=False)
    has_valid_owners = {slot} <= request.shares.keys() <= share_keys.keys()
    if not has_valid_owners or len(request.shares) < share_threshold(len(state.group)):
        raise OpError("too few members of its group are left to hide its update")
    for owner, sealed in request.shares.items():
        try:
            held_shares[owner] = ChaCha20Poly1305(share_keys[owner]).decrypt(ZERO_NONCE, sealed, None)
        except InvalidTag:
            raise OpError(f"the shares of slot {owner} were altered") from None
    keys.apply_masks(
        [keys.self_mask(state.seed, sign=1), *keys.pairwise_masks(slot, state.mask_secret, held_shares)], encoded
    )
    return replace(state, held_shares=held_shares, mask_secret=b"", share_secret=b"", seed=b"")


def _with_revealed(state: MemberState, request: UnmaskRequest) -> MemberState:
    """Return the final state, whose answer reveals exactly one share for each member.

    That is the share of the seed if the member is in the sum, and otherwise that of its mask key.
    """
    assert state.offer is not None
    counted = set(request.counted_slots)
    is_valid_set = {state.offer.keys.slot} <= counted <= state.held_shares.keys()
    if not is_valid_set or len(counted) < share_threshold(len(state.group)):
        raise OpError("the sum has too few members of its group to hide their updates")
    shares = {
        owner: share_pair[shamir.SECRET_BYTES :] if owner in counted else share_pair[: shamir.SECRET_BYTES]
        for owner, share_pair in state.held_shares.items()
    }
    return MemberState(
        state.head,
        state.attempt,
        last_revealed_round=state.attempt[0],
        counted_slots=request.counted_slots,
        revealed_shares=RevealedShares(state.attempt, shares),
    )
