"""Stores and finds the node's renewed certificate, and the CAs that it trusts.

The coordinator sends a new certificate before the old one expires. The agent keeps it in its state folder, because a
systemd service cannot write next to its configuration. The configuration's `identity` names the files of the CA, the
original certificate and the key.
"""

from __future__ import annotations

import hashlib
import logging
import os
import threading
from collections.abc import Callable
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fog_agent.daemon.certificate.stored_cas import prepare_stored_cas, read_stored_cas, stored_ca_path, with_ca_path
from fog_agent.daemon.run_in_child import run_module
from fog_agent.shared.config import AgentConfig
from fog_common.errors import ConfigError
from fog_common.identity.config import IdentityConfig
from fog_common.identity.pem_files import read_certificate_der
from fog_common.system.credentials import credential_path, read_credential, write_text_atomically
from fog_common.system.threads import start_thread

log = logging.getLogger(__name__)


class RenewalFinished(Struct, frozen=True):
    """A certificate or list of CAs has been checked. `problem` says why it was not stored, and is None if it was."""

    problem: str | None = None
    subject: str = "certificate"


def with_renewed_certificate(config: AgentConfig, state_dir: Path) -> AgentConfig:
    """Return the configuration with the state folder's CAs and certificate, if they renew the configured ones.

    Raises ConfigError if the configured certificate cannot be read.
    """
    if config.identity is None:
        return config
    if (ca_path := stored_ca_path(config.identity, state_dir)) is not None and read_stored_cas(ca_path):
        config = with_ca_path(config, config.identity, ca_path)
    assert config.identity is not None
    path = _stored_certificate_path(config.identity, state_dir)
    if not os.path.isfile(path) or _stored_certificate_problem(config.identity, path):
        return config
    return _with_certificate_path(config, config.identity, path)


def prepare_for_renewal(config: AgentConfig, state_dir: Path) -> AgentConfig:
    """Copy the CAs and the certificate into the state folder if necessary, and return a configuration that uses them.

    Every connection of the daemon and its workers then reads the files that a renewal replaces. A damaged copy is set
    aside and replaced with the configured file. A certificate that was set aside is taken back once it is valid.
    """
    if (identity := config.identity) is None:
        return config
    configured = config
    path = _stored_certificate_path(identity, state_dir)
    try:
        if (ca_path := stored_ca_path(identity, state_dir)) is not None:
            prepare_stored_cas(config, identity, ca_path)
            config = with_ca_path(config, identity, ca_path)
            identity = replace(identity, ca=str(ca_path))
        reason = _stored_certificate_problem(identity, path) if path.exists() else None
        if reason:
            log.warning("certificate unreadable, set aside; using the configured one path=%s error=%s", path, reason)
            os.replace(path, path.with_suffix(".damaged"))
        if not path.exists():
            _copy_configured_certificate(identity, path)
        if not reason:
            _take_back_certificate(identity, path)
    except OSError as error:
        log.warning(
            "the certificate cannot be renewed before the next start: %s cannot be written: %s", path, error.strerror
        )
        return with_renewed_certificate(configured, state_dir)
    return _with_certificate_path(config, identity, path)


def _with_certificate_path(config: AgentConfig, identity: IdentityConfig, path: Path) -> AgentConfig:
    broker = config.broker
    if broker.tls_cert == identity.certificate:
        # Without `tls_key`, TLS reads the key from the certificate's file. It must keep using the original for that.
        broker = replace(broker, tls_cert=str(path), tls_key=broker.tls_key or identity.certificate)
    return replace(config, broker=broker, identity=replace(identity, certificate=str(path)))


def _copy_configured_certificate(identity: IdentityConfig, path: Path) -> None:
    for old_file in path.parent.glob("certificate-*.crt*"):
        old_file.unlink()
    try:
        write_text_atomically(path, read_credential(identity.certificate, "identity.certificate") + "\n", secret=False)
    except OSError:  # a full disk usually has room for a link, which a renewal replaces like the file
        path.symlink_to(credential_path(identity.certificate).absolute())


def _take_back_certificate(identity: IdentityConfig, path: Path) -> None:
    """Use a certificate that was set aside only because the CA file was wrong.

    The configured one may have expired, or be of a CA that has been replaced.
    """
    set_aside_path = path.with_suffix(".damaged")
    try:
        certificate = read_certificate_der(str(set_aside_path), "state_dir")
    except ConfigError:
        return
    if read_certificate_der(str(path), "state_dir") != read_certificate_der(
        identity.certificate, "identity.certificate"
    ):
        return
    _, failure = _run_checker("store", replace(identity, certificate=str(path)), certificate)
    if failure is None:
        log.info("the certificate that was set aside is valid again path=%s", path)
        set_aside_path.unlink()


def _stored_certificate_problem(identity: IdentityConfig, path: Path) -> str | None:
    """Return why the file holds neither the configured certificate nor a renewal of it.

    The result is None if the file is fine, and also if a damaged CA or key prevents the check.
    """
    try:
        stored = read_certificate_der(str(path), "state_dir")
    except ConfigError as error:
        return str(error)
    if stored == read_certificate_der(identity.certificate, "identity.certificate"):
        return None
    output, _ = _run_checker("judge", identity, stored)
    return output.decode(errors="replace") or None


def _stored_certificate_path(identity: IdentityConfig, state_dir: Path) -> Path:
    """Return the path of the copy.

    Its name has a hash of the configured certificate, so that the copy is ignored once another one is configured.
    """
    configured = read_certificate_der(identity.certificate, "identity.certificate")
    return state_dir.absolute() / f"certificate-{hashlib.sha256(configured).hexdigest()[:16]}.crt"


class CertificateRenewer:
    """Verifies and stores renewed certificates and lists of CAs in the background, one at a time.

    One that arrives during a check is dropped, and the coordinator sends it again.
    """

    def __init__(self, identity: IdentityConfig | None, on_event: Callable[[RenewalFinished], None]) -> None:
        self._identity = identity
        self._on_event = on_event
        self._busy = threading.Lock()

    def start_renewal(self, certificate: bytes) -> None:
        self._start("store", "certificate", certificate)

    def start_trusting(self, trust_list: bytes, table_signers: tuple[bytes, ...]) -> None:
        self._start("trust", "list of CAs", msgspec.msgpack.encode((trust_list, table_signers)))

    def _start(self, action: str, subject: str, content: bytes) -> None:
        if self._identity is not None and self._busy.acquire(blocking=False):
            start_thread("renewal", self._store, self._identity, action, subject, content)

    def _store(self, identity: IdentityConfig, action: str, subject: str, content: bytes) -> None:
        try:
            _, failure = _run_checker(action, identity, content)
        finally:
            self._busy.release()
        # The checker refuses with exit code 1 and a sentence. That is no crash, so the sentence stands alone.
        self._on_event(RenewalFinished(failure and failure.removeprefix("exit code 1: "), subject))


def _run_checker(action: str, identity: IdentityConfig, content: bytes) -> tuple[bytes, str | None]:
    """Run an action of `checker.py` in a child process, and return its output and why it failed, if it did."""
    return run_module(
        "fog_agent.daemon.certificate.checker",
        action,
        identity.ca,
        identity.certificate,
        identity.key,
        stdin=content,
    )
