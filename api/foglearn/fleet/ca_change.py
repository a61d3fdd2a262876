"""Implements `fogctl ca replace` and `fogctl ca finish`, which replace the certificate authority (CA) of a fleet.

Both change the files in the server's folder step by step (`ca_folder`). Before a step that depends on a running
service, they check that the service uses the files so far. They restart it if it is installed on this machine.
Otherwise they stop, say what the user has to do, and go on from there when they are run again.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shlex
import socket
import ssl
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509

from fog_common.errors import ConfigError, Refused, Unreachable, explain_os_error
from fog_common.identity.authority import CertificateAuthority
from fog_common.identity.keys import certificate_pem, encode_public_key, generate_key, private_key_pem
from fog_common.system.credentials import write_text_atomically
from fog_common.wire.api.authority import CaStatus
from fog_coordinator.shell import install
from fog_coordinator.shell.config import load_config
from foglearn.fleet import rabbitmq, services, site_folder
from foglearn.fleet.broker_folder import COORDINATOR_FILE, cluster_in, members_in
from foglearn.fleet.ca_folder import CaFolder
from foglearn.fleet.identities import CA_FILE, CA_KEY_FILE, COORDINATOR_CERTIFICATE, check_clock
from foglearn.fleet.mosquitto import CRL_FILE

START_TIMEOUT_S: Final = 60.0
"""How long a restarted service may take to answer."""
PROBE_USER: Final = "ca_check"
"""The name in the broker's log. Ids cannot contain an underscore, so no member has it."""
TIMEOUT_S: Final = 5.0
_VALID_S: Final = 86_400
# MQTT 3.1.1, clean session, keepalive 10 s, and the client id
_CONNECT: Final = bytes.fromhex("10 14 0004 4d515454 04 02 000a 0008") + PROBE_USER.encode()
_CONNACK: Final = b"\x20"
_DISCONNECT: Final = b"\xe0\x00"


class ProbeResult(NamedTuple):
    accepts: bool
    """Whether the broker's TLS let a client of the CA through."""
    issued_own: bool
    """Whether the CA has issued the broker's certificate. It is false if the handshake has failed."""


def probe_broker(host: str, port: int, authority: CertificateAuthority) -> ProbeResult | None:
    """Connect with a certificate for a throwaway key. Return None if the broker does not answer."""
    context = _client_context(authority)
    try:
        connection = socket.create_connection((host, port), TIMEOUT_S)
    except OSError:
        return None
    issued_own = False
    try:
        with connection, context.wrap_socket(connection) as stream:
            shown = x509.load_der_x509_certificate(stream.getpeercert(binary_form=True) or b"")
            issued_own = shown.issuer == authority.ca.subject
            # TLS 1.3 reports a refused certificate only after the handshake. Any CONNACK proves that TLS took it.
            stream.sendall(_CONNECT)
            accepts = stream.recv(4).startswith(_CONNACK)
            with contextlib.suppress(OSError):
                stream.sendall(_DISCONNECT)
            return ProbeResult(accepts, issued_own)
    except TimeoutError:
        return None
    except OSError:
        return ProbeResult(False, issued_own)


def _client_context(authority: CertificateAuthority) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # the broker may be of either CA, and gets no secret
    context.verify_mode = ssl.CERT_NONE
    key = generate_key()
    certificate = authority.issue(PROBE_USER, "device", encode_public_key(key.public_key()), time.time() + _VALID_S)
    with tempfile.TemporaryDirectory(prefix="fog-ca-") as folder:
        file = Path(folder, "probe.pem")
        write_text_atomically(file, private_key_pem(key) + certificate_pem(certificate), secret=True)
        context.load_cert_chain(file)
    return context


@dataclass(frozen=True, slots=True)
class _Broker:
    host: str
    port: int
    steps: tuple[str, ...]
    """The lines that tell the user how to restart it with the new files."""
    is_service: bool = False
    """Whether it is this machine's service fog-broker."""
    is_hosted: bool = False
    """Whether its own certificate is from a CA outside the fleet."""


