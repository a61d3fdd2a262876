"""What a node accepts, stores and shows while the fleet's CA is replaced."""

from __future__ import annotations

import errno
import queue
from pathlib import Path

import pytest
from msgspec.structs import replace

from fog_agent.commands import check
from fog_agent.daemon.certificate import checker, renewer, stored_cas
from fog_agent.daemon.certificate.renewer import CertificateRenewer, RenewalFinished, prepare_for_renewal
from fog_agent.shared.config import AgentConfig
from fog_agent.shared.source_config import SiteBroker
from fog_common.errors import WireError
from fog_common.identity.authority import CertificateAuthority
from fog_common.identity.envelopes import open_envelope, seal_envelope
from fog_common.identity.keyring import Keyring
from fog_common.identity.pem_files import certificates_pem, read_certificates_der
from support.changing_ca import ChangingCa, judge_in_this_process
from support.identities import FAR_FUTURE


class Node:
    def __init__(self, folder: Path) -> None:
        self.ca = ChangingCa()
        self.state = folder
        self.config = self.ca.configure(folder / "etc")
        self.restart()

    def restart(self) -> AgentConfig:
        running = prepare_for_renewal(self.config, self.state)
        self.identity = running.identity
        self.keys = Keyring.read(self.identity)
        return running

    def trust(self) -> None:
        checker.trust(self.identity, self.ca.authority.trust_list())

    def move(self) -> None:
        self.ca.begin()
        self.trust()
        checker.renew(self.identity, self.ca.issue("pi-1", new=True, expires_at=FAR_FUTURE / 2))

    def finish(self) -> None:
        self.ca.finish()
        self.trust()

    @property
    def has_only_the_new_ca(self) -> bool:
        return (self.keys.local_holder.ca, *self.keys.ca_ids) == (self.ca.authority.id,) * 2


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    monkeypatch.setattr(renewer, "_run_checker", judge_in_this_process)
    return Node(tmp_path)


