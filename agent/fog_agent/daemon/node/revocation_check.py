"""Checks the signature of a list of revoked operators in a child process, so that the daemon needs no cryptography.

python -m fog_agent.daemon.node.revocation_check CA CERTIFICATE KEY < LIST.msgpack
"""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Callable

import msgspec

from fog_agent.daemon.revoked_operators import RevocationsChecked
from fog_agent.daemon.run_in_child import run_module
from fog_common.errors import FogError
from fog_common.identity.config import IdentityConfig
from fog_common.identity.revoked_operators import is_genuine
from fog_common.wire.security.revoked_operators import RevokedOperators

log = logging.getLogger(__name__)


def check_in_background(
    identity: IdentityConfig, revoked: RevokedOperators, on_event: Callable[[RevocationsChecked], None]
) -> None:
    """Start the check, whose outcome goes to `on_event`."""

    def check() -> None:
        output, failure = run_module(
            __name__, identity.ca, identity.certificate, identity.key, stdin=msgspec.msgpack.encode(revoked)
        )
        if failure:
            log.warning("a list of revoked operators cannot be checked, and holds until this agent ends: %s", failure)
        on_event(RevocationsChecked(None if failure else output == b"genuine"))

    threading.Thread(target=check, name="revocations", daemon=True).start()


def _main() -> None:
    from fog_common.identity.keyring import Keyring

    try:
        keys = Keyring.read(IdentityConfig(*sys.argv[1:]))
    except FogError as error:
        sys.exit(str(error))
    revoked = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=RevokedOperators)
    sys.stdout.write("genuine" if is_genuine(revoked, keys) else "forged")


if __name__ == "__main__":
    _main()
