"""Which tables a worker believes, and the key of a sealed job (ADR 37). Pure: the shell reads the node's keys."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_agent.shared.pipe_frames import WorkerSetup
from fog_common.compat.version import VERSION
from fog_common.errors import ConfigError, FogError, WireError
from fog_common.identity.interfaces import Keys
from fog_common.sealing.sealer import Sealer, job_key
from fog_common.sealing.signed_tables import WRAPPING, check_grant, digest_of, terms_of
from fog_common.sealing.vocabulary import KEY_WRAPPING, opened_inputs, sealed_examples
from fog_common.wire import topics
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.data.inputs import ExampleSet, Inputs
from fog_common.wire.security.job_key import KeyGrant
from fog_common.wire.versions import SEALS_SINCE

EARLIER_S: Final = 60.0
"""Time for which frames under the job's former key still count, because the members are not told of a new one at the same moment."""
CHALLENGE_BYTES: Final = 12
UNSEALED: Final = (
    "the job is not sealed, and this node accepts only sealed jobs: submit it to a coordinator that has `identity` and no `insecure: true`, "
    f"or set `broker.insecure: true` in the agent's configuration (it has foglearn {VERSION}; a coordinator before {SEALS_SINCE} seals "
    "nothing)"
)
ReadKeys = Callable[[], Keys]
"""Reads the node's keys. ConfigError if it cannot."""


class TableTrust:
    def __init__(self, setup: WorkerSetup, read_keys: ReadKeys | None) -> None:
        """read_keys: None on a node without an identity."""
        self._setup, self._read_keys = setup, read_keys
        self.sealer: Sealer | None = None
        """None for a job that is not sealed."""
        self.challenge = ""
        """See WorkerState.challenge."""
        self.problems: tuple[str, ...] = ()
        """Why the last table was not believed, for a person."""
        self._believed: DesiredJob | None = None
        self._taken = (b"", "")
        """(wrapped key, cipher) that the sealer has."""
        self.keys: Keys | None = None
        """The node's, in a sealed job."""
        self._digested: tuple[tuple[object, ...], bytes] = ((), b"")
        self._opened: tuple[Inputs | None, Inputs | None] = (None, None)
        """(as told, with the words)"""
        self._sealed: tuple[object, ExampleSet | None] = (None, None)
        """((examples, coordinator's certificate), sealed for it)"""

    def believes(self, now: float, table: DesiredJob) -> bool:
        """Whether the worker may act on the table; if so, its key is the sealer's, unless the table may be older than this worker."""
        before = self._believed
        try:
            if before is not None and (before.grant is None) != (table.grant is None):
                raise WireError("a running job cannot change between sealed and not sealed")
            if table.grant is not None:
                if before is not None and table.placement.view < before.placement.view:
                    return False  # a removed member may know its key
                self._take(now, table, table.grant)
            elif self._read_keys is not None and not self._setup.broker.insecure:
                raise ConfigError(UNSEALED)
        except FogError as error:
            self.problems = (f"a table of the job is refused: {error}" if isinstance(error, WireError) else str(error),)
            return False
        self._believed, self.problems = table, ()
        return True

    def _take(self, now: float, table: DesiredJob, grant: KeyGrant) -> None:
        setup, before = self._setup, self._believed
        if self._read_keys is None:
            raise ConfigError(f"the job is sealed, and this node has no `identity`; `fogctl enroll {setup.node}` prints the line that makes one")
        if table.job != setup.job or (before is not None and before.submitted_at != table.submitted_at):
            raise WireError("it belongs to another job")
        is_new = (grant.wrapped, grant.cipher) != self._taken
        keys = self._read_keys() if is_new or self.keys is None else self.keys  # the node may have another certificate by now
        if (terms := terms_of(table)) != self._digested[0]:
            self._digested = (terms, digest_of(terms))
        check_grant(keys, self._digested[1], table, grant)
        key = job_key(keys.primitives, keys.unwrap(grant.wrapped, WRAPPING)) if is_new else None
        if self.sealer is None:
            self.sealer = Sealer(keys.primitives, setup.node, f"{topics.BULK}~{setup.job}", setup.incarnation)
            self.challenge = keys.primitives.random(CHALLENGE_BYTES).hex()
        if key is not None and (self.sealer.has_key or grant.challenge == self.challenge):  # later tables are ordered by their views
            self.sealer.use(key, grant.cipher, now + EARLIER_S)
            self._taken = (grant.wrapped, grant.cipher)
        if table.inputs is not None and table.inputs.vocabulary is not UNSET and table.inputs != self._opened[0]:
            self._opened = table.inputs, opened_inputs(keys.primitives, keys.unwrap(grant.vocabulary_key or b"", KEY_WRAPPING), table.inputs)
        self.keys = keys

    def opened(self, table: DesiredJob) -> DesiredJob:
        """A table that was believed, with its vocabulary in the clear."""
        return replace(table, inputs=self._opened[1]) if table.inputs is not None and table.inputs == self._opened[0] else table

    def sealed(self, examples: ExampleSet | None) -> ExampleSet | None:
        """The examples as a heartbeat may carry them: in a sealed job only the coordinator can read their words."""
        table, keys = self._believed, self.keys
        if examples is None or table is None or table.grant is None or keys is None or all(each.kind != "word" for each in examples.columns or ()):
            return examples
        if (told := (examples, table.grant.certificate)) != self._sealed[0]:
            self._sealed = told, sealed_examples(keys, keys.holder(table.grant.certificate), (table.job, table.submitted_at), examples)
        return self._sealed[1]
