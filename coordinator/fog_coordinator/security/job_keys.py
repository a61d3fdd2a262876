"""The keys of sealed jobs, and the nodes that may have them (ADR 37). Pure.

No key is in the journal. Each process of the coordinator has keys of its own, so that neither a lost nor a restored journal can bring back
a key that a removed node knows. Within a process a job gets a new key, under a new view, whenever a member is lost.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.crypto.cipher import cipher_for
from fog_common.errors import WireError
from fog_common.identity.interfaces import Holder, Keys
from fog_common.ids import COORDINATOR
from fog_common.sealing.sealer import FrameKey, Sealer, job_key, user_key
from fog_common.sealing.signed_tables import USER_WRAPPING, WRAPPING, statement
from fog_common.sealing.vocabulary import KEY_WRAPPING, opened_inputs, sealed_inputs, vocabulary_key, with_words, words_of
from fog_common.wire import topics
from fog_common.wire.api.inference import IngressKey
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.security.job_key import KeyGrant
from fog_common.wire.types import CipherName
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.nodes.node import Node


def key_holder(node: Node | None) -> Holder | None:
    """The certificate for which a job's key may be wrapped; None: the node gets no key."""
    return None if node is None or node.shut else node.holder


@dataclass(slots=True)
class KeyEpoch:
    """One key of a job."""

    number: int
    key: FrameKey
    cipher: CipherName = "chacha20-poly1305"
    members: dict[str, Holder] = field(default_factory=dict)
    wrapped: dict[str, bytes] = field(default_factory=dict)
    """Member -> the key for it, once it was told."""
    vocabulary_keys: dict[str, bytes] = field(default_factory=dict)
    """As `wrapped`, of the key of the job's vocabulary."""
    told_view: int = -1
    """Newest view of the job under which a member was told."""


class JobKeys:
    """The current key of each sealed job, and its wrapped copies for the job's nodes."""

    def __init__(self, nonce: str, keys: Keys | None) -> None:
        """nonce: of this process. keys: without them no node has a holder, and so no job has members."""
        self._nonce, self._keys = nonce, keys
        self._epochs: dict[str, KeyEpoch] = {}
        self._sealers: dict[str, Sealer] = {}
        self._made = 0

    def of(self, job: Job) -> KeyEpoch | None:
        """None for a job that is not sealed, or has had no nodes in this process."""
        return self._epochs.get(job.id)

    def note_members(self, job: Job, nodes: Collection[Node]) -> list[str]:
        """These nodes belong to the job from now on, and each has a `key_holder`. Returns the lost members, because of which the key is new."""
        members = {node.node: holder for node in nodes if (holder := key_holder(node)) is not None}
        before = self._epochs.get(job.id)
        lost = [] if before is None else sorted(name for name, holder in before.members.items() if not _is_same(holder, members.get(name)))
        if self._keys is None:
            return []
        epoch = self._epochs[job.id] = self._new(job, self._keys) if before is None or lost else before
        epoch.members, epoch.cipher = members, cipher_for(node.profile.aes for node in nodes)
        self._sealer(job, self._keys).use(epoch.key, epoch.cipher)
        return lost

    def is_outdated(self, job: Job, name: str, node: Node | None) -> bool:
        """Whether a node of the job has got or lost the right to its key since the members were noted."""
        epoch = self.of(job)
        return not _is_same(epoch.members.get(name) if epoch is not None else None, key_holder(node))

    def grant(self, job: Job, node: str, challenge: str) -> KeyGrant:
        """The key for a member, unsigned."""
        assert self._keys is not None
        epoch = self._epochs[job.id]
        if node not in epoch.wrapped:
            epoch.wrapped[node] = self._keys.wrap(epoch.key.secret, epoch.members[node], WRAPPING)
        epoch.told_view = job.view
        if node not in epoch.vocabulary_keys and job.inputs is not None and any(words_of(job.inputs)):
            epoch.vocabulary_keys[node] = self._keys.wrap(vocabulary_key(self._keys, (job.id, job.submitted_at)), epoch.members[node], KEY_WRAPPING)
        return KeyGrant(epoch.cipher, epoch.wrapped[node], self._keys.certificate, challenge, vocabulary_key=epoch.vocabulary_keys.get(node, UNSET))

    def told_inputs(self, job: Job) -> Inputs | None:
        """The job's inputs for its tables, in which the words of a sealed job are encrypted."""
        if not job.sealed or job.inputs is None or not any(words_of(job.inputs)):
            return job.inputs
        if self._keys is None:
            return with_words(job.inputs, None)
        return sealed_inputs(self._keys.primitives, vocabulary_key(self._keys, (job.id, job.submitted_at)), job.inputs)

    def opened(self, table: DesiredJob) -> Inputs | None:
        """Undo `told_inputs`. WireError unless a coordinator with this private key has made the table."""
        if table.inputs is None or table.inputs.vocabulary is UNSET:
            return table.inputs
        if self._keys is None:
            raise WireError("the coordinator has no identity", "wrong_seal")
        return opened_inputs(self._keys.primitives, vocabulary_key(self._keys, (table.job, table.submitted_at)), table.inputs)

    def signed(self, table: DesiredJob, digest: bytes, node: str, grant: KeyGrant) -> KeyGrant:
        """digest: of the table's terms."""
        assert self._keys is not None
        return replace(grant, signature=self._keys.sign(statement(digest, table, node, grant)))

    def name_of(self, job: Job) -> str:
        """As in InferenceTarget.key."""
        return self._epochs[job.id].key.name.hex() if job.id in self._epochs else ""

    def of_user(self, job: Job, user: Holder) -> IngressKey:
        """The key of an ingress user of a job that has members."""
        assert self._keys is not None
        epoch = self._epochs[job.id]
        return IngressKey(epoch.cipher, self._keys.wrap(user_key(self._keys.primitives, epoch.key, user.name).secret, user, USER_WRAPPING))

    def sealer(self, job: Job) -> Sealer | None:
        """The coordinator's own, for the job's result; None if it has no identity."""
        return None if self._keys is None else self._sealer(job, self._keys)

    def forget(self, job: Job) -> None:
        self._epochs.pop(job.id, None)
        self._sealers.pop(job.id, None)

    def _new(self, job: Job, keys: Keys) -> KeyEpoch:
        self._made += 1
        return KeyEpoch(self._made, job_key(keys.primitives, keys.secret(f"key {self._made} of process {self._nonce}: {job.id} {job.submitted_at}")))

    def _sealer(self, job: Job, keys: Keys) -> Sealer:
        if job.id not in self._sealers:
            self._sealers[job.id] = Sealer(keys.primitives, COORDINATOR, f"{topics.BULK}~{job.id}", 0)
        return self._sealers[job.id]


def _is_same(one: Holder | None, other: Holder | None) -> bool:
    """A renewed certificate of the same key is the same."""
    return (one and one.public_key) == (other and other.public_key)
