"""The op with which a member answers its head, and the only code that sees its secrets.

They are in the task's log, which stays on this node and is never rewound. That keeps two of the four crash rules of ADR 66: an answer is on the
disk before it leaves, and a repeated request gets the same answer or none. Even entries of the log hold a Vault, and the odd one before
it the masked update.
"""

from __future__ import annotations

from typing import Any, Final, Protocol

import msgspec
import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from msgspec import Struct
from msgspec.structs import replace

from fog_common.crypto.cipher import NONCE_BYTES
from fog_common.errors import OpError
from fog_common.runtime.checkpoints.task_log import TaskLog
from fog_common.wire.data.inputs import ExampleSet
from fog_learning.core.array_backend import ArrayBackend
from fog_learning.core.arrays import Arrays
from fog_learning.core.backend import OpResult
from fog_learning.core.class_counts import MOST_CLASSES
from fog_learning.core.op import Arguments
from fog_learning.job.privacy import SMALLEST_GROUP
from fog_learning.privacy.secrets import NodeSecrets
from fog_learning.protocols.secure.messages import (
    Attempt,
    Declined,
    KeyOffer,
    KeyRequest,
    MaskRequest,
    MemberKeys,
    OwnUpdate,
    Request,
    RevealedShares,
    SealedShares,
    ShareRequest,
    UnmaskRequest,
    threshold,
)
from fog_learning.protocols.secure.metric_choice import CLASS_TABLES
from fog_learning.protocols.secure.ops import shamir
from fog_learning.protocols.secure.ops.encoding import Encoding, metric_names
from fog_learning.protocols.secure.ops.masks import GroupKeys, public_key
from fog_learning.protocols.secure.row_share import max_row_share, row_share_refusal
from fog_learning.strategies.update_checks import require_fit

ONLY_NONCE: Final = bytes(NONCE_BYTES)
LOST: Final = "it no longer has its update or its keys"
REOPENED: Final = (
    "it has already helped to unmask round {}, and a second sum could reveal an update. "
    "The newest checkpoint of {} and its replica were both lost; submit the job again"
)


class MemberBackend(ArrayBackend, Protocol):
    @property
    def examples(self) -> ExampleSet | None:
        """What the node tells the coordinator of its rows."""
        ...


class Vault(Struct, frozen=True):
    """A member's part in its newest attempt. Each step adds fields, and the last one leaves only its answer."""

    head: str = ""
    attempt: Attempt = (0, 0, 0, 0)
    opened: int = 0
    """The newest round for which the member has revealed shares."""
    offer: KeyOffer | None = None
    mask_secret: bytes = b""
    share_secret: bytes = b""
    seed: bytes = b""
    group: tuple[MemberKeys, ...] = ()
    sealed: SealedShares | None = None
    held: dict[int, bytes] = {}
    """Owner -> share of its mask key + share of its seed. The member has them once it has masked its update."""
    counted: tuple[int, ...] = ()
    revealed: RevealedShares | None = None


