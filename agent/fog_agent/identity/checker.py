"""The daemon's short child that checks a renewed certificate and stores it.

python -m fog_agent.identity.checker CA CERTIFICATE KEY < NEW.der
"""

from __future__ import annotations

import sys
from pathlib import Path

from fog_common.errors import FogError, WireError
from fog_common.identity.config import IdentityConfig
from fog_common.identity.keyring import Keyring
from fog_common.identity.keys import certificate_text
from fog_common.program.credentials import write_whole


def renew(identity: IdentityConfig, certificate: bytes) -> None:
    """Replace the file of the certificate. WireError unless the new one is of the same CA, holder and key, and ends later; OSError."""
    keys = Keyring.read(identity)
    old, new = keys.own, keys.holder(certificate)
    if (new.name, new.kind, new.public_key) != (old.name, old.kind, old.public_key):
        raise WireError("the certificate belongs to another holder or key")
    if new.expires_at <= old.expires_at:
        raise WireError("the certificate ends no later than the present one")
    write_whole(Path(identity.certificate), certificate_text(certificate), secret=False)


if __name__ == "__main__":
    try:
        renew(IdentityConfig(*sys.argv[1:]), sys.stdin.buffer.read())
    except (FogError, OSError) as error:
        sys.exit(str(error))
