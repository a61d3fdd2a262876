"""Checks the signature of a list of revoked operators in a child process, so that the daemon needs no cryptography."""

from __future__ import annotations

import logging
from collections.abc import Callable

from fog_agent.daemon.revoked_operators import RevocationsChecked
from fog_agent.daemon.run_in_child import call_in_child
from fog_common.disclosure import Problem
from fog_common.identity.config import IdentityConfig
from fog_common.identity.revoked_operators import is_genuine
from fog_common.system.threads import start_thread
from fog_common.wire.security.revoked_operators import RevokedOperators

log = logging.getLogger(__name__)


def check_in_background(
    identity: IdentityConfig, revoked: RevokedOperators, on_event: Callable[[RevocationsChecked], None]
) -> None:
    """Start the check, whose outcome goes to `on_event`."""

    def check() -> None:
        result = call_in_child(_is_genuine, identity, revoked)
        if isinstance(result, Problem):
            log.warning("a list of revoked operators cannot be checked, and holds until this agent ends: %s", result)
        on_event(RevocationsChecked(None if isinstance(result, Problem) else result))

    start_thread("revocations", check)


def _is_genuine(identity: IdentityConfig, revoked: RevokedOperators) -> bool:
    from fog_common.identity.keyring import Keyring

    return is_genuine(revoked, Keyring.read(identity))
