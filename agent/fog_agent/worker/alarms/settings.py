"""Checks the settings that the coordinator sends for a worker's machines, and keeps the latest over a restart."""

from __future__ import annotations

import secrets
from collections.abc import Sequence

import msgspec

from fog_agent.shared.alarm_store import AlarmStore
from fog_agent.shared.pipe_frames import WorkerSetup
from fog_common.errors import FogError, WireError
from fog_common.identity.interfaces import CertificateHolder, IdentityKeys
from fog_common.wire.serving.alarms import SignedSettings, WatchSettings, settings_digest
from fog_common.wire.types import decode_checked

_decoder = msgspec.msgpack.Decoder(WatchSettings)


class HeldSettings:
    """`restore` and `save` raise a FogError if the disk fails."""

    def __init__(self, setup: WorkerSetup, model: str, store: AlarmStore) -> None:
        self.current = WatchSettings()
        self.revoked: Sequence[str] = ()
        self.challenge = secrets.token_hex(12)
        self.problem = ""
        self.keys: IdentityKeys | None = None
        self.signer: CertificateHolder | None = None
        """The coordinator, once it has signed some."""
        self._content = b""
        self._setup, self._store, self._fact = setup, store, f"settings of {model}"

    @property
    def digest(self) -> str:
        return settings_digest(self._content)

    def restore(self) -> None:
        self.revoked = self._store.fact("revoked", list[str]) or ()
        self._use(self._store.fact(self._fact, bytes) or b"")

    def save(self) -> None:
        self._store.set_facts({self._fact: self._content, "revoked": self.revoked})

    def take(self, settings: SignedSettings) -> bool:
        """Return whether they are the current ones from now on."""
        if (settings.job, settings.challenge) != (self._setup.job, self.challenge):
            return False
        try:
            self._verify(settings)
            self._use(settings.content)
        except FogError as error:
            self.problem = f"it refuses the settings of its machines: {error}"
            return False
        self.revoked, self.challenge, self.problem = settings.revoked, secrets.token_hex(12), ""
        return True

    def _use(self, content: bytes) -> None:
        self.current = decode_checked(_decoder, content, "the settings") if content else WatchSettings()
        self._content = content

    def _verify(self, settings: SignedSettings) -> None:
        if self._setup.identity is None:
            return
        from fog_common.identity.keyring import Keyring

        keys = Keyring.read(self._setup.identity)
        signer = keys.verify_certificate(settings.certificate) if settings.certificate else None
        content = settings.bytes_to_sign(self._setup.node)
        if not (
            signer and signer.kind == "coordinator" and keys.is_valid_signature(content, settings.signature, signer)
        ):
            raise WireError(
                "the coordinator has not signed them; check its `identity`, and who can write to the broker"
            )
        self.keys, self.signer = keys, signer