def test_running_keys_restarts_and_the_check_follow_two_changes(node: Node, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(check, "SERVICE_STATE_DIR", node.state)
    for _ in range(2):
        node.move()
        assert node.keys.ca_ids == (node.ca.authority.id, node.ca.old.id)
        assert node.restart().broker.tls_ca == node.identity.ca != node.config.identity.ca
        assert node.keys.local_holder.ca == node.ca.authority.id
        node.finish()
        assert node.has_only_the_new_ca and not node.keys.previous_certificate
        running = node.restart()
        assert node.has_only_the_new_ca
        assert check._with_newest_certificate(node.config) == running
    assert not list(node.state.glob("*.damaged"))


def test_the_child_process_stores_a_list(tmp_path: Path):
    node, events = Node(tmp_path), queue.SimpleQueue()
    node.ca.begin()
    CertificateRenewer(node.identity, events.put).start_trusting(node.ca.authority.trust_list(), (b"of another fleet",))
    assert events.get(timeout=60) == RenewalFinished(None, "list of CAs")
    assert len(node.keys.ca_ids) == 2


def test_a_node_never_goes_back_to_the_old_ca(node: Node):
    node.move()
    with pytest.raises(WireError, match="from an older CA"):
        checker.renew(node.identity, node.ca.issue("pi-1"))


def test_the_old_ca_stays_while_the_certificate_or_a_table_needs_it(node: Node):
    coordinator = node.ca.issue("coordinator", "coordinator")
    node.ca.begin()
    node.trust()
    last_list = node.ca.authority.without_previous().trust_list()
    with pytest.raises(WireError, match="this node's own certificate"):
        checker.trust(node.identity, last_list)
    checker.renew(node.identity, node.ca.issue("pi-1", new=True))
    with pytest.raises(WireError, match="a job still needs the old CA"):
        checker.trust(node.identity, last_list, [coordinator])
    checker.trust(node.identity, last_list, [node.ca.issue("coordinator", "coordinator", new=True)])


def test_a_moved_node_shows_each_recipient_a_certificate_that_it_can_verify(node: Node):
    unmoved = node.ca.keyring("ada", "operator")
    node.move()
    node.ca.finish()
    for operator in (unmoved, node.ca.keyring("bob", "operator")):
        envelope = seal_envelope(node.keys, node.keys.verify_certificate(operator.certificate), ("x",), b"hello")
        assert open_envelope(operator, envelope, ("x",), ("pi-1", "node")) == b"hello"


def test_a_kill_between_the_two_writes_of_a_new_certificate_is_harmless(node: Node, monkeypatch: pytest.MonkeyPatch):
    write = checker.write_text_atomically

    def write_only_the_first(path: Path, text: str, secret: bool) -> None:
        if str(path) == node.identity.certificate:
            raise InterruptedError
        write(path, text, secret)

    monkeypatch.setattr(checker, "write_text_atomically", write_only_the_first)
    with pytest.raises(InterruptedError):
        node.move()
    monkeypatch.setattr(checker, "write_text_atomically", write)
    node.restart()
    assert (node.keys.local_holder.ca, node.keys.previous_certificate) == (node.ca.old.id, b"")
    checker.renew(node.identity, node.ca.issue("pi-1", new=True))
    assert node.keys.verify_certificate(node.keys.previous_certificate).ca == node.ca.old.id


def test_the_configured_ca_file_may_be_rewritten_at_each_step(node: Node):
    for step in (node.move, node.finish):
        step()
        Path(node.config.identity.ca).write_text(node.ca.authority.certificates_pem)
        node.restart()
        assert node.keys.local_holder.ca == node.ca.authority.id
    assert node.has_only_the_new_ca


@pytest.mark.parametrize("has_changed", [False, True])
def test_undoing_a_mistaken_edit_of_the_ca_file_brings_back_the_certificate(node: Node, has_changed: bool):
    if has_changed:
        node.move()
        node.finish()
    checker.renew(node.identity, renewed := node.ca.issue("pi-1", new=True, expires_at=FAR_FUTURE + 86_400))
    ca_file = Path(node.config.identity.ca)
    right_text = ca_file.read_text()
    ca_file.write_text(CertificateAuthority.new("other").certificates_pem + right_text)
    for _ in range(2):
        prepare_for_renewal(node.config, node.state)
    ca_file.write_text(right_text)
    node.restart()
    assert node.has_only_the_new_ca and node.keys.certificate == renewed
    assert not list(node.state.glob("*.damaged"))


def test_the_new_ca_file_mends_a_damaged_copy_after_the_finish(node: Node):
    node.move()
    node.finish()
    Path(node.identity.ca).write_bytes(b"")
    node.restart()
    Path(node.config.identity.ca).write_text(node.ca.authority.certificates_pem)
    node.restart()
    assert node.has_only_the_new_ca


def test_a_start_takes_back_a_valid_certificate_that_was_set_aside(node: Node):
    node.move()
    node.finish()
    stored = Path(node.identity.certificate)
    stored.replace(stored.with_suffix(".damaged"))
    stored.write_text(Path(node.config.identity.certificate).read_text())
    node.restart()
    assert node.has_only_the_new_ca


def test_the_renewed_certificate_is_used_although_the_cas_cannot_be_copied(node: Node, monkeypatch: pytest.MonkeyPatch):
    def fail(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    checker.renew(node.identity, renewed := node.ca.issue("pi-1", expires_at=FAR_FUTURE + 86_400))
    Path(node.identity.ca).unlink()  # as in the state folder of an earlier release
    monkeypatch.setattr(stored_cas, "write_text_atomically", fail)
    monkeypatch.setattr(Path, "symlink_to", fail)
    assert node.restart().broker.tls_cert == node.identity.certificate
    assert node.keys.certificate == renewed


def test_every_broker_that_is_checked_with_the_fleets_ca_follows_the_change(node: Node):
    other = CertificateAuthority.new("factory")
    bundle, own_file = node.state / "bundle.crt", node.state / "factory.crt"
    bundle.write_text(other.certificates_pem + node.ca.authority.certificates_pem)
    own_file.write_text(other.certificates_pem)
    files = {"bundle": str(bundle), "own": str(own_file)}
    brokers = {name: SiteBroker(host="localhost", tls_ca=file) for name, file in files.items()}
    node.config = replace(node.config, broker=replace(node.config.broker, tls_ca=str(bundle)), brokers=brokers)
    node.restart()
    node.move()
    node.finish()
    running = node.restart()
    assert read_certificates_der(running.broker.tls_ca, "") == (node.ca.authority.certificate, other.certificate)
    assert running.brokers["bundle"].tls_ca == running.broker.tls_ca
    assert running.brokers["own"].tls_ca == str(own_file)
    assert node.has_only_the_new_ca


def test_a_broken_certificate_after_the_fleets_ca_is_ignored(node: Node):
    with open(node.config.identity.ca, "a") as file:
        file.write("-----BEGIN CERTIFICATE-----\nMIIBx\n-----END CERTIFICATE-----\n")
    assert Keyring.read(node.config.identity).ca_ids == (node.ca.authority.id,)


def test_joining_again_forgets_the_change_even_with_the_first_ca(node: Node):
    first = node.ca.authority
    node.move()
    node.finish()
    node.ca = ChangingCa(first)  # the server was restored from a backup
    node.config = node.ca.configure(node.state / "etc")
    node.restart()
    assert node.keys.ca_ids == (first.id,) and not list(node.state.glob("*.previous"))


@pytest.mark.parametrize("damage", [b"", b"\xff" * 600, certificates_pem([b"junk"]).encode()])
def test_a_node_with_a_damaged_copy_of_the_cas_moves_again(node: Node, damage: bytes):
    node.move()
    Path(node.identity.ca).write_bytes(damage)
    node.restart()
    assert node.keys.ca_ids == (node.ca.old.id,)
    node.trust()
    checker.renew(node.identity, node.ca.issue("pi-1", new=True))


def test_the_ca_of_a_hosted_broker_is_left_alone_and_vouches_for_nobody(node: Node):
    hosted = CertificateAuthority.new("main")
    own_file = node.state / "hosted.crt"
    own_file.write_text(hosted.certificates_pem)
    configured = node.config
    node.config = replace(configured, broker=replace(configured.broker, tls_ca=str(own_file)))
    assert node.restart().broker.tls_ca == str(own_file)
    node.config = configured
    node.move()
    with open(configured.identity.ca, "a") as file:
        file.write(hosted.certificates_pem)
    tls_ca = node.restart().broker.tls_ca
    node.finish()
    assert read_certificates_der(tls_ca, "") == (node.ca.authority.certificate, hosted.certificate)
    assert node.has_only_the_new_ca
