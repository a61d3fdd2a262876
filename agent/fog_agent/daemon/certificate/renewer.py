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

from fog_agent.daemon.node.run_in_child import run_module
from fog_agent.shared.config import AgentConfig
from fog_common.errors import ConfigError
from fog_common.identity.config import IdentityConfig
from fog_common.identity.pem_files import certificate_in
from fog_common.system.credentials import credential, credential_path, write_whole

log = logging.getLogger(__name__)


class Renewed(Struct, frozen=True):
    """The check of a renewed certificate is over. problem: None if the certificate is stored."""

    problem: str | None = None


def renewed(config: AgentConfig, folder: Path) -> AgentConfig:
    """The configuration with the state folder's certificate, if that follows from the configured one. ConfigError if the latter cannot be read."""
    if config.identity is None or not os.path.isfile(path := _kept(config.identity, folder)) or _damage(config.identity, path):
        return config
    return _using(config, config.identity, path)


def renewable(config: AgentConfig, folder: Path) -> AgentConfig:
    """As `renewed`, after a first copy is made: every connection of daemon and workers reads the one file that a renewal replaces.

    A damaged copy is set aside, and the configured certificate takes its place.
    """
    if (identity := config.identity) is None:
        return config
    path = _kept(identity, folder)
    try:
        if path.exists() and (why := _damage(identity, path)):
            log.warning("certificate unreadable, set aside; using the configured one path=%s error=%s", path, why)
            os.replace(path, path.with_suffix(".damaged"))
        if not path.exists():
            _copy(identity, path)
    except OSError as error:
        log.warning("the certificate cannot be renewed before the next start: %s cannot be written: %s", path, error.strerror)
        return config
    return _using(config, identity, path)


def _using(config: AgentConfig, identity: IdentityConfig, path: Path) -> AgentConfig:
    broker = config.broker
    if broker.tls_cert == identity.certificate:
        broker = replace(broker, tls_cert=str(path), tls_key=broker.tls_key or identity.certificate)
    return replace(config, broker=broker, identity=replace(identity, certificate=str(path)))


def _copy(identity: IdentityConfig, path: Path) -> None:
    for former in path.parent.glob("certificate-*.crt"):
        former.unlink()
    try:
        write_whole(path, credential(identity.certificate, "identity.certificate") + "\n", secret=False)
    except OSError:  # a full disk usually has room for a link, which a renewal replaces like the file
        path.symlink_to(credential_path(identity.certificate).absolute())


def _damage(identity: IdentityConfig, path: Path) -> str | None:
    """Why the file holds neither the configured certificate nor a renewal of it. None also if a damaged CA or key prevents the check."""
    try:
        kept = certificate_in(str(path), "state_dir")
    except ConfigError as error:
        return str(error)
    if kept == certificate_in(identity.certificate, "identity.certificate"):
        return None
    return _checker("judge", identity, kept)[0].decode(errors="replace") or None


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
            self._thread = threading.Thread(target=self._store, args=(identity, certificate), name="renewal", daemon=True)
            self._thread.start()

    def _store(self, identity: IdentityConfig, certificate: bytes) -> None:
        self._on_event(Renewed(_checker("store", identity, certificate)[1]))


def _checker(action: str, identity: IdentityConfig, certificate: bytes) -> tuple[bytes, str | None]:
    return run_module("fog_agent.daemon.certificate.checker", action, identity.ca, identity.certificate, identity.key, given=certificate)
