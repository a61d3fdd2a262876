"""The HTTP server with a uvicorn that lacks one of its internals."""

from __future__ import annotations

import datetime
import socket
import ssl
import sys
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path
from types import ModuleType
from urllib.parse import urlsplit

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from uvicorn.protocols.http import flow_control, httptools_impl

import fog_agent.worker.http
from fog_agent.worker.http import acceptor, connection
from support.echo_server import INFER_PATH, echo_server, fetch, read_response, request_body, request_head, send_raw
from support.renaming import reimport_renamed

HOLD = request_body({"id": "hold"})
WARNING = "slow HTTP clients are not dropped"
Without = Callable[[ModuleType, str], None]


@pytest.fixture
def without(monkeypatch: pytest.MonkeyPatch) -> Without:
    """Rename something in a module of uvicorn; the next server imports its own modules anew."""

    def rename(module: ModuleType, name: str) -> None:
        reimport_renamed(monkeypatch, module, name)
        for ours in (acceptor, connection):
            monkeypatch.delitem(sys.modules, ours.__name__)
            monkeypatch.delattr(fog_agent.worker.http, ours.__name__.rpartition(".")[2])

    return rename


def status_of(client: socket.socket) -> int:
    with client, client.makefile("rb") as response:
        return int(response.readline().split()[1])


@pytest.mark.parametrize(
    ("module", "name"),
    [
        *(
            (httptools_impl, name)
            for name in ("HttpToolsProtocol", "pipeline", "send_400_response", "response_complete")
        ),
        (flow_control, "write_paused"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_the_fallback_server_answers_and_frees_its_port(
    module: ModuleType, name: str, without: Without, caplog: pytest.LogCaptureFixture
) -> None:
    without(module, name)
    with echo_server() as served:
        status, answer = fetch(served.url, INFER_PATH, request_body())
    assert status == 200 and answer["outputs"][0]["data"] == [1, 2]
    assert name in caplog.text and WARNING in caplog.text
    socket.create_server(("127.0.0.1", urlsplit(served.url).port)).close()


def test_the_fallback_server_bounds_headers_bodies_and_connections(without: Without) -> None:
    without(httptools_impl, "pipeline")
    with echo_server(max_body_mb=1) as served:
        assert status_of(send_raw(served.url, b"GET /" + b"a" * 20_000)) == 400
        assert read_response(send_raw(served.url, request_head("Content-Length: 2000000")))[0] == 413
    with echo_server(max_connections=1) as served:
        busy, reply = (
            send_raw(served.url, request_head(f"Content-Length: {len(HOLD)}") + HOLD),
            served.held_replies.get(timeout=60),
        )
        assert status_of(send_raw(served.url, request_head())) == 503
        reply()
        assert read_response(busy)[0] == 200


def test_the_fallback_server_speaks_tls(without: Without, tmp_path: Path) -> None:
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=localhost")
    certificate = x509.CertificateBuilder(
        name, name, key.public_key(), 1, datetime.datetime(2020, 1, 1), datetime.datetime(2120, 1, 1)
    )
    pem = serialization.Encoding.PEM
    (tmp_path / "cert").write_bytes(certificate.sign(key, hashes.SHA256()).public_bytes(pem))
    (tmp_path / "key").write_bytes(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(tmp_path / "cert")
    without(httptools_impl, "pipeline")
    with (
        echo_server(tls_cert=str(tmp_path / "cert"), tls_key=str(tmp_path / "key")) as served,
        closing(HTTPSConnection("localhost", urlsplit(served.url).port, context=context, timeout=60)) as secure,
    ):
        secure.request("POST", INFER_PATH, request_body())
        assert secure.getresponse().status == 200


@pytest.mark.parametrize("name", ["_unset_keepalive_if_required", "STATUS_LINE"])
def test_unused_uvicorn_internals_may_be_missing_without_a_fallback(
    name: str, without: Without, caplog: pytest.LogCaptureFixture
) -> None:
    without(httptools_impl, name)
    with echo_server() as served:
        assert read_response(send_raw(served.url, request_head(*["a: b"] * 200)))[0] == 431
        assert fetch(served.url, INFER_PATH, request_body())[0] == 200
    assert not caplog.records