def answer_head(backend: MemberBackend, task: str, inputs: dict[str, Any], numbers: Arguments) -> OpResult:
    """result: the answer to a request, or `masked` for a MaskRequest. argument: (request, the OwnUpdate or None). weights, like: of that update.

    OpError for a request that would make the member break the protocol.
    """
    (request, update), log, secrets, head = inputs["argument"], inputs["log"], inputs["secrets"], str(numbers["head"])
    vault = before = load(log)
    if (declined := _refusal(vault, head, request, update)) is not None:
        return {"result": declined}, {}
    outputs: dict[str, Any]
    match request:
        case KeyRequest():
            if (head, request.attempt) != (vault.head, vault.attempt):
                vault = _with_keys(Vault(head, request.attempt, vault.opened), int(numbers["slot"]), update, backend.examples, secrets)
            outputs = {"result": vault.offer}
        case ShareRequest():
            vault = vault if vault.sealed else _with_shares(vault, request, secrets)
            outputs = {"result": vault.sealed}
        case MaskRequest():
            if vault.held:
                saved = saved_update(log)
                return {"result": Declined(request.attempt, "lost", LOST)} if saved is None else {"masked": Arrays.decode(saved)}, {}
            if "like" in inputs and secrets.max_row_share is not None:
                _check_row_share(vault, request, update.examples, secrets.max_row_share)
            require_fit(weights := inputs.get("weights", {}), like := inputs.get("like", Arrays()))
            encoding = Encoding(like, backend.untrained, request.scale, float(numbers["bound"]))
            encoded = encoding.encode(weights, update, np.random.default_rng(int.from_bytes(secrets.random(16))))
            vault = _with_masked(vault, request, encoded, secrets)
            outputs = {"masked": encoded}
        case _:
            vault = vault if vault.revealed else _with_revealed(vault, request)
            if vault.counted != request.counted:
                raise OpError("it has answered for another set of nodes, and a second answer would reveal an update")
            outputs = {"result": vault.revealed}
    if vault is not before and not store(log, vault, outputs.get("masked")):
        return {"result": Declined(request.attempt, "busy", "it cannot write to its disk; free some space, and the job will continue")}, {}
    return outputs, {}


def load(log: TaskLog) -> Vault:
    """An older entry never stands in for a damaged one, because it lacks an answer that may have left."""
    content = log.read(_newest(log))
    return Vault() if content is None else msgspec.msgpack.decode(content, type=Vault)


def saved_update(log: TaskLog) -> bytes | None:
    return log.read(_newest(log) - 1)


def store(log: TaskLog, vault: Vault, masked: Arrays | None) -> bool:
    number = _newest(log) + 2
    if stored := (masked is None or log.append(number - 1, masked.encode())) and log.append(number, msgspec.msgpack.encode(vault)):
        log.erase(number if masked is None else number - 1)
    return stored


def _newest(log: TaskLog) -> int:
    return max((number for number in log.numbers() if number % 2 == 0), default=0)


def _refusal(vault: Vault, head: str, request: Request, update: OwnUpdate | None) -> Declined | None:
    attempt = request.attempt
    has_update = update is not None and update.round == attempt[0]
    lost = Declined(attempt, "lost", LOST)
    if (head, attempt) == (vault.head, vault.attempt):
        if vault.offer is None:  # it has revealed its shares, so any other request is a late copy
            return None if isinstance(request, UnmaskRequest) else Declined(attempt, "busy", "it is past this step")
        # after a crash, the update may be another one than that whose metrics the head has counted
        fits = has_update and update is not None and (update.model, metric_names(update)) == (vault.offer.model, vault.offer.metrics)
        return lost if isinstance(request, MaskRequest) and not (vault.held or fits) else None
    if not isinstance(request, KeyRequest):
        return lost
    if attempt[0] <= vault.opened:
        return Declined(attempt, "opened", REOPENED.format(vault.opened, head))
    if head == vault.head and attempt[1:] < vault.attempt[1:]:
        return Declined(attempt, "failed", "it takes part in a later attempt")
    return None if has_update else lost


def _statement(job: str, attempt: Attempt, keys: MemberKeys) -> bytes:
    return b"foglearn keys for secure aggregation: " + msgspec.msgpack.encode((job, attempt, keys.slot, keys.mask_key, keys.share_key, keys.aes))


def _with_keys(vault: Vault, slot: int, update: OwnUpdate, examples: ExampleSet | None, secrets: NodeSecrets) -> Vault:
    mask_secret, share_secret, seed = (shamir.new_secret(secrets.random) for _ in range(3))
    keys = MemberKeys(slot, public_key(mask_secret), public_key(share_secret), secrets.aes)
    if secrets.keys is not None:
        keys = replace(keys, certificate=secrets.keys.certificate, signature=secrets.keys.sign(_statement(secrets.job, vault.attempt, keys)))
    metrics = metric_names(update)
    class_counts = examples.counts.get(slot, ()) if examples is not None and CLASS_TABLES.intersection(metrics) else ()
    classes = tuple(label for label, count in enumerate(class_counts[:MOST_CLASSES]) if count)
    offer = KeyOffer(vault.attempt, keys, metrics, update.model, classes)
    return replace(vault, offer=offer, mask_secret=mask_secret, share_secret=share_secret, seed=seed)


