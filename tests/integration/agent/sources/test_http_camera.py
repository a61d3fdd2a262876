"""Cameras that offer MJPEG or snapshots, against a server on loopback."""

import base64
import contextlib
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from io import BytesIO
from unittest.mock import MagicMock

import pytest
from PIL import Image

from fog_agent.shared.source_config import SourceConfig
from fog_agent.shared.source_paths import with_absolute_paths
from fog_agent.sources import video_input
from fog_agent.sources.video_frames import video_rows
from fog_common.errors import ConfigError
from support.cameras import (
    BLUE,
    RED,
    TIMEOUT_S,
    has_colour,
    image_signature,
    plain_image,
    started_camera,
    wait_for_colour,
    wait_for_health,
)


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.paths.append(self.path)
        if self.headers["Authorization"] != f"Basic {base64.b64encode(b'ada:s3cret').decode()}":
            self.answer(401, "text/plain", b"")
        elif self.server.colour is None or self.path == "/missing":
            self.answer(404, "text/plain", b"")
        elif self.path.startswith("/page"):
            self.answer(200, "text/html", b"<html><body>Please log in to see the camera</body></html>")
        elif self.path == "/list.m3u8":
            self.answer(200, "audio/mpegurl", b"#EXTM3U\n#EXT-X-TARGETDURATION:1\n#EXTINF:1,\n/a.ts\n")
        elif self.path.startswith("/stream"):
            self.answer(200, "multipart/x-mixed-replace; boundary=a-rather-long-boundary-1234567890", b"")
            with contextlib.suppress(OSError):
                while colour := self.server.colour:
                    content = jpeg(colour)
                    length = b"" if "bare" in self.path else b"Content-Length: %d\r\n" % len(content)
                    start = b"--a-rather-long-boundary-1234567890\r\n%bContent-Type: image/jpeg\r\n\r\n" % length
                    self.wfile.write(start + content + b"\r\n")
                    threading.Event().wait(0.04)  # the frame rate
        else:
            self.answer(200, "image/jpeg", jpeg(self.server.colour))

    def answer(self, status, content_type, body):
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("WWW-Authenticate", 'Basic realm="camera"')
        if body and "bare" not in self.path:
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def jpeg(colour):
    file = BytesIO()
    Image.fromarray(plain_image(colour, 320, 240)).save(file, "JPEG")
    return file.getvalue()


@pytest.fixture
def server():
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.colour, server.paths, server.host = RED, [], f"127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server
        server.colour = None
        server.shutdown()


@pytest.mark.parametrize("path", ["stream", "snapshot.jpg"])
def test_a_camera_is_followed_through_an_outage_and_into_the_dark(server, tmp_path, path):
    (tmp_path / "password").write_text("s3cret")
    (tmp_path / "password").chmod(0o600)
    keys = {"video": f"http://{server.host}/{path}", "username": "ada", "password_file": str(tmp_path / "password")}
    with started_camera(**keys, rate=20) as camera:
        wait_for_colour(camera, RED)
        server.colour = None
        assert wait_for_health(camera, lambda health: "(404)" in health.problem).state == "failed"
        server.colour = BLUE
        wait_for_colour(camera, BLUE)
        assert "one colour" in camera.read(TIMEOUT_S)[0].problem and camera.health().state == "live"
        server.colour = (3, 3, 3)
        wait_for_colour(camera, (3, 3, 3))
        assert "all black" in camera.read(TIMEOUT_S)[0].problem


@pytest.mark.parametrize("path", ["stream.mjpg", "stream-bare.jpg", "bare.jpg", "snap.cgi?c=1", "a%20d.jpg"])
def test_usual_addresses_are_read_without_the_environments_proxy(server, monkeypatch, path):
    monkeypatch.setenv("http_proxy", f"http://{server.host}")
    monkeypatch.delenv("no_proxy", raising=False)
    with contextlib.closing(video_rows(f"http://ada:s3cret@{server.host}/{path}", image_signature(), None)) as rows:
        assert all(has_colour(next(rows).row, RED) for _ in range(2))
    assert set(server.paths) == {f"/{path}"}


@pytest.mark.parametrize(
    ("user", "path", "problem"),
    [
        ("bob", "a", "401"),
        ("ada", "missing", "404"),
        *(("ada", path, "neither MJPEG|no picture") for path in ("page", "page.jpg", "list.m3u8")),
    ],
)
def test_a_refusal_says_why_without_the_password(server, user, path, problem):
    with pytest.raises(ConfigError, match=problem) as error:
        next(video_rows(f"http://{user}:s3cret@{server.host}/{path}", image_signature(), None))
    assert "s3cret" not in str(error.value) and set(server.paths) == {f"/{path}"}


def test_an_address_is_no_path_and_is_shown_without_its_secrets(tmp_path):
    config = SourceConfig(video="https://ada:s3cret@cam/snap?pwd=s3cret")
    assert with_absolute_paths(config, tmp_path) == config and config.text == "https://cam"


def test_a_device_is_asked_for_its_size(monkeypatch):
    monkeypatch.setattr(video_input.av, "open", opened := MagicMock())
    video_input.open_video("device", "/dev/video9", size=(640, 480))
    assert opened.call_args.kwargs["container_options"]["video_size"] == "640x480"
