"""The node's part of enrolment and renewal, without a broker."""

from __future__ import annotations

import queue
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from fog_agent import app
from fog_agent.commands import join as joining
from fog_agent.commands.enrolment import checked_answer, one_time_broker, unknown_user
from fog_agent.daemon.certificate import checker
from fog_agent.daemon.certificate.renewer import Renewed, Renewer, renewable
from fog_agent.shared.config import AgentConfig
from fog_common.bus.base import BrokerConfig
from fog_common.errors import Refused, WireError
from fog_common.identity.authority import Authority
from fog_common.identity.keyring import Keyring
from fog_common.identity.keys import new_key, point_of
from fog_common.identity.pem_files import certificate_in
from fog_common.system.ports import free_port
from fog_common.wire.control.messages import encode
from foglearn.fleet.identities import Identities
from support.enrolling import Office
from support.identities import FAR


def test_an_answer_counts_only_as_the_coordinator_of_the_line_has_made_it():
    office, key = Office(), new_key()
    line = office.line("pi-1")
    answer = office.join(line, key)
    assert checked_answer(line, key, encode(answer)) == answer
    foreign = Authority.new("main")
    for change in ({"insecure": True}, {"site": "hall"}, {"ca": foreign.certificate}, {"public_key": b"x", "refusal": "used"}):
        with pytest.raises(WireError):
            checked_answer(line, key, encode(replace(answer, **change)))
    with pytest.raises(Refused, match="a different CA from the one that the line names"):
        checked_answer(replace(line, ca_key=point_of(foreign.key.public_key())), key, encode(answer))


def test_a_node_of_the_fleet_that_poses_as_its_broker_hears_nothing(tmp_path: Path):
    identities = Identities(tmp_path, "main")
    files, context = identities.of("pi-2", "node", ["127.0.0.1"]), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate, files.key)
    context.num_tickets = 0

    def listen() -> bytes:
        with context.wrap_socket(server.accept()[0], server_side=True) as connection:
            return connection.recv(1)

    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        server.settimeout(60)
        heard, port = pool.submit(listen), server.getsockname()[1]
        line = replace(Office().line("pi-1"), host="127.0.0.1", port=port, password_port=port, ca_key=Keyring.read(files).ca_key)
        with pytest.raises(Refused, match="is not the broker of this line's fleet"), one_time_broker(line):
            pass
        assert heard.result() == b""


def test_the_clock_chooses_the_words_for_a_key_that_the_broker_does_not_know():
    line = Office().line("pi-1")
    assert "clock is behind" in unknown_user(line, 0.0)
    assert "used already" in unknown_user(line, line.made_at + 1)
    assert "expired, at 2027-01-15 09:00 UTC" in unknown_user(line, line.expires_at)


@pytest.mark.parametrize(
    ("text", "options", "code", "words"),
    [
        ("node: pi-2\n", [], 2, "belongs to node 'pi-2', but the line is for 'pi-1'"),
        ("dutty: 0.5\n", [], 2, "did you mean 'duty'"),
        ("state_dir: /srv\n", ["--install"], 2, "leave it out for a service"),
        ("# nothing\n", ["--keep-broker"], 2, "needs its own user to enrol"),
        ("# nothing\n", [], 3, "the line is still valid"),
        ("node: 101\n", [], 2, "belongs to node '101', but"),
        ("labels: {room: 12}\nbroker: {port: '1884'}\n", [], 3, "the line is still valid"),
    ],
)
def test_a_join_that_cannot_succeed_changes_no_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str, options: list[str], code: int, words: str
):
    (path := tmp_path / "agent.yaml").write_text(text)
    line = replace(Office().line("pi-1"), host="127.0.0.1", password_port=free_port()).line
    assert app.main(["join", line, "--config", str(path), *options]) == code
    assert words in capsys.readouterr().err
    assert (list(tmp_path.iterdir()), path.read_text()) == ([path], text)


@pytest.mark.parametrize(("coordinator_days", "node_days"), [(-400, 0), (-400, -20_000), (0, 400)])
def test_join_stores_no_expired_certificate_and_the_line_works_once_the_clock_is_set(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, coordinator_days: int, node_days: int
):
    office, path = Office(), tmp_path / "agent.yaml"
    line = office.line("pi-1")
    monkeypatch.setattr(joining, "one_time_broker", lambda _: nullcontext())
    monkeypatch.setattr(joining, "Asking", lambda line, key, *_: nullcontext(Mock(answer=lambda: office.join(line, key))))
    monkeypatch.setattr(joining, "time", Mock(time=lambda: office.now + node_days * 86_400))
    office.core.wall.follow(coordinator_days * 86_400)
    with pytest.raises(Refused, match=r"a certificate that ended on .* run the same line again"):
        joining.join(line, path)
    assert not path.exists() and not list(tmp_path.glob("*.crt"))
    office.core.wall.follow(node_days := 0)
    joining.join(line, path)
    assert certificate_in(str(tmp_path / "agent.crt"), "")


@pytest.mark.thorough
def test_a_renewal_is_kept_in_the_state_folder_until_the_node_joins_again(tmp_path: Path):
    identities = Identities(tmp_path / "keys", "main")
    files = identities.of("pi-1", "node", valid_s=100)
    config = AgentConfig("pi-1", identity=files, broker=BrokerConfig(tls_ca=files.ca, tls_cert=files.certificate, tls_key=files.key))
    running = renewable(config, tmp_path)
    assert running.identity is not None and running.broker.tls_cert == running.identity.certificate != files.certificate
    new = identities.authority.issue("pi-1", "node", Keyring.read(files).own.public_key, FAR)
    events: queue.SimpleQueue[Renewed] = queue.SimpleQueue()
    for certificate, problem in ((b"junk", "exit code 1: the certificate was not issued by this fleet's CA"), (new, None)):
        Renewer(running.identity, events.put).offer(certificate)
        assert events.get(timeout=60) == Renewed(problem)
    assert certificate_in(renewable(config, tmp_path).broker.tls_cert, "") == new
    identities.of("pi-1", "node")
    assert certificate_in(renewable(config, tmp_path).broker.tls_cert, "") == certificate_in(files.certificate, "")
    assert len(list(tmp_path.glob("*.crt"))) == 1


def test_a_certificate_of_another_ca_holder_or_key_or_an_older_one_is_not_stored(tmp_path: Path):
    identities = Identities(tmp_path, "main")
    files, issue = identities.of("pi-1", "node"), identities.authority.issue
    own = Keyring.read(files)
    point = own.own.public_key
    for certificate in (
        Authority.new("main").issue("pi-1", "node", point, FAR),
        issue("pi-2", "node", point, FAR),
        issue("pi-1", "operator", point, FAR),
        issue("pi-1", "node", point_of(new_key().public_key()), FAR),
        issue("pi-1", "node", point, own.own.expires_at - 1),
    ):
        with pytest.raises(WireError):
            checker.renew(files, certificate)
    assert certificate_in(files.certificate, "") == own.certificate