def _check_group(own: MemberKeys, request: ShareRequest, secrets: NodeSecrets) -> None:
    """Signatures keep a head from filling a group with members that it has made up."""
    group, nodes = request.group, set()
    if own not in group or not SMALLEST_GROUP <= len(group) == len({each.slot for each in group}):
        raise OpError(f"a group must have this node's keys, and at least {SMALLEST_GROUP} different slots")
    if (identity := secrets.keys) is None:
        return
    for keys in group:
        holder = identity.holder(keys.certificate)
        if (
            holder.kind != "node"
            or holder.name in nodes
            or not identity.is_signed(_statement(secrets.job, request.attempt, keys), keys.signature, holder)
        ):
            raise OpError(f"the keys of slot {keys.slot} are not signed by a node of its own")
        nodes.add(holder.name)


def _with_shares(vault: Vault, request: ShareRequest, secrets: NodeSecrets) -> Vault:
    assert vault.offer is not None
    _check_group(vault.offer.keys, request, secrets)
    keys = GroupKeys(secrets.job, vault.attempt, vault.offer.model, request.group).share_keys(vault.offer.keys.slot, vault.share_secret, sending=True)
    of_key, of_seed = (shamir.split(secret, keys, threshold(len(keys)), secrets.random) for secret in (vault.mask_secret, vault.seed))
    sealed = {holder: ChaCha20Poly1305(key).encrypt(ONLY_NONCE, of_key[holder] + of_seed[holder], None) for holder, key in keys.items()}
    return replace(vault, group=request.group, sealed=SealedShares(vault.attempt, sealed))


def _check_row_share(vault: Vault, request: MaskRequest, examples: int, limit: float) -> None:
    """Masking is the last step that a member can refuse to any effect, because the others can unmask a sum without it."""
    assert vault.offer is not None
    if request.examples.keys() != request.shares.keys():
        raise OpError(
            "its policy.secure_aggregation.max_row_share needs the rows of its group, and its head does not tell them; upgrade the head's agent"
        )
    other_rows = [rows for slot, rows in request.examples.items() if slot != vault.offer.keys.slot]
    if reason := row_share_refusal(max_row_share(examples, other_rows, threshold(len(vault.group))), limit):
        raise OpError(reason)


def _with_masked(vault: Vault, request: MaskRequest, encoded: Arrays, secrets: NodeSecrets) -> Vault:
    assert vault.offer is not None
    slot, keys, held = vault.offer.keys.slot, GroupKeys(secrets.job, vault.attempt, vault.offer.model, vault.group), {}
    share_keys = keys.share_keys(slot, vault.share_secret, sending=False)
    if not {slot} <= request.shares.keys() <= share_keys.keys() or len(request.shares) < threshold(len(vault.group)):
        raise OpError("too few members of its group are left to hide its update")
    for owner, sealed in request.shares.items():
        try:
            held[owner] = ChaCha20Poly1305(share_keys[owner]).decrypt(ONLY_NONCE, sealed, None)
        except InvalidTag:
            raise OpError(f"the shares of slot {owner} were altered") from None
    keys.apply([keys.own_mask(vault.seed, 1), *keys.pair_masks(slot, vault.mask_secret, held)], encoded)
    return replace(vault, held=held, mask_secret=b"", share_secret=b"", seed=b"")


def _with_revealed(vault: Vault, request: UnmaskRequest) -> Vault:
    assert vault.offer is not None
    counted = set(request.counted)
    if not {vault.offer.keys.slot} <= counted <= vault.held.keys() or len(counted) < threshold(len(vault.group)):
        raise OpError("the sum has too few members of its group to hide their updates")
    shares = {owner: both[shamir.SIZE :] if owner in counted else both[: shamir.SIZE] for owner, both in vault.held.items()}
    return Vault(vault.head, vault.attempt, vault.attempt[0], counted=request.counted, revealed=RevealedShares(vault.attempt, shares))
