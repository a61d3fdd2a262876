"""A short-lived child process that verifies a renewed certificate, so that the daemon need not import cryptography.

The coordinator sends each node a new certificate before the old one expires. The node's identity is three PEM files:
the certificate of the certificate authority (CA), the node's certificate and its private key.

    python -m fog_agent.daemon.certificate.checker ACTION CA CERTIFICATE KEY < NEW.der

The action `store` replaces CERTIFICATE with the new one. The action `judge` changes nothing, and prints the reason if
the new one is not a valid renewal.
"""

from __future__ import annotations

import sys
from pathlib import Path

from fog_common.errors import FogError, WireError
from fog_common.identity.config import IdentityConfig
from fog_common.identity.keyring import Keyring
from fog_common.identity.keys import certificate_pem
from fog_common.system.credentials import write_text_atomically


def renewal_problem(identity: IdentityConfig, certificate: bytes) -> str | None:
    """Return why `certificate` cannot replace the identity's certificate, or None if it can.

    It must have the same CA, holder and key, and expire later. Raises ConfigError if the identity cannot be read.
    """
    keys = Keyring.read(identity)
    try:
        old = keys.local_holder
        new = keys.verify_certificate(certificate)
    except WireError as error:
        return str(error)
    if (new.name, new.kind, new.public_key) != (old.name, old.kind, old.public_key):
        return "the certificate belongs to another holder or key"
    if new.expires_at <= old.expires_at:
        return "the certificate ends no later than the present one"
    return None


def renew(identity: IdentityConfig, certificate: bytes) -> None:
    """Replace the certificate file. Raises WireError if the renewal is invalid, and OSError if the write fails."""
    if reason := renewal_problem(identity, certificate):
        raise WireError(reason)
    write_text_atomically(Path(identity.certificate), certificate_pem(certificate), secret=False)


if __name__ == "__main__":
    try:
        if sys.argv[1] == "store":
            renew(IdentityConfig(*sys.argv[2:]), sys.stdin.buffer.read())
        else:
            sys.stdout.write(renewal_problem(IdentityConfig(*sys.argv[2:]), sys.stdin.buffer.read()) or "")
    except (FogError, OSError) as error:
        sys.exit(str(error))
