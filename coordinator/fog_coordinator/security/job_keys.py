"""The keys of sealed (end-to-end encrypted) jobs, and the nodes that may have them. This module does no I/O.

No key is in the journal. Each coordinator process derives its own keys, so neither a lost nor a restored journal can
bring back a key that a removed node knows. Within a process, a job gets a new key and a new view whenever it loses a
member, a node that may have the key. The design is in docs/design/adr/0037-each-job-is-sealed-with-one-shared-key.md.

A job's table is the DesiredJob that tells a node what to run. Its vocabulary is the words in the description of the
model's inputs, such as class names, which are encrypted with a separate key. To wrap a key means to encrypt it for one
certificate, and a grant is the part of a table that carries the wrapped keys.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.crypto.cipher import choose_cipher
from fog_common.errors import WireError
from fog_common.identity.interfaces import CertificateHolder, IdentityKeys
from fog_common.ids import COORDINATOR
from fog_common.sealing.sealer import FrameKey, Sealer, job_key, user_key
from fog_common.sealing.signed_tables import JOB_KEY_CONTEXT, USER_KEY_CONTEXT, grant_bytes_to_sign
from fog_common.sealing.vocabulary import (
    VOCABULARY_KEY_CONTEXT,
    open_input_vocabulary,
    seal_input_vocabulary,
    vocabulary_key,
    vocabulary_of,
    with_vocabulary,
)
from fog_common.wire import topics
from fog_common.wire.api.inference import IngressKey
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.security.job_key import KeyGrant
from fog_common.wire.types import CipherName
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node


def key_recipient(node: Node | None) -> CertificateHolder | None:
    """Return the certificate for which a job's key may be wrapped, or None if the node must not get a key."""
    return None if node is None or node.exclusion_reason else node.certificate_holder


@dataclass(slots=True)
class KeyEpoch:
    """One key of a job, with the nodes that may have it."""

    number: int
    key: FrameKey
    cipher: CipherName = "chacha20-poly1305"
    members: dict[str, CertificateHolder] = field(default_factory=dict)
    wrapped_keys: dict[str, bytes] = field(default_factory=dict)
    """The key, wrapped for each member that has been granted it."""
    vocabulary_keys: dict[str, bytes] = field(default_factory=dict)
    """The key of the job's vocabulary, wrapped in the same way."""
    last_granted_view: int = -1
    """The newest view of the job in which a member was granted the key."""