BrokerCheck = Callable[[_Broker], bool | None]
"""Tells whether a broker uses the new files, or returns None if it does not answer."""


class CaChange:
    """The change of CA in one folder.

    `replace` and `finish` return the lines of a shell session that the user must go through before running the command
    again. They return none when the command has done all of its work.

    Args:
        folder: The folder of `fogctl broker init`.
        read_status: Asks the coordinator.
        force: Whether to go on without members that have not moved, and without brokers that do not answer.

    Raises:
        ConfigError: The folder is not that of a fleet with a CA.
    """

    def __init__(self, folder: Path, read_status: Callable[[], CaStatus], force: bool = False) -> None:
        if not (folder / COORDINATOR_FILE).is_file():
            raise ConfigError(
                f"{folder} has no {COORDINATOR_FILE}; run this on the server, "
                "and name the folder of `fogctl broker init` with --dir"
            )
        self._config = load_config(folder / COORDINATOR_FILE)
        identity = self._config.identity
        configured = [identity.ca, identity.certificate, self._config.ca_key] if identity is not None else []
        expected = [CA_FILE, COORDINATOR_CERTIFICATE, CA_KEY_FILE]
        if [Path(path).resolve() for path in configured] != [(folder / name).resolve() for name in expected]:
            raise ConfigError(
                f"{folder / COORDINATOR_FILE}: identity.ca, identity.certificate and ca_key must name "
                f"{', '.join(expected)} beside it, as `fogctl broker init` sets them up"
            )
        self.files = CaFolder(folder)
        self.restarted: list[str] = []
        """The services that were restarted."""
        self.left_behind: list[str] = []
        """The nodes and operators that had not moved when `force` began the finish."""
        self._read_status = read_status
        self._force = force
        self._has_standby = bool(self._config.journal)
        self._is_coordinator_service = services.is_installed(install.UNIT, folder)

    def replace(self) -> list[str]:
        """Create the new CA, make the brokers accept it, and have the coordinator move the nodes to it."""
        files = self.files
        if not files.is_changing:
            check_clock()
            self._read_status()  # a coordinator that cannot be asked fails here, before anything is written
        elif files.is_finishing:
            raise Refused("the last change of CA is almost over; complete it with `fogctl ca finish`")
        files.prepare(self._config.fleet)
        # A coordinator that starts with both CAs moves the nodes, so every broker must accept the new one before.
        if not files.trusts_new and (steps := self._update_brokers(self._other_brokers(), self._accepts_new)):
            return steps
        is_stale = not files.trusts_new
        files.trust_both()
        if steps := self._update_brokers(self._local_broker(), self._accepts_new):
            return steps
        if steps := self._update_coordinator(files.old.id, is_stale):
            return steps
        self._move_operators(self._read_status())
        return []

    def finish(self) -> list[str]:
        """Move the servers to the new CA, and make everybody refuse the old one.

        Raises:
            Refused: The first step is incomplete, or someone has not moved.
        """
        files = self.files
        if not files.is_changing:
            return []
        if not files.is_finishing:
            check_clock()
            self._move_remaining_members()
        files.move_servers()
        brokers = [*self._local_broker(), *self._other_brokers()]
        # One broker and one coordinator change over in a single restart. Among several servers, each must show its new
        # certificate before any other stops trusting the old CA.
        is_single_restart = (
            len(brokers) == 1 and not self._has_standby and brokers[0].is_service == self._is_coordinator_service
        )
        is_stale = not files.trusts_new_only
        if is_stale and not is_single_restart and (steps := self._update_brokers(brokers, self._shows_new)):
            return steps
        files.trust_new_only()
        earlier_restarts = len(self.restarted)
        if is_single_restart:
            steps = self._update_brokers(brokers, self._refuses_old)
            steps += self._update_coordinator(old_ca="", is_stale=is_stale or bool(steps or self.restarted))
        else:
            steps = self._update_coordinator(old_ca="", is_stale=is_stale)
            steps += self._update_brokers(brokers, self._refuses_old, may_restart=not steps)
        if steps:
            return steps
        if (
            any(broker.is_service for broker in brokers)
            and services.BROKER.name not in self.restarted[earlier_restarts:]
        ):
            # It may have passed the check after a mere SIGHUP, with connections of the old CA still open.
            self._restart_broker(brokers[0], self._refuses_old)
        files.forget_old()
        return []

    def _move_remaining_members(self) -> None:
        """Check that everybody has moved, and renew the folder's certificates of those whom the coordinator admits."""
        status = self._read_status()
        if (status.ca, status.old_ca) != (self.files.new.id, self.files.old.id):
            raise Refused("the change of CA has not fully begun; run `fogctl ca replace` again")
        self.left_behind = [member.name for member in status.waiting]
        if self.left_behind and not self._force:
            raise Refused(
                f"still with the old CA: {', '.join(self.left_behind)}; `fogctl ca status` says why. "
                "With --force they are locked out, and the nodes among them must enrol again"
            )
        self._move_operators(status)
        waiting_nodes = [member.name for member in status.waiting if member.kind == "node"]
        self.files.move_members("node", [*status.moved_nodes, *waiting_nodes])

    def _move_operators(self, status: CaStatus) -> None:
        waiting_operators = [member.name for member in status.waiting if member.kind == "operator"]
        self.files.move_members("operator", [*status.moved_operators, *waiting_operators])

    # -- brokers -----------------------------------------------------------------------------

    def _accepts_new(self, broker: _Broker) -> bool | None:
        result = probe_broker(broker.host, broker.port, self.files.new)
        return None if result is None else result.accepts

    def _shows_new(self, broker: _Broker) -> bool | None:
        result = probe_broker(broker.host, broker.port, self.files.new)
        return None if result is None else result.accepts and (result.issued_own or broker.is_hosted)

    def _refuses_old(self, broker: _Broker) -> bool | None:
        if not (shows_new := self._shows_new(broker)):
            return shows_new
        result = probe_broker(broker.host, broker.port, self.files.old)
        return None if result is None else not result.accepts

    def _update_brokers(
        self, brokers: list[_Broker], is_up_to_date: BrokerCheck, may_restart: bool = True
    ) -> list[str]:
        """Restart this machine's broker if it fails the check, and return the steps for the others that do."""
        steps: list[str] = []
        for broker in brokers:
            state = is_up_to_date(broker)
            if state:
                continue
            if broker.is_service and may_restart:
                self._restart_broker(broker, is_up_to_date)
            elif state is None and self._force and not self.files.written:
                continue  # an earlier run has written the files, and shown the steps
            else:
                steps += broker.steps
                if state is None:
                    steps.append(f"# {broker.host}:{broker.port} does not answer here; if it cannot, use --force")
        return steps

    def _restart_broker(self, broker: _Broker, is_up_to_date: BrokerCheck) -> None:
        services.BROKER.start()
        self.restarted.append(services.BROKER.name)
        _wait_for(services.BROKER.name, partial(is_up_to_date, broker))

    def _local_broker(self) -> list[_Broker]:
        """Return the broker that takes the folder's own `ca.crt`.

        The list is empty with RabbitMQ, and with a hosted broker at which the members log in by other means.
        """
        folder = self.files.path
        address = self._config.broker
        if cluster_in(folder) or Path(address.tls_cert).resolve() != folder / COORDINATOR_CERTIFICATE:
            return []
        if Path(address.tls_ca).resolve() != folder / CA_FILE:
            steps = (f"# make {address.host} accept exactly the CAs in {folder / CA_FILE}",)
            return [_Broker(address.host, address.port, steps, is_hosted=True)]
        steps = ("# restart mosquitto (kill -HUP would leave old connections open)",)
        return [_Broker(address.host, address.port, steps, services.is_installed(services.BROKER, folder))]

    def _other_brokers(self) -> list[_Broker]:
        """Return the brokers that have copies of the files."""
        folder = self.files.path
        brokers = [_rabbitmq_node(folder, host, self._config.broker.port) for host in cluster_in(folder)]
        for site, listeners in site_folder.sites_in(folder).items():
            brokers.append(_site_broker(folder, site, listeners.host, listeners.certificates))
        return brokers

    # -- the coordinator ---------------------------------------------------------------------

    def _update_coordinator(self, old_ca: str, is_stale: bool) -> list[str]:
        """Restart this machine's coordinator unless it reports the new CA and `old_ca`, or else return the steps for that.

        `is_stale` means that it cannot be up to date, so that it need not be asked.
        """

        def is_up_to_date() -> bool:
            try:
                status = self._read_status()
            except Unreachable:
                return False
            return (status.ca, status.old_ca) == (self.files.new.id, old_ca)

        if not is_stale and is_up_to_date():
            return []
        if self._has_standby:
            names = ", ".join((CA_FILE, CA_KEY_FILE, COORDINATOR_CERTIFICATE))
            return [
                f"# copy {names} to the standby, if you have one",
                "# on the standby, and then on this machine",
                "sudo systemctl restart fog-coordinator",
            ]
        if not self._is_coordinator_service:
            return ["# restart the coordinator"]
        install.UNIT.start()
        self.restarted.append(install.UNIT.name)
        _wait_for(install.UNIT.name, is_up_to_date)
        return []


