"""Alarms reach HTTP and SMTP servers, as plain text, and no output shows a token."""

import logging
import shutil
import socket
import ssl
import subprocess
import sys
import time
from contextlib import ExitStack
from itertools import count
from queue import SimpleQueue
from unittest.mock import Mock

import pytest

from fog_common.bus.base import Disconnected
from fog_common.errors import ConfigError, Refused
from fog_common.system.inbox import Inbox
from fog_coordinator.alarms.notifier import BURST, FIRST_RETRY_S, MAX_WAITING, SUMMARY_EVERY_S
from fog_coordinator.core import Core
from fog_coordinator.shell import app, message_sender
from fog_coordinator.shell.config import CoordinatorConfig
from fog_coordinator.shell.journal import Journal
from fog_coordinator.shell.message_sender import MessageSender
from fog_coordinator.shell.message_text import title_and_body
from fog_coordinator.shell.result_folder import ResultFolder
from fog_coordinator.shell.service import Service
from fog_coordinator.state.effects import Notice, Notify
from support.message_servers import Smtp, message_server

TOKEN = "tk_s3cret"
MARKUP = "<at>ada</at> [a](b) **c** @all =?utf-8?q?=3Cb=3E?=\r\nBcc: eve"
MAIL = f"mailto://fog:{TOKEN}@HOST?from=fog@example.com&to=ada@example.com"


def alarm(number=7, machine="hall/pump-2", kind="alarm"):
    return Notice(kind, f"Alarm {number}: {machine}", f"13 × the threshold at {machine}.", 1_800_000_000 + number)


def send(url, server, *notices):
    sender, outcomes = MessageSender([url.replace("HOST", server.host)]), SimpleQueue()
    sender.submit(Notify("1", *sender.addresses, notices or (alarm(),)), outcomes.put)
    return outcomes.get(timeout=60).problem


