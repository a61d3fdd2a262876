"""Decides whether a worker trusts a desired job, and installs the key of a sealed job (ADR 37).

The desired job is the coordinator's description of a job and its placement, that is, which node runs which task.
Messages for users call it the job's table. A job is *sealed* if its frames (the MQTT payloads between its nodes) are
encrypted end to end. Its desired job then carries a *grant*: the job's key, wrapped (encrypted) for this node and
signed by the coordinator.

This module does no I/O. The caller supplies the function that reads the node's keys.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_agent.shared.pipe_frames import WorkerSetup
from fog_common.errors import ConfigError, FogError, WireError
from fog_common.identity.interfaces import IdentityKeys
from fog_common.sealing.sealer import Sealer, job_key
from fog_common.sealing.signed_tables import JOB_KEY_CONTEXT, check_grant, fields_digest, signed_fields
from fog_common.sealing.vocabulary import VOCABULARY_KEY_CONTEXT, open_input_vocabulary, seal_example_vocabulary
from fog_common.wire import topics
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.data.inputs import ExampleSummary, Inputs
from fog_common.wire.security.job_key import KeyGrant

OLD_KEY_GRACE_S: Final = 60.0
"""How long frames under the job's previous key are still accepted. Nodes do not all get a new key at once."""
CHALLENGE_BYTES: Final = 12
UNSEALED_JOB_ERROR: Final = (
    "the job is not sealed, and this node accepts only sealed jobs: "
    "submit it to a coordinator that has `identity` and no `insecure: true`, or set `broker.insecure: true` in the "
    "agent's configuration"
)
ReadKeys = Callable[[], IdentityKeys]
"""A function that reads the node's keys, or raises ConfigError."""


class DesiredJobVerifier:
    """Verifies each desired job that one worker receives, and holds the cryptographic state that results."""

    def __init__(self, setup: WorkerSetup, read_keys: ReadKeys | None) -> None:
        """`read_keys` is None on a node without an identity, that is, without private keys and a certificate."""
        self._setup = setup
        self._read_keys = read_keys
        self.sealer: Sealer | None = None
        """Encrypts and decrypts the job's frames. It is None if the job is not sealed."""
        self.challenge = ""
        """A random value that a grant must repeat to prove that it is fresh. The worker's reports carry it."""
        self.problems: tuple[str, ...] = ()
        """Why the last desired job was rejected, as a message for the user."""
        self._accepted: DesiredJob | None = None
        self._installed_key = (b"", "")
        """The wrapped key and the cipher that the sealer uses now."""
        self.keys: IdentityKeys | None = None
        """The node's keys, if the job is sealed."""
        self._signed_fields: tuple[object, ...] = ()
        """The fields of the last desired job that its signature covers."""
        self._signed_fields_digest = b""
        self._unsealed_inputs_cache: tuple[Inputs | None, Inputs | None] = (None, None)
        """The description of the model's inputs as it was received, and the same with its vocabulary decrypted.

        The vocabulary lists the words that occur in the text columns of the training data.
        """
        self._sealed_examples_cache: tuple[object, ExampleSummary | None] = (None, None)
        """The last pair of example summary and coordinator certificate, and the summary sealed for it."""

    def accept(self, now: float, desired: DesiredJob) -> bool:
        """Verify a desired job, and return whether the worker may act on it.

        If so, its key is installed in the sealer, unless the desired job could be a replay from before this worker
        started.
        """
        previous = self._accepted
        try:
            if previous is not None and (previous.grant is None) != (desired.grant is None):
                raise WireError("a running job cannot change between sealed and not sealed")
            if desired.grant is not None:
                if previous is not None and desired.placement.view < previous.placement.view:
                    return False  # an outdated placement, whose key a removed node may know
                self._verify_and_install_key(now, desired, desired.grant)
            elif self._read_keys is not None and not self._setup.broker.insecure:
                raise ConfigError(UNSEALED_JOB_ERROR)
        except FogError as error:
            self.problems = (f"a table of the job is refused: {error}" if isinstance(error, WireError) else str(error),)
            return False
        self._accepted = desired
        self.problems = ()
        return True

    def _verify_and_install_key(self, now: float, desired: DesiredJob, grant: KeyGrant) -> None:
        setup = self._setup
        previous = self._accepted
        if self._read_keys is None:
            raise ConfigError(
                "the job is sealed, and this node has no `identity`; "
                f"`fogctl enroll {setup.node}` prints the line that makes one"
            )
        if desired.job != setup.job or (previous is not None and previous.submitted_at != desired.submitted_at):
            raise WireError("it belongs to another job")
        is_new_key = (grant.wrapped, grant.cipher) != self._installed_key
        # Read the keys again for a new job key, because the node may have a new certificate by now.
        keys = self._read_keys() if is_new_key or self.keys is None else self.keys
        fields = signed_fields(desired)
        if fields != self._signed_fields:
            self._signed_fields_digest = fields_digest(fields)
            self._signed_fields = fields
        check_grant(keys, self._signed_fields_digest, desired, grant)
        key = job_key(keys.primitives, keys.unwrap(grant.wrapped, JOB_KEY_CONTEXT)) if is_new_key else None
        if self.sealer is None:
            # The sealer's endpoint is this node, the last level of the worker's MQTT topics, and the number that tells
            # this worker process from earlier ones.
            self.sealer = Sealer(keys.primitives, setup.node, f"{topics.BULK}~{setup.job}", setup.incarnation)
            self.challenge = keys.primitives.random_bytes(CHALLENGE_BYTES).hex()
        # Only the first key must answer the challenge. After that, `accept` rejects replays by their view number.
        if key is not None and (self.sealer.has_key or grant.challenge == self.challenge):
            self.sealer.set_key(key, grant.cipher, now + OLD_KEY_GRACE_S)
            self._installed_key = (grant.wrapped, grant.cipher)
        inputs = desired.inputs
        cached_inputs, _ = self._unsealed_inputs_cache
        if inputs is not None and inputs.vocabulary is not UNSET and inputs != cached_inputs:
            vocabulary_key = keys.unwrap(grant.vocabulary_key or b"", VOCABULARY_KEY_CONTEXT)
            self._unsealed_inputs_cache = (inputs, open_input_vocabulary(keys.primitives, vocabulary_key, inputs))
        self.keys = keys

    def unseal_inputs(self, desired: DesiredJob) -> DesiredJob:
        """Return an accepted desired job with the vocabulary of its inputs decrypted."""
        sealed_inputs, unsealed_inputs = self._unsealed_inputs_cache
        if desired.inputs is not None and desired.inputs == sealed_inputs:
            return replace(desired, inputs=unsealed_inputs)
        return desired

    def seal_examples(self, examples: ExampleSummary | None) -> ExampleSummary | None:
        """Return the summary of the node's training examples in the form that a heartbeat may carry.

        In a sealed job, the words of its text columns are encrypted so that only the coordinator can read them.
        """
        desired = self._accepted
        keys = self.keys
        if examples is None or desired is None or desired.grant is None or keys is None:
            return examples
        if all(column.kind != "word" for column in examples.columns or ()):
            return examples
        cache_key = (examples, desired.grant.certificate)
        last_cache_key, sealed = self._sealed_examples_cache
        if cache_key != last_cache_key:
            coordinator = keys.verify_certificate(desired.grant.certificate)
            sealed = seal_example_vocabulary(keys, coordinator, (desired.job, desired.submitted_at), examples)
            self._sealed_examples_cache = (cache_key, sealed)
        return sealed
