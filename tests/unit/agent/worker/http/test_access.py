"""What the node's owner decides: address, token, TLS, ports."""

import datetime
import socket
import ssl
import sys
from contextlib import closing
from http.client import HTTPSConnection

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from fog_agent.commands import check, install
from fog_agent.daemon.node.state_folder import StateDir
from fog_agent.shared.config import AgentConfig, load_config
from fog_agent.shared.http_config import HttpConfig
from fog_agent.worker.http.startup import HttpFrontend
from fog_common.config import parse
from fog_common.errors import ConfigError
from fog_common.system import systemd_units
from fog_common.system.ports import free_port
from fog_common.wire.control.messages import TaskState, WorkerState
from fog_common.wire.serving.deployment import ServingState
from support.echo_server import INFER_PATH, EchoWorker, echo_server, fetch, request_body, send_raw

TOKEN = "0123456789abcdef"
REPORT = WorkerState(
    "j", 1, "ready", tasks=(TaskState("entry-a", 1, serving=ServingState()),), counters={"requests": 5.0}
)


@pytest.fixture(autouse=True)
def credentials(tmp_path, monkeypatch):
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(tmp_path))
    (tmp_path / "token").write_text(TOKEN + "\n")
    (tmp_path / "empty").write_text("\n")
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=localhost")
    certificate = x509.CertificateBuilder(
        name, name, key.public_key(), 1, datetime.datetime(2020, 1, 1), datetime.datetime(2120, 1, 1)
    )
    pem = serialization.Encoding.PEM
    (tmp_path / "cert").write_bytes(certificate.sign(key, hashes.SHA256()).public_bytes(pem))
    (tmp_path / "key").write_bytes(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )


def agent(http: str) -> AgentConfig:
    return parse(f"node: a\nhttp: {{{http}}}", AgentConfig)


@pytest.mark.parametrize(
    ("http", "words"),
    [
        ("host: 0.0.0.0", "`token_file` is needed"),
        ("host: '::'", "`token_file` is needed"),
        ("host: ''", "expected an IP address"),
        ("token_file: empty", "one word of 16"),
        ("token_file: missing", "http.token_file: cannot read"),
        ("tls_key: key", "needs both"),
        ("tls_cert: cert, tls_key: token", "expected PEM"),
        ("host: 203.0.113.77, token_file: token", "cannot listen on port 8000 of 203.0.113.77"),
    ],
)
def test_check_refuses_an_invalid_http_section(http, words):
    with pytest.raises(ConfigError, match=words):
        check._check_http(agent(http))


def test_every_route_except_health_needs_the_token():
    with echo_server(token_file="token") as served:
        for wrong in ("", "Bearer", f"Bearer {TOKEN[:-1]}", f"Bearer {TOKEN}é", f"Basic {TOKEN}"):
            assert fetch(served.url, INFER_PATH, request_body(), {"Authorization": wrong})[0] == 401
        assert [fetch(served.url, path)[0] for path in ("/v2", "/v2/models/dogs", "/x", "/v2/health/ready")] == [
            401,
            401,
            401,
            200,
        ]
        assert fetch(served.url, INFER_PATH, request_body(), {"Authorization": f"bearer {TOKEN}"})[0] == 200
    assert served.counters["errors/unauthorized"] == 8


def test_failed_or_stalled_tls_handshakes_do_not_block_other_clients(tmp_path, caplog):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(tmp_path / "cert")
    with echo_server(tls_cert="cert", tls_key="key", max_connections=1) as served:
        with pytest.raises(ConnectionError):
            fetch(served.url, "/v2")
        with (
            send_raw(served.url, b"") as silent,
            closing(HTTPSConnection(served.url.replace("https://127.0.0.1", "localhost"), context=context)) as secure,
        ):
            secure.request("POST", INFER_PATH, request_body())
            assert secure.getresponse().status == 200 and silent.recv(1) == b""
    assert not caplog.records


def test_a_service_gets_token_and_key_as_credentials(tmp_path, monkeypatch):
    monkeypatch.setattr(systemd_units, "HIDDEN_FOLDERS", ())
    (tmp_path / "agent.yaml").write_text("node: a\nhttp: {token_file: token, tls_cert: cert, tls_key: key}\n")
    files = install.plan_files(load_config(tmp_path / "agent.yaml"), tmp_path / "agent.yaml", tmp_path)
    loaded = files[systemd_units.UNIT_DIR / "fog-agent.service.d/credentials.conf"]
    assert all(
        f"LoadCredential={name}:/etc/foglearn/{name}" in loaded and systemd_units.CONFIG_DIR / name in files
        for name in ("token", "cert", "key")
    )
    with pytest.raises(ConfigError, match="below 1024"):
        install.plan_files(agent("port: 443"), tmp_path / "empty", tmp_path)


def test_a_job_keeps_its_port_and_an_ended_one_frees_it(tmp_path):
    def port(job, wanted, configured=8000):
        with closing(StateDir(tmp_path)) as state:
            state.claim_job_folder(job, 1.0)
            return state.port_for(job, configured, list(wanted))

    assert [port("a", "ab"), port("b", "ab"), port("b", "b"), port("a", "ab")] == [8000, 8001, 8001, 8000]
    assert [port("c", "bc"), port("a", "abc"), port("a", "abc", 9000)] == [8000, 8002, 9000]
    assert port("a", "a", 0) == port("a", "a", 0) != 0


def test_a_port_in_use_is_named_and_taken_when_it_is_free():
    port = free_port()
    with closing(HttpFrontend(EchoWorker(), HttpConfig(port=port))) as frontend:
        with socket.create_server(("127.0.0.1", port)):
            frontend.open()
            assert (
                f"port {port} of 127.0.0.1 is in use"
                in frontend.add_to_report(REPORT, True).tasks[0].serving.no_url_reason
            )
            assert "the port is in use" in check._check_http(agent(f"port: {port}"))
        frontend.open()
        assert fetch(f"http://127.0.0.1:{port}", "/x")[0] == 404
        report = frontend.add_to_report(REPORT, True)
        assert (report.tasks[0].serving, report.counters["requests"]) == (
            ServingState(url=f"http://127.0.0.1:{port}"),
            6,
        )


def test_a_node_without_httptools_reports_why_it_has_no_url(monkeypatch):
    monkeypatch.setitem(sys.modules, "httptools", None)
    frontend = HttpFrontend(EchoWorker(), HttpConfig())
    frontend.open()
    assert "httptools is not installed" in frontend.add_to_report(REPORT, True).tasks[0].serving.no_url_reason
    assert "over the broker only" in check._check_http(agent(""))
