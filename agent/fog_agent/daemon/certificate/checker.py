"""The daemon's short child that checks a renewed certificate.

python -m fog_agent.daemon.certificate.checker store CA CERTIFICATE KEY < NEW.der    replaces CERTIFICATE
python -m fog_agent.daemon.certificate.checker judge CA CERTIFICATE KEY < NEW.der    prints why NEW cannot take its place, if it cannot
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
    """None if the certificate is of the same CA, holder and key as the identity's, and ends later. ConfigError if the identity cannot be read."""
    keys = Keyring.read(identity)
    try:
        old, new = keys.local_holder, keys.verify_certificate(certificate)
    except WireError as error:
        return str(error)
    if (new.name, new.kind, new.public_key) != (old.name, old.kind, old.public_key):
        return "the certificate belongs to another holder or key"
    return "the certificate ends no later than the present one" if new.expires_at <= old.expires_at else None


def renew(identity: IdentityConfig, certificate: bytes) -> None:
    """Replace the file of the certificate. WireError if the new one has a `renewal_problem`; OSError."""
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
