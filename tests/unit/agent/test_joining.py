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
from fog_agent.commands.enrolment import one_time_broker, unknown_user_reason, verify_answer
from fog_agent.daemon.certificate import checker
from fog_agent.daemon.certificate.renewer import CertificateRenewer, RenewalFinished, prepare_for_renewal
from fog_agent.shared.alarm_policy import AlarmPolicy
from fog_agent.shared.config import AgentConfig, load_config
from fog_common.bus.base import BrokerConfig
from fog_common.errors import Refused, WireError
from fog_common.identity.authority import CertificateAuthority
from fog_common.identity.keyring import Keyring
from fog_common.identity.keys import encode_public_key, generate_key
from fog_common.identity.pem_files import read_certificate_der
from fog_common.system.ports import free_port
from fog_common.wire.control.messages import encode
from foglearn.fleet.identities import Identities
from support.enrolling import EnrolmentHarness
from support.identities import FAR_FUTURE


def test_an_enrolment_answer_is_accepted_only_unaltered_and_from_the_invited_ca():
    harness, key = EnrolmentHarness(), generate_key()
    line = harness.invite("pi-1")
    answer = harness.join(line, key)
    assert verify_answer(line, key, encode(answer)) == answer
    foreign = CertificateAuthority.new("main")
    for change in (
        {"insecure": True},
        {"site": "hall"},
        {"ca": foreign.certificate},
        {"public_key": b"x", "refusal": "used"},
    ):
        with pytest.raises(WireError):
            verify_answer(line, key, encode(replace(answer, **change)))
    with pytest.raises(Refused, match="a different CA from the one that the line names"):
        verify_answer(replace(line, ca_key=encode_public_key(foreign.key.public_key())), key, encode(answer))


def test_a_node_that_poses_as_the_broker_receives_nothing(tmp_path: Path):
    identities = Identities(tmp_path, "main")
    files, context = identities.issue("pi-2", "node", ["127.0.0.1"]), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate, files.key)
    context.num_tickets = 0

    def listen() -> bytes:
        with context.wrap_socket(server.accept()[0], server_side=True) as connection:
            return connection.recv(1)

    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as pool:
        server.settimeout(60)
        received, port = pool.submit(listen), server.getsockname()[1]
        line = replace(
            EnrolmentHarness().invite("pi-1"),
            host="127.0.0.1",
            port=port,
            password_port=port,
            ca_key=Keyring.read(files).ca_key,
        )
        with pytest.raises(Refused, match="is not the broker of this line's fleet"), one_time_broker(line):
            pass
        assert received.result() == b""


def test_the_error_for_an_unknown_enrolment_key_depends_on_the_clock():
    line = EnrolmentHarness().invite("pi-1")
    assert "clock is behind" in unknown_user_reason(line, 0.0)
    assert "used already" in unknown_user_reason(line, line.made_at + 1)
    assert "expired, at 2027-01-15 09:00 UTC" in unknown_user_reason(line, line.expires_at)


@pytest.mark.parametrize(
    ("text", "options", "code", "words"),
    [
        ("node: pi-2\n", [], 2, "belongs to node 'pi-2', but the line is for 'pi-1'"),
        ("dutty: 0.5\n", [], 2, "did you mean 'duty'"),
        ("state_dir: /srv\n", ["--install"], 2, "leave it out for a service"),
        ("# nothing\n", ["--keep-broker"], 2, "needs its own user to enrol"),
        ("# nothing\n", [], 3, "the line is still valid"),
        ("", ["--alarms-for", "Ada L"], 2, "--alarms-for"),
        ("duty: 0.5\n...\n", ["--alarms-for", "ada"], 2, "cannot edit this configuration"),
        ("node: 101\n", [], 2, "belongs to node '101', but"),
        ("labels: {room: 12}\nbroker: {port: '1884'}\n", [], 3, "the line is still valid"),
    ],
)
def test_a_join_that_cannot_succeed_changes_no_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str, options: list[str], code: int, words: str
):
    (path := tmp_path / "agent.yaml").write_text(text)
    line = replace(EnrolmentHarness().invite("pi-1"), host="127.0.0.1", password_port=free_port()).text
    assert app.main(["join", line, "--config", str(path), *options]) == code
    assert words in capsys.readouterr().err
    assert (list(tmp_path.iterdir()), path.read_text()) == ([path], text)


@pytest.mark.parametrize(("coordinator_days", "node_days"), [(-400, 0), (-400, -20_000), (0, 400)])
def test_join_stores_no_expired_certificate_and_the_line_works_once_the_clock_is_set(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, coordinator_days: int, node_days: int
):
    harness, path = EnrolmentHarness(), tmp_path / "agent.yaml"
    line = harness.invite("pi-1")
    monkeypatch.setattr(joining, "one_time_broker", lambda _: nullcontext())
    monkeypatch.setattr(
        joining,
        "EnrolmentClient",
        lambda line, key, *_: nullcontext(Mock(request_certificate=lambda: harness.join(line, key))),
    )
    monkeypatch.setattr(joining, "time", Mock(time=lambda: harness.now + node_days * 86_400))
    harness.core.wall_clock.update_offset(coordinator_days * 86_400)
    with pytest.raises(Refused, match=r"a certificate that ended on .* run the same line again"):
        joining.join(line, path)
    assert not path.exists() and not list(tmp_path.glob("*.crt"))
    harness.core.wall_clock.update_offset(node_days := 0)
    joining.join(line, path)
    assert read_certificate_der(str(tmp_path / "agent.crt"), "")


