"""The coordinator's keys, as the core knows them. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from fog_common.errors import WireError
from fog_common.identity.interfaces import Holder, HolderKind, Issuer, Keys


@dataclass(frozen=True, slots=True)
class Credentials:
    keys: Keys | None = None
    """None: the configuration has no `identity:`."""
    issuer: Issuer | None = None
    """None: it has no `ca_key:`."""
    insecure: bool = False
    """The configuration says `insecure: true`."""
    dynamic_security: bool = False
    """The broker is a mosquitto whose users the coordinator may change."""
    password_port: int = 0
    """Of the broker's listener for one-time users."""
    fleet: str = "main"
    """Whose topics those users get."""
    rabbitmq: bool = False
    """The broker is RabbitMQ, whose users the coordinator creates."""

    @property
    def seals(self) -> bool:
        """Whether new jobs are sealed."""
        return self.keys is not None and not self.insecure

    def holder(self, certificate: bytes, name: str, kind: HolderKind) -> Holder | None:
        """The content of a certificate that a user has shown; None unless the fleet's CA has issued it to that user as that kind."""
        if self.keys is None or not certificate:
            return None
        try:
            holder = self.keys.holder(certificate)
        except WireError:
            return None
        return holder if (holder.name, holder.kind) == (name, kind) else None