@pytest.fixture(autouse=True)
def no_token_is_logged(caplog, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")
    caplog.set_level(logging.DEBUG)
    yield
    assert TOKEN not in str([record.getMessage() for record in caplog.get_records("call")])


@pytest.fixture
def http():
    with message_server() as server:
        yield server


@pytest.fixture
def smtp():
    with message_server(Smtp) as server:
        yield server


class Coordinator:
    """A service without a broker, whose loop and clock the test drives."""

    def __init__(self, folder, urls):
        self.now, self.inbox, self.journal, self.nonces = 1000.0, Inbox(), Journal.in_folder(folder), count()
        self.service = Service(
            "main",
            core=self.make_core(self.journal.load()),
            make_core=self.make_core,
            journal=self.journal,
            results=ResultFolder(folder / "results"),
            start_model_check=Mock(),
            bus=Mock(),
            inbox=self.inbox,
            clock=lambda: self.now,
            message_sender=MessageSender(urls),
        )
        self.service._handle(Disconnected("no broker"), self.now)

    def make_core(self, tables):
        core = Core(f"c{next(self.nonces)}", tables)
        self.notifier = core.alarms.notifier
        return core

    def tick(self, *notices, seconds=1.0):
        for notice in notices:
            self.notifier.add(notice)
        self.now += seconds
        self.service._process_batch(None)

    def take_outcome(self):
        outcome = self.inbox.next(60)
        assert outcome is not None
        self.service._handle(outcome, self.now)
        self.tick(seconds=0)
        return outcome


@pytest.fixture
def start(tmp_path):
    with ExitStack() as stack:

        def restart(*urls):
            stack.close()
            coordinator = Coordinator(tmp_path, urls)
            stack.callback(coordinator.journal.close)
            return coordinator

        yield restart


def test_ntfy_gets_the_token_and_no_icon_from_a_public_host(http):
    assert send(f"ntfy://{TOKEN}@HOST/pumps?priority=high", http) == ""
    _, headers, body = http.take()
    assert (headers["Authorization"], headers["X-Priority"], headers["X-Icon"]) == (f"Bearer {TOKEN}", "high", None)
    assert (body["topic"], body["title"]) == ("pumps", "Alarm 7: hall/pump-2")
    assert body["message"].startswith("13 × the threshold")


@pytest.mark.parametrize(
    ("given", "kinds", "sent"),
    [
        ("high", ["end"], None),
        ("5", ["end"] * 2, None),
        ("low", ["end"], "low"),
        ("max", ["end", "alarm"], "max"),
        ("high", ["slow"], "low"),
        ("min", ["slow"], "min"),
        ("max", ["slow", "alarm"], "max"),
    ],
)
def test_an_end_has_the_normal_priority_at_most_and_a_slow_change_a_low_one(http, given, kinds, sent):
    assert send(f"ntfy://HOST/pumps?priority={given}", http, *(alarm(kind=kind) for kind in kinds)) == ""
    assert http.take().headers["X-Priority"] == sent


def test_an_end_has_the_normal_priority_where_that_is_a_number(http):
    assert [
        send(f"gotify://HOST/{TOKEN}?priority=high", http, alarm(kind=kind)) for kind in ("alarm", "end", "slow")
    ] == [""] * 3
    assert [http.take().body["priority"] for _ in range(3)] == [8, 5, 3]


def test_ntfys_daily_quota_is_named(http):
    http.status, http.ntfy_code = 429, 8
    assert "42908: its daily quota" in send(f"ntfy://HOST/{TOKEN}", http)


def test_a_timeout_before_the_message_is_told_from_one_after_it():
    with socket.create_server(("127.0.0.1", 0)) as mute:
        server = Mock(host=f"127.0.0.1:{mute.getsockname()[1]}")
        for url in (f"{MAIL}&cto=0.05", "jsons://HOST/hook?cto=0.05"):
            assert send(url, server) == "the server cannot be reached"
        assert send("json://HOST/hook?rto=0.05", server) == "the server does not answer in time"


@pytest.mark.parametrize(
    ("kind", "severity"), [("alarm", "failure"), ("slow", "warning"), ("end", "success"), ("test", "info")]
)
def test_a_webhook_can_tell_an_alarm_from_its_end(http, kind, severity):
    assert send(f"json://HOST/{TOKEN}", http, alarm(kind=kind)) == ""
    post = http.take()
    assert (post.path, post.body["type"]) == (f"/{TOKEN}", severity)


@pytest.mark.parametrize("options", ["", "&format=html"])
def test_names_stay_text_in_an_email(smtp, options):
    assert send(MAIL + options, smtp, alarm(machine=MARKUP)) == ""
    mail = smtp.take()
    assert (mail["To"], mail["Bcc"]) == ("ada@example.com", None)
    assert mail["Subject"].startswith("Alarm 7: ‹at›ada") and "<" not in mail["Subject"]
    assert "‹at›ada" in mail.get_body().get_content()


@pytest.mark.filterwarnings("ignore:Unverified HTTPS")
@pytest.mark.parametrize("store", ["SSL_CERT_FILE", "SSL_CERT_DIR", "REQUESTS_CA_BUNDLE"])
def test_names_stay_text_in_teams_whose_certificate_is_checked(tmp_path, monkeypatch, store):
    command = (
        "openssl req -x509 -newkey ed25519 -nodes -keyout key -out cert -subj /CN=a -addext subjectAltName=IP:127.0.0.1"
    )
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "cert", tmp_path / "key")
    with message_server(tls=tls) as server:
        url = f"workflows://HOST/abc/{TOKEN}"
        assert send(url, server) == "the server's certificate is not trusted"
        assert send(f"ntfys://HOST/{TOKEN}?verify=no", server) == "" and server.take()
        trusted = shutil.copy(tmp_path / "cert", tmp_path / "site.pem")
        subprocess.run(["openssl", "rehash", tmp_path], check=True, capture_output=True)
        monkeypatch.setenv(store, str(tmp_path if store == "SSL_CERT_DIR" else trusted))
        assert send(url, server, alarm(machine=MARKUP)) == ""
        card = server.take().body["attachments"][0]["content"]
    assert "entities" not in card["msteams"]
    assert [set(block["text"]) & set("<[*@") for block in card["body"]] == [set(), set()]


@pytest.mark.parametrize("scheme", ["json", "ntfy"])
@pytest.mark.parametrize("status", ["302 Found", "403 Forbidden", "503 Service Unavailable"])
def test_an_http_status_is_the_reason(http, scheme, status):
    http.status = int(status[:3])
    assert send(f"{scheme}://HOST/{TOKEN}", http) == f"the server answers HTTP {status}"


