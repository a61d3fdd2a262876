"""The coordinator's keys and security settings, for the code that makes its decisions and does no I/O."""

from __future__ import annotations

from dataclasses import dataclass

from fog_common.errors import WireError
from fog_common.identity.interfaces import CertificateHolder, HolderKind, IdentityKeys, Issuer


@dataclass(frozen=True, slots=True)
class Credentials:
    """What the coordinator can sign and verify, and how it manages the users of the broker."""

    keys: IdentityKeys | None = None
    """The coordinator's keys, or None if the configuration has no `identity:`."""
    issuer: Issuer | None = None
    """Signs certificates as the CA of the fleet (the coordinator and its nodes), or None without a `ca_key:`."""
    insecure: bool = False
    """Whether the configuration says `insecure: true`."""
    dynamic_security: bool = False
    """Whether the broker is a Mosquitto whose users the coordinator may change, through its dynamic security plugin."""
    password_port: int = 0
    """The port of the broker's listener at which a new node logs in, with a one-time user, to get its certificate."""
    fleet: str = "main"
    """The name of the fleet whose topics those one-time users may access."""
    rabbitmq: bool = False
    """Whether the broker is RabbitMQ, whose users the coordinator creates."""

    @property
    def seals_jobs(self) -> bool:
        """Whether new jobs are sealed, that is, whether their messages are encrypted end to end."""
        return self.keys is not None and not self.insecure

    def verify_certificate(self, certificate: bytes, name: str, kind: HolderKind) -> CertificateHolder | None:
        """Return the holder of a certificate, or None unless the fleet's CA has issued it for this name and kind.

        The kind is the holder's role, such as "node" or "operator".
        """
        if self.keys is None or not certificate:
            return None
        try:
            certificate_holder = self.keys.verify_certificate(certificate)
        except WireError:
            return None
        return certificate_holder if (certificate_holder.name, certificate_holder.kind) == (name, kind) else None
