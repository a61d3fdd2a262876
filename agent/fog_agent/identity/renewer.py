"""The node's newest certificate, which lies in the state folder because a service cannot write beside its configuration."""

from __future__ import annotations

import hashlib
import logging
import os
import threading
from collections.abc import Callable
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from fog_agent.config import AgentConfig
from fog_agent.node.short_child import run_module
from fog_common.identity.config import IdentityConfig
from fog_common.identity.files import certificate_in
from fog_common.program.credentials import credential, write_whole

log = logging.getLogger(__name__)


class Renewed(Struct, frozen=True):
    """The check of a renewed certificate is over. problem: '' if the certificate is stored."""

    problem: str = ""


def renewed(config: AgentConfig, folder: Path) -> AgentConfig:
    """The configuration with the state folder's certificate, if that follows from the configured one. ConfigError if the latter cannot be read."""
    identity, broker = config.identity, config.broker
    if identity is None or not os.path.isfile(path := _kept(identity, folder)):
        return config
    if broker.tls_cert == identity.certificate:
        broker = replace(broker, tls_cert=str(path), tls_key=broker.tls_key or identity.certificate)
    return replace(config, broker=broker, identity=replace(identity, certificate=str(path)))


def renewable(config: AgentConfig, folder: Path) -> AgentConfig:
    """As `renewed`, after a first copy is made: every connection of daemon and workers reads the one file that a renewal replaces."""
    if config.identity is not None and not (path := _kept(config.identity, folder)).exists():
        try:
            for former in folder.glob("certificate-*.crt"):
                former.unlink()
            write_whole(path, credential(config.identity.certificate, "identity.certificate") + "\n", secret=False)
        except OSError as error:
            log.warning("the certificate cannot be renewed before the next start: %s cannot be written: %s", path, error.strerror)
    return renewed(config, folder)


def _kept(identity: IdentityConfig, folder: Path) -> Path:
    """The name holds a hash of the configured certificate, so that the renewals of a former enrolment do not count."""
    configured = certificate_in(identity.certificate, "identity.certificate")
    return folder.absolute() / f"certificate-{hashlib.sha256(configured).hexdigest()[:16]}.crt"


class Renewer:
    """Runs one check at a time; the coordinator repeats a certificate that is dropped meanwhile."""

    def __init__(self, identity: IdentityConfig | None, on_event: Callable[[Renewed], None]) -> None:
        self._identity, self._on_event = identity, on_event
        self._thread: threading.Thread | None = None

    def offer(self, certificate: bytes) -> None:
        if (identity := self._identity) is not None and not (self._thread is not None and self._thread.is_alive()):
            self._thread = threading.Thread(target=lambda: self._on_event(Renewed(_stored(identity, certificate))), name="renewal", daemon=True)
            self._thread.start()


def _stored(identity: IdentityConfig, certificate: bytes) -> str:
    """The child's problem; '' if it has stored the certificate."""
    return run_module("fog_agent.identity.checker", identity.ca, identity.certificate, identity.key, given=certificate)[1]