@pytest.mark.parametrize(
    ("command", "code", "reason"),
    [
        ("AUTH", 535, "password"),
        ("AUTH", 454, "answers 454"),
        ("MAIL", 550, "sender"),
        ("RCPT", 550, "recipient"),
        ("DATA", 451, "answers 451"),
    ],
)
def test_a_mail_servers_refusal_is_the_reason(smtp, command, code, reason):
    smtp.smtp_replies[command] = f"{code} {TOKEN}"
    assert send(MAIL, smtp).endswith(reason)


def test_a_failed_connection_is_the_reason(http, smtp):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        closed = Mock(host=f"127.0.0.1:{unused.getsockname()[1]}")
        assert send(f"json://HOST/{TOKEN}", closed) == send(MAIL, closed) == "connection refused"
    assert "STARTTLS" in send(MAIL.replace("mailto", "mailtos"), smtp)
    http.answers.clear()
    assert send(f"json://HOST/{TOKEN}?rto=0.01", http) == "the server does not answer in time"


def test_a_message_is_retried_across_a_restart_and_the_correction_of_its_token(start, http, tmp_path):
    http.status = 401
    coordinator = start(f"json://{http.host}/{TOKEN}")
    coordinator.tick(alarm())
    coordinator.take_outcome()
    coordinator.tick(alarm(kind="end"), seconds=FIRST_RETRY_S)
    coordinator.take_outcome()
    assert list(coordinator.notifier.failures()) == [("1 (json)", 2, "the server answers HTTP 401 Unauthorized")]
    assert not any(TOKEN.encode() in file.read_bytes() for file in tmp_path.glob("journal*"))
    http.status = 200
    coordinator = start(f"ntfy://{http.host}/new", f"json://{http.host}/corrected")
    coordinator.tick()
    assert [coordinator.take_outcome().problem for _ in range(2)] == ["", ""]
    assert [http.take().body["type"] for _ in range(2)] == ["failure", "success"]
    assert http.received.empty() and not coordinator.journal.load()["notices"]


def test_a_rebuilt_core_has_the_addresses_and_repeats_nothing(start, http):
    coordinator = start(f"json://{http.host}")
    coordinator.tick(alarm(1))
    coordinator.service._rebuild_core(coordinator.now)
    coordinator.service._handle(Disconnected("no broker"), coordinator.now)
    coordinator.tick(alarm(2))
    coordinator.tick()
    assert [coordinator.take_outcome().problem for _ in range(3)] == [""] * 3
    assert [http.take().body["title"] for _ in range(2)] == [alarm(1).title, alarm(2).title]


def test_a_flood_becomes_a_summary(start, smtp):
    coordinator = start(MAIL.replace("HOST", smtp.host))
    for number in range(BURST):
        coordinator.tick(alarm(number))
        coordinator.take_outcome()
        assert smtp.take()["Subject"] == alarm(number).title
    coordinator.tick(alarm(100))
    coordinator.tick(*(alarm(number, kind="end") for number in range(200, 500)))
    coordinator.tick(alarm(101), seconds=SUMMARY_EVERY_S)
    mail = smtp.take()
    *listed, rest = mail.get_body().get_content().splitlines()
    assert mail["Subject"] == "Alarms: 2 new, 300 ended"
    assert [line[:9] for line in listed[:3]] == ["Alarm 101", "Alarm 100", "Alarm 499"]
    assert rest.startswith(f"And {302 - len(listed)} more")


def test_waiting_messages_are_bounded_and_go_with_their_address(start, http):
    coordinator = start(f"json://{http.host}")
    coordinator.tick(*(alarm(number, "x" * 500) for number in range(MAX_WAITING + 5)))
    assert len(coordinator.journal.load()["notices"]) == MAX_WAITING
    assert len(http.take().body["message"]) <= 1000
    coordinator = start()
    coordinator.tick()
    assert not coordinator.journal.load()["notices"]