@pytest.mark.thorough
def test_a_renewal_is_kept_in_the_state_folder_until_the_node_joins_again(tmp_path: Path):
    identities = Identities(tmp_path / "keys", "main")
    files = identities.issue("pi-1", "node", valid_s=100)
    config = AgentConfig(
        "pi-1", identity=files, broker=BrokerConfig(tls_ca=files.ca, tls_cert=files.certificate, tls_key=files.key)
    )
    running = prepare_for_renewal(config, tmp_path)
    assert running.identity is not None and running.broker.tls_cert == running.identity.certificate != files.certificate
    new = identities.authority.issue("pi-1", "node", Keyring.read(files).local_holder.public_key, FAR_FUTURE)
    events: queue.SimpleQueue[RenewalFinished] = queue.SimpleQueue()
    for certificate, problem in (
        (b"junk", "the certificate was not issued by this fleet's CA"),
        (new, None),
    ):
        CertificateRenewer(running.identity, events.put).start_renewal(certificate)
        assert events.get(timeout=60) == RenewalFinished(problem)
    assert read_certificate_der(prepare_for_renewal(config, tmp_path).broker.tls_cert, "") == new
    identities.issue("pi-1", "node")
    assert read_certificate_der(prepare_for_renewal(config, tmp_path).broker.tls_cert, "") == read_certificate_der(
        files.certificate, ""
    )
    assert len(list(tmp_path.glob("*.crt"))) == 1


def test_a_certificate_of_another_ca_holder_or_key_or_an_older_one_is_not_stored(tmp_path: Path):
    identities = Identities(tmp_path, "main")
    files, issue = identities.issue("pi-1", "node"), identities.authority.issue
    keyring = Keyring.read(files)
    point = keyring.local_holder.public_key
    for certificate in (
        CertificateAuthority.new("main").issue("pi-1", "node", point, FAR_FUTURE),
        issue("pi-2", "node", point, FAR_FUTURE),
        issue("pi-1", "operator", point, FAR_FUTURE),
        issue("pi-1", "node", encode_public_key(generate_key().public_key()), FAR_FUTURE),
        issue("pi-1", "node", point, keyring.local_holder.expires_at - 1),
    ):
        with pytest.raises(WireError):
            checker.renew(files, certificate)
    assert read_certificate_der(files.certificate, "") == keyring.certificate


@pytest.mark.parametrize(
    ("text", "days", "others"),
    [
        ("", 30, ()),
        ("duty: 0.5  # mine", 30, ()),
        ("policy: {}  # mine\n", 30, ()),
        ('{"duty": 0.5}', 30, ()),
        ("policy:\r\n    # mine\r\n    alarms:\r\n    record: {sources: [007]}\r\n", 30, ()),
        ("policy: {alarms: null, capture: {labellers: [ben, ada]}}  # mine\n", 30, ("ben",)),
        ("policy:\n  alarms: {evidence_days: 0}\n  capture:\n    labellers:\n    - 007  # mine\n", 0, ("007",)),
        ("policy:\n  capture:\n    models: ['*']  # mine\n    labellers: []\n", 30, ()),
    ],
)
def test_join_adds_the_consent_when_asked_and_loses_nothing(tmp_path, monkeypatch, capsys, text, days, others):
    (path := tmp_path / "agent.yaml").write_text(text)
    monkeypatch.setattr(joining, "one_time_broker", lambda _: nullcontext())
    monkeypatch.setattr(joining, "check_not_expired", Mock())

    def join(*options: str) -> AgentConfig:
        harness = EnrolmentHarness()
        monkeypatch.setattr(
            joining,
            "EnrolmentClient",
            lambda line, key, *_: nullcontext(Mock(request_certificate=lambda: harness.join(line, key))),
        )
        assert app.main(["join", harness.invite("pi-1").text, "--config", str(path), *options]) == 0
        return load_config(path)

    before = join()
    assert (before.policy.alarms is not None) == ("evidence_days" in text)
    path.write_text(text)
    after = join("--alarms-for", "ada", "--alarms-for", "no")
    assert "examples to ada, no" in capsys.readouterr().out
    labellers = after.policy.capture.labellers
    assert sorted(labellers) == sorted(["ada", "no", *others])
    capture = replace(before.policy.capture, labellers=labellers)
    assert after == replace(before, policy=replace(before.policy, alarms=AlarmPolicy(days), capture=capture))
    assert join() == join("--alarms-for", "ada") == after
    assert path.read_text().count("# mine") == text.count("# mine")
