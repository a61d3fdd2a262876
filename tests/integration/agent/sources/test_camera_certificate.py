"""A camera's password goes only to the first certificate that it has shown. The cameras are servers on loopback."""

import contextlib
import re
import shlex
import socketserver
import ssl
import threading
from datetime import UTC, datetime
from io import BytesIO
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from PIL import Image

from fog_agent import app
from fog_agent.commands import check
from fog_agent.shared.source_config import SourceConfig
from fog_agent.sources.opening import open_source
from support.cameras import RED, plain_image, wait_for_colour, wait_for_health


def certificate(file, year=2099):
    """Like many a camera's, it names the address that the camera had in its factory."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=192.168.1.64")
    dates = datetime(2000, 1, 1, tzinfo=UTC), datetime(year, 1, 1, tzinfo=UTC)
    signed = x509.CertificateBuilder(name, name, key.public_key(), 1, *dates).sign(key, hashes.SHA256())
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    file.write_bytes(secret + signed.public_bytes(pem))
    (context := ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)).load_cert_chain(file)
    return context


class Handler(socketserver.BaseRequestHandler):
    """Asks for the password. It then gives a photo over HTTP, or 404 over RTSP, or sends the client on."""

    def handle(self):
        server, tls = self.server, self.server.tls
        with contextlib.suppress(OSError), tls.wrap_socket(self.request, True) if tls else self.request as link:
            while request := link.recv(4096).decode():
                server.requests.append((tls, request))
                status, body = "401 No\r\nWWW-Authenticate: Basic realm=a", BytesIO()
                if "Authorization" in request and server.redirect:
                    status = f"302 Found\r\nLocation: {server.redirect}"
                elif "Authorization" in request and request.startswith("GET"):
                    status = "200 OK"
                    Image.fromarray(plain_image(RED)).save(body, "JPEG")
                elif "Authorization" in request:
                    status = "404 Not Found"
                sequence = re.search(r"CSeq: \d+\r\n", request)
                start = f"RTSP/1.0 {status}\r\n{sequence[0]}" if sequence else f"HTTP/1.1 {status}\r\n"
                link.sendall(f"{start}Content-Length: {body.tell()}\r\n\r\n".encode() + body.getvalue())


@contextlib.contextmanager
def serving(tls, redirect=""):
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads, server.tls, server.redirect, server.requests = True, tls, redirect, []
        server.host = f"127.0.0.1:{server.server_address[1]}"
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


@contextlib.contextmanager
def reading(scheme, server, folder):
    config = SourceConfig(**{"video" if "http" in scheme else "rtsp": f"{scheme}://ada:s3cret@{server.host}/a"})
    with contextlib.closing(open_source("belt", config, {}, pin_folder=str(folder))) as camera:
        camera.start()
        yield camera


def logs_in(camera):
    return wait_for_health(camera, lambda health: health.state == "live" or "(404)" in health.problem)


def refuses(camera):
    return wait_for_health(camera, lambda health: "certificate has changed" in health.problem)


@pytest.mark.parametrize(("scheme", "year"), [("https", 2099), ("rtsps", 2001)])
def test_another_certificate_gets_nothing_until_it_is_accepted(tmp_path, scheme, year):
    folder, other = tmp_path / "state of pi-1", certificate(tmp_path / "other")
    with serving(certificate(tmp_path / "first", year)) as server:
        with reading(scheme, server, folder) as camera:
            logs_in(camera)
            server.tls = other
            assert refuses(camera).state == "failed"
        with reading(scheme, server, folder) as restarted:
            *_, pin = shlex.split(refuses(restarted).problem.split("`")[1])
            assert other not in dict(server.requests)
            Path(pin).unlink()
            logs_in(restarted)
        assert Path(pin).exists() and other in dict(server.requests)


def test_the_check_sends_no_password_that_the_agent_would_not(tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(check, "_check_broker", lambda config: "not asked")
    with serving(certificate(tmp_path / "first")) as server:
        with reading("https", server, tmp_path) as camera:
            wait_for_colour(camera, RED)
        assert f"Host: {server.host}\r\n" in server.requests[0][1]
        server.tls = certificate(tmp_path / "other")
        source = f"{{video: 'https://ada:s3cret@{server.host}/a'}}"
        (file := tmp_path / "agent.yaml").write_text(f"node: a\nstate_dir: {tmp_path}\nsources: {{belt: {source}}}")
        assert app.main(["check", "--config", str(file)]) and "certificate has changed" in capfd.readouterr().err
        assert server.tls not in dict(server.requests)


@pytest.mark.parametrize(("scheme", "problem"), [("https", "(401)"), ("http", "(401)"), ("rtsps", "redirects")])
def test_the_password_does_not_follow_a_redirect(tmp_path, scheme, problem):
    tls = None if scheme == "http" else certificate(tmp_path / "first")
    with (
        serving(None) as other,
        serving(tls, f"{scheme[:4]}://{other.host}/b") as server,
        reading(scheme, server, tmp_path) as camera,
    ):
        wait_for_health(camera, lambda health: problem in health.problem)
        assert not any("Authorization" in request for _, request in other.requests)