def test_an_address_that_hangs_holds_up_no_other(start, http, smtp):
    http.answers.clear()
    coordinator = start(f"json://{http.host}", MAIL.replace("HOST", smtp.host))

    def states():
        return {each.address: each.state for each in coordinator.notifier.test(0, 0, "ada", "t1").deliveries}

    states()
    coordinator.tick()
    coordinator.take_outcome()
    assert states() == {"1 (json)": "pending", "2 (email)": "sent"}
    http.status = 500
    http.answers.set()
    coordinator.take_outcome()
    assert states() == {"1 (json)": "failed", "2 (email)": "sent"}


def test_attempts_that_hang_are_given_up_and_bounded(http, monkeypatch):
    monkeypatch.setattr(message_sender, "DEADLINE_S", 0)
    http.answers.clear()
    sender, outcomes = MessageSender([f"json://{http.host}"]), SimpleQueue()
    for reason in ("the server", "the server", "earlier attempts"):
        sender.submit(Notify("1", "json-1", (alarm(),)), outcomes.put)
        assert outcomes.get(timeout=60).problem.startswith(reason)
    http.answers.set()
    assert http.take() and http.take()


def test_tests_need_an_address_and_are_limited():
    notifier = Core("c", {}).alarms.notifier
    with pytest.raises(ConfigError, match="no address"):
        notifier.test(0, 0, "ada", "t")
    notifier.addresses = {"json-1": "1 (json)"}
    for number in range(BURST):
        notifier.test(0, 0, "ada", f"t{number}")
    with pytest.raises(Refused, match="try again"):
        notifier.test(0, 0, "ada", "t")


def test_the_time_is_local_and_names_its_zone(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "CET-1")
        time.tzset()
        _, body = title_and_body([alarm()])
    time.tzset()
    assert body.endswith("\n2027-01-15 09:00:07 CET")


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("notify: ntfy://host/TOKEN", "expected a list"),
        ("notify:\n  -ntfy:/host/TOKEN", "expected a list"),
        ("notify:ntfy://host/TOKEN", "expected a mapping"),
        ("notify:\n  - ntfy: //host/TOKEN", "expected text"),
        ("notify: [json://host/TOKEN?a=b]", "not YAML"),
        ('notify:\n  - "json://host/TOKEN', "not YAML"),
        ("notfy: [json://host/TOKEN]\njson://host/TOKEN:", "did you mean 'notify'"),
        ("fleet: hall\n  - json://host/TOKEN", "write `notify:` above"),
        ("notify: [json://host, TOKEN]", "address 2 is not a URL"),
        ("notify: [nfty://host/TOKEN]", "address 1 is not a URL"),
        ("notify: [https://host/TOKEN]", "jsons://HOST/PATH"),
        ("notify:\n  - json://host/a\n    json://host/TOKEN", "several URLs"),
        ("notify: [ntfy://TOKEN]", "a server and a topic"),
        ("notify: [ntfy://my..host/TOKEN]", "a server and a topic"),
        ("notify: [ntfy://TOKEN@host]", "a server and a topic"),
        ("notify:\n  - mailto://a:TOKEN@example.com?to=a@example.com", "password without TLS"),
        ("notify:\n  - mailto://a:TOKEN@example.com?to=ada", "no valid recipient"),
        ("notify:\n  - mailto://a:TOKEN@example.com?to=a@example.com,b@example.com", "several recipients"),
    ],
)
def test_a_wrong_configuration_is_explained_without_its_token(tmp_path, capsys, text, error):
    (file := tmp_path / "coordinator.yaml").write_text(text.replace("TOKEN", TOKEN))
    assert app._run(["check", "--config", str(file), "--state-dir", str(tmp_path), "--debug"]) == 2
    output = "".join(capsys.readouterr())
    assert error in output and TOKEN not in output


def test_the_address_that_teams_shows_is_understood():
    path = "powerautomate/automations/direct/workflows/abc/triggers/manual/paths/invoke"
    url = f"https://a.environment.api.powerplatform.com:443/{path}?api-version=1&sig={TOKEN}"
    assert MessageSender([url]).addresses == {"workflows-1": "1 (workflows)"}
    assert TOKEN not in repr(CoordinatorConfig(notify=(url,)))


def test_a_missing_apprise_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "apprise", None)
    with pytest.raises(ConfigError, match=r"foglearn\[notify\]"):
        MessageSender(["json://127.0.0.1"])
