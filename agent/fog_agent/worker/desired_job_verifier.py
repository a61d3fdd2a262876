"""Which tables a worker believes, and the key of a sealed job (ADR 37). Pure: the shell reads the node's keys."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_agent.shared.pipe_frames import WorkerSetup
from fog_common.compat.version import VERSION
from fog_common.errors import ConfigError, FogError, WireError
from fog_common.identity.interfaces import IdentityKeys
from fog_common.sealing.sealer import Sealer, job_key
from fog_common.sealing.signed_tables import JOB_KEY_CONTEXT, check_grant, fields_digest, signed_fields
from fog_common.sealing.vocabulary import VOCABULARY_KEY_CONTEXT, open_input_vocabulary, seal_example_vocabulary
from fog_common.wire import topics
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.data.inputs import ExampleSummary, Inputs
from fog_common.wire.security.job_key import KeyGrant
from fog_common.wire.versions import MIN_VERSION_FOR_SEALING

OLD_KEY_GRACE_S: Final = 60.0
"""Time for which frames under the job's former key still count, because the members are not told of a new one at the same moment."""
CHALLENGE_BYTES: Final = 12
UNSEALED_JOB_ERROR: Final = (
    "the job is not sealed, and this node accepts only sealed jobs: submit it to a coordinator that has `identity` and no `insecure: true`, "
    f"or set `broker.insecure: true` in the agent's configuration (it has foglearn {VERSION}; a coordinator before {MIN_VERSION_FOR_SEALING} seals "
    "nothing)"
)
ReadKeys = Callable[[], IdentityKeys]
"""Reads the node's keys. ConfigError if it cannot."""


class DesiredJobVerifier:
    def __init__(self, setup: WorkerSetup, read_keys: ReadKeys | None) -> None:
        """read_keys: None on a node without an identity."""
        self._setup, self._read_keys = setup, read_keys
        self.sealer: Sealer | None = None
        """None for a job that is not sealed."""
        self.challenge = ""
        """See WorkerState.challenge."""
        self.problems: tuple[str, ...] = ()
        """Why the last table was not believed, for a person."""
        self._accepted: DesiredJob | None = None
        self._installed_key = (b"", "")
        """(wrapped key, cipher) that the sealer has."""
        self.keys: IdentityKeys | None = None
        """The node's, in a sealed job."""
        self._terms_and_digest: tuple[tuple[object, ...], bytes] = ((), b"")
        self._unsealed_inputs_cache: tuple[Inputs | None, Inputs | None] = (None, None)
        """(as told, with the words)"""
        self._sealed_examples_cache: tuple[object, ExampleSummary | None] = (None, None)
        """((examples, coordinator's certificate), sealed for it)"""

    def accept(self, now: float, desired: DesiredJob) -> bool:
        """Whether the worker may act on the table; if so, its key is the sealer's, unless the table may be older than this worker."""
        previous = self._accepted
        try:
            if previous is not None and (previous.grant is None) != (desired.grant is None):
                raise WireError("a running job cannot change between sealed and not sealed")
            if desired.grant is not None:
                if previous is not None and desired.placement.view < previous.placement.view:
                    return False  # a removed member may know its key
                self._verify_and_install_key(now, desired, desired.grant)
            elif self._read_keys is not None and not self._setup.broker.insecure:
                raise ConfigError(UNSEALED_JOB_ERROR)
        except FogError as error:
            self.problems = (f"a table of the job is refused: {error}" if isinstance(error, WireError) else str(error),)
            return False
        self._accepted, self.problems = desired, ()
        return True

    def _verify_and_install_key(self, now: float, desired: DesiredJob, grant: KeyGrant) -> None:
        setup, previous = self._setup, self._accepted
        if self._read_keys is None:
            raise ConfigError(
                f"the job is sealed, and this node has no `identity`; `fogctl enroll {setup.node}` prints the line that makes one"
            )
        if desired.job != setup.job or (previous is not None and previous.submitted_at != desired.submitted_at):
            raise WireError("it belongs to another job")
        is_new_key = (grant.wrapped, grant.cipher) != self._installed_key
        keys = (
            self._read_keys() if is_new_key or self.keys is None else self.keys
        )  # the node may have another certificate by now
        if (terms := signed_fields(desired)) != self._terms_and_digest[0]:
            self._terms_and_digest = (terms, fields_digest(terms))
        check_grant(keys, self._terms_and_digest[1], desired, grant)
        key = job_key(keys.primitives, keys.unwrap(grant.wrapped, JOB_KEY_CONTEXT)) if is_new_key else None
        if self.sealer is None:
            self.sealer = Sealer(keys.primitives, setup.node, f"{topics.BULK}~{setup.job}", setup.incarnation)
            self.challenge = keys.primitives.random_bytes(CHALLENGE_BYTES).hex()
        if key is not None and (
            self.sealer.has_key or grant.challenge == self.challenge
        ):  # later tables are ordered by their views
            self.sealer.set_key(key, grant.cipher, now + OLD_KEY_GRACE_S)
            self._installed_key = (grant.wrapped, grant.cipher)
        if (
            desired.inputs is not None
            and desired.inputs.vocabulary is not UNSET
            and desired.inputs != self._unsealed_inputs_cache[0]
        ):
            self._unsealed_inputs_cache = (
                desired.inputs,
                open_input_vocabulary(
                    keys.primitives, keys.unwrap(grant.vocabulary_key or b"", VOCABULARY_KEY_CONTEXT), desired.inputs
                ),
            )
        self.keys = keys

    def unseal_inputs(self, desired: DesiredJob) -> DesiredJob:
        """A table that was believed, with its vocabulary in the clear."""
        return (
            replace(desired, inputs=self._unsealed_inputs_cache[1])
            if desired.inputs is not None and desired.inputs == self._unsealed_inputs_cache[0]
            else desired
        )

    def seal_examples(self, examples: ExampleSummary | None) -> ExampleSummary | None:
        """The examples as a heartbeat may carry them: in a sealed job only the coordinator can read their words."""
        desired, keys = self._accepted, self.keys
        if (
            examples is None
            or desired is None
            or desired.grant is None
            or keys is None
            or all(each.kind != "word" for each in examples.columns or ())
        ):
            return examples
        if (cache_key := (examples, desired.grant.certificate)) != self._sealed_examples_cache[0]:
            self._sealed_examples_cache = (
                cache_key,
                seal_example_vocabulary(
                    keys,
                    keys.verify_certificate(desired.grant.certificate),
                    (desired.job, desired.submitted_at),
                    examples,
                ),
            )
        return self._sealed_examples_cache[1]