class JobKeys:
    """The current key of each sealed job, and its wrapped copies for the job's nodes."""

    def __init__(self, nonce: str, keys: IdentityKeys | None) -> None:
        """Start without job keys. `nonce` identifies this process. Without `keys`, no job has members."""
        self._nonce = nonce
        self._keys = keys
        self._epochs: dict[str, KeyEpoch] = {}
        self._sealers: dict[str, Sealer] = {}
        self._epoch_count = 0

    def epoch_of(self, job: Job) -> KeyEpoch | None:
        """Return the job's current key, or None if the job is not sealed or has had no nodes in this process."""
        return self._epochs.get(job.id)

    def set_members(self, job: Job, nodes: Collection[Node]) -> list[str]:
        """Make these nodes, each of which has a `key_recipient`, the job's members.

        Return the members that were lost. If there are any, the job has a new key.
        """
        if self._keys is None:
            return []
        members = {node.node: holder for node in nodes if (holder := key_recipient(node))}
        previous = self._epochs.get(job.id)
        previous_members = previous.members if previous else {}
        lost_members = sorted(
            name
            for name, certificate_holder in previous_members.items()
            if not _has_same_public_key(certificate_holder, members.get(name))
        )
        epoch = self._new_epoch(job, self._keys) if previous is None or lost_members else previous
        self._epochs[job.id] = epoch
        epoch.members = members
        epoch.cipher = choose_cipher(node.profile.aes for node in nodes)
        self._sealer(job, self._keys).set_key(epoch.key, epoch.cipher)
        return lost_members

    def is_outdated(self, job: Job, name: str, node: Node | None) -> bool:
        """Whether a node has gained or lost the right to the job's key since the last `set_members`."""
        epoch = self.epoch_of(job)
        return not _has_same_public_key(epoch.members.get(name) if epoch else None, key_recipient(node))

    def grant(self, job: Job, node: str, challenge: str) -> KeyGrant:
        """Return the job's key wrapped for a member. The grant is not signed yet.

        `challenge` comes from the node, and is sent back to show that the grant is fresh.
        """
        assert self._keys is not None
        epoch = self._epochs[job.id]
        if node not in epoch.wrapped_keys:
            epoch.wrapped_keys[node] = self._keys.wrap(epoch.key.secret, epoch.members[node], JOB_KEY_CONTEXT)
        epoch.last_granted_view = job.view
        if node not in epoch.vocabulary_keys and job.inputs is not None and any(vocabulary_of(job.inputs)):
            epoch.vocabulary_keys[node] = self._keys.wrap(
                vocabulary_key(self._keys, (job.id, job.submitted_at)), epoch.members[node], VOCABULARY_KEY_CONTEXT
            )
        return KeyGrant(
            epoch.cipher,
            epoch.wrapped_keys[node],
            self._keys.certificate,
            challenge,
            vocabulary_key=epoch.vocabulary_keys.get(node, UNSET),
        )

    def inputs_for_table(self, job: Job) -> Inputs | None:
        """Return the job's inputs as its tables carry them, with the vocabulary encrypted if the job is sealed."""
        if not job.sealed or job.inputs is None or not any(vocabulary_of(job.inputs)):
            return job.inputs
        if self._keys is None:
            return with_vocabulary(job.inputs, None)
        return seal_input_vocabulary(
            self._keys.primitives, vocabulary_key(self._keys, (job.id, job.submitted_at)), job.inputs
        )

    def decrypt_inputs(self, table: DesiredJob) -> Inputs | None:
        """Undo `inputs_for_table`. Raise WireError unless a coordinator with this private key has made the table."""
        if table.inputs is None or table.inputs.vocabulary is UNSET:
            return table.inputs
        if self._keys is None:
            raise WireError("the coordinator has no identity", "wrong_seal")
        return open_input_vocabulary(
            self._keys.primitives, vocabulary_key(self._keys, (table.job, table.submitted_at)), table.inputs
        )

    def sign_grant(self, table: DesiredJob, digest: bytes, node: str, grant: KeyGrant) -> KeyGrant:
        """Return the grant with the coordinator's signature. `digest` is the hash of the table's signed fields."""
        assert self._keys is not None
        return replace(grant, signature=self._keys.sign(grant_bytes_to_sign(digest, table, node, grant)))

    def key_name(self, job: Job) -> str:
        """Return the id of the job's current key, as inference clients are told it, or '' if the job has none."""
        return self._epochs[job.id].key.key_id.hex() if job.id in self._epochs else ""

    def ingress_key(self, job: Job, user: CertificateHolder) -> IngressKey:
        """Return the wrapped key with which a user sends inference requests to the job. The job must have members."""
        assert self._keys is not None
        epoch = self._epochs[job.id]
        key = user_key(self._keys.primitives, epoch.key, user.name)
        return IngressKey(epoch.cipher, self._keys.wrap(key.secret, user, USER_KEY_CONTEXT))

    def sealer(self, job: Job) -> Sealer | None:
        """Return the object that decrypts the job's result, or None if the coordinator has no keys of its own."""
        return None if self._keys is None else self._sealer(job, self._keys)

    def forget(self, job: Job) -> None:
        self._epochs.pop(job.id, None)
        self._sealers.pop(job.id, None)

    def _new_epoch(self, job: Job, keys: IdentityKeys) -> KeyEpoch:
        self._epoch_count += 1
        secret = keys.derive_secret(f"key {self._epoch_count} of process {self._nonce}: {job.id} {job.submitted_at}")
        return KeyEpoch(self._epoch_count, job_key(keys.primitives, secret))

    def _sealer(self, job: Job, keys: IdentityKeys) -> Sealer:
        if job.id not in self._sealers:
            # The last two arguments are the last level of the job's MQTT inbox topic, and the process's restart number.
            self._sealers[job.id] = Sealer(keys.primitives, COORDINATOR, f"{topics.BULK}~{job.id}", 0)
        return self._sealers[job.id]


def _has_same_public_key(one: CertificateHolder | None, other: CertificateHolder | None) -> bool:
    """Whether both have the same public key, as a certificate and its renewal may, or both are None."""
    return one.public_key == other.public_key if one and other else one is other
