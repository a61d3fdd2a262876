"""The coordinator's keys, as the core knows them. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from fog_common.errors import WireError
from fog_common.identity.interfaces import CertificateHolder, HolderKind, IdentityKeys, Issuer


@dataclass(frozen=True, slots=True)
class Credentials:
    keys: IdentityKeys | None = None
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
    def seals_jobs(self) -> bool:
        """Whether new jobs are sealed."""
        return self.keys is not None and not self.insecure

    def verify_certificate(self, certificate: bytes, name: str, kind: HolderKind) -> CertificateHolder | None:
        """The content of a certificate that a user has shown; None unless the fleet's CA has issued it to that user as that kind."""
        if self.keys is None or not certificate:
            return None
        try:
            certificate_holder = self.keys.verify_certificate(certificate)
        except WireError:
            return None
        return certificate_holder if (certificate_holder.name, certificate_holder.kind) == (name, kind) else None