def admin_files(folder: Path) -> list[Path]:
    """Return the configuration files of the folder's admins. That of the calling user comes first."""
    files = [folder / member.file for member in members_in(folder) if member.role == "admin"]
    return sorted(files, key=lambda file: not services.belongs_to_caller(file))


@contextlib.contextmanager
def locked(folder: Path) -> Iterator[None]:
    """Keep a second command out of the folder. Raise Refused if one is at work, or if this user may not change it."""
    with explain_os_error(
        str(folder), "run this on the server, and name the folder of `fogctl broker init` with --dir"
    ):
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        if not os.access(folder, os.W_OK):
            raise Refused(f"may not write {folder}; run it with sudo")
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Refused(f"another `fogctl ca` is at work in {folder}; wait for it") from None
        yield
    finally:
        os.close(descriptor)


def _wait_for(service: str, is_up_to_date: Callable[[], object]) -> None:
    deadline = time.monotonic() + START_TIMEOUT_S
    while not is_up_to_date():
        if time.monotonic() > deadline:
            raise Unreachable(
                f"{service} was restarted, but does not answer with the new files; "
                f"see `journalctl -u {service}`, and run this again"
            )
        time.sleep(0.2)


def _rabbitmq_node(folder: Path, host: str, port: int) -> _Broker:
    files = [str(rabbitmq.node_folder(folder, host) / name) for name in (CA_FILE, "broker.crt")]
    steps = (
        f"scp {shlex.join(files)} {host}:",
        f"# on {host}, while the other RabbitMQ nodes run",
        f"sudo install -o rabbitmq -m 600 -t {rabbitmq.ETC} {CA_FILE} broker.crt",
        "sudo systemctl restart rabbitmq-server",
    )
    return _Broker(host, port, steps)


def _site_broker(folder: Path, site: str, host: str, port: int) -> _Broker:
    names = (CA_FILE, CRL_FILE, "broker.crt", "bridge.crt")
    files = [str(site_folder.site_path(folder, site) / name) for name in names]
    steps = (
        f"scp {shlex.join(files)} {host}:",
        f"# on {host}, the broker of the site {site}",
        f"sudo install -o mosquitto -m 600 -t {site_folder.SITE_FOLDER} {' '.join(names)}",
        "# restart mosquitto there (kill -HUP would leave old connections open)",
    )
    return _Broker(host, port, steps)
