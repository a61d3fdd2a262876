"""A camera with its decoder process, on video files. The tests with an RTSP server are in tests/sources."""

from __future__ import annotations

import base64
import contextlib
import os
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from io import BytesIO
from itertools import pairwise

import numpy as np
import psutil
import pytest
from msgspec.structs import replace
from PIL import Image

from fog_agent.shared.source_config import SourceConfig
from fog_agent.sources import shared_decoder
from fog_agent.sources.camera import Camera, address_with_login
from fog_common.errors import ConfigError
from fog_common.system import child_process
from fog_common.wire.data.media import ImageInput
from fog_common.wire.serving.deployment import TensorSpec
from fog_learning.serving.inference.held_inputs import held_inputs
from fog_learning.serving.inference.media import file_rows
from support.belts import filmed, moving
from support.broker import require_program
from support.cameras import (
    BLUE,
    GREEN,
    RED,
    TIMEOUT_S,
    has_colour,
    image_signature,
    plain_image,
    row_of,
    started_camera,
    wait_for_colour,
    wait_for_health,
    write_clip,
)


def test_a_missing_file_is_played_in_a_loop_once_it_is_there_and_its_region_is_taken(tmp_path):
    with started_camera(video=str(tmp_path / "clip.mkv"), region=[0.5, 0, 1, 1], rate=100) as camera:
        assert "no such file" in wait_for_health(camera, lambda health: health.state == "failed").problem
        assert camera.read(0) == []
        assert camera.whole_picture(64, TIMEOUT_S) is None
        image = np.hstack([plain_image(RED), plain_image(BLUE)])
        write_clip(tmp_path / "new.mkv", [image] * 3).rename(tmp_path / "clip.mkv")
        wait_for_colour(camera, BLUE)
        (photo,) = camera.read(TIMEOUT_S)
        assert (photo.suffix, photo.size) == (".jpg", (64, 48))
        assert has_colour(file_rows([photo.content], image_signature())[0], BLUE)

        write_clip(tmp_path / "new.mkv", [plain_image(GREEN, 32, 32)] * 3).rename(tmp_path / "clip.mkv")
        wait_for_colour(camera, GREEN)
        received = wait_for_health(camera, lambda health: "resolution_changed" in health.faults).received
        wait_for_health(camera, lambda health: health.received > received + 3)
        wait_for_colour(camera, GREEN)
        health = wait_for_health(camera, lambda health: health.dropped)
        assert (health.state, health.problem) == ("live", "")
        assert health.faults["resolution_changed"] == 1
        assert health.last_fault == "the resolution changed to 32 x 32"


def test_a_decoder_that_crashes_or_hangs_is_counted_and_replaced(tmp_path, monkeypatch):
    with started_camera(video=str(write_clip(tmp_path / "clip.mp4", [plain_image(RED)] * 5))) as camera:
        wait_for_colour(camera, RED)
        monkeypatch.setattr(shared_decoder, "MAX_REPORT_GAP_S", 2.0)
        os.kill(camera.decoder_pid, signal.SIGSEGV)
        wait_for_health(camera, lambda health: "decoder_crashed" in health.faults)
        wait_for_colour(camera, RED)
        hung = psutil.Process(camera.decoder_pid)
        hung.suspend()
        wait_for_health(camera, lambda health: "decoder_hung" in health.faults)
        wait_for_colour(camera, RED)
        assert not hung.is_running()
        assert camera.health().state == "live"
        assert camera.health().faults["decoder_crashed"] == 1


def test_the_cpu_time_of_the_decoder_counts_as_that_of_its_parent(tmp_path):
    def children_s() -> float:
        return child_process.process_time() - time.process_time()

    before_s = children_s()
    with started_camera(video=str(write_clip(tmp_path / "clip.mp4", [plain_image(RED)] * 5))) as camera:
        wait_for_health(camera, lambda health: health.received)
        assert children_s() - before_s >= 0.02  # its imports alone take longer


def test_a_refused_connection_shows_no_password_and_closing_wakes_the_reader():
    with socket.socket() as unused, ThreadPoolExecutor() as threads:
        unused.bind(("127.0.0.1", 0))
        with started_camera(rtsp=f"rtsp://admin:secret@127.0.0.1:{unused.getsockname()[1]}/secret?p=secret") as camera:
            reading = threads.submit(camera.read, 2 * TIMEOUT_S)
            health = wait_for_health(camera, lambda health: health.state == "failed")
            decoder = psutil.Process(camera.decoder_pid)
            assert "refuses the connection" in health.problem
            assert "secret" not in repr((health, vars(camera), decoder.cmdline()))
        assert reading.result(TIMEOUT_S) == []
    assert not decoder.is_running()


def test_the_camera_receives_the_password_as_it_is_in_its_file(tmp_path):
    password = "a:b@c/d?e#f%41+g [é]&"
    (tmp_path / "password").write_text(password, encoding="utf-8")
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(TIMEOUT_S)
        address = f"rtsp://127.0.0.1:{server.getsockname()[1]}/main"
        with started_camera(rtsp=address, username="me@plant", password_file=str(tmp_path / "password")) as camera:
            connection, _ = server.accept()
            with connection, connection.makefile("rb") as lines:
                for number in (1, 2):
                    request = b"".join(iter(lines.readline, b"\r\n"))
                    reply = f'RTSP/1.0 401 No\r\nCSeq: {number}\r\nWWW-Authenticate: Basic realm="cam"\r\n\r\n'
                    connection.sendall(reply.encode())
                assert "(401)" in wait_for_health(camera, lambda health: health.state == "failed").problem
    assert b"Authorization: Basic " + base64.b64encode(f"me@plant:{password}".encode()) in request


@pytest.mark.slow
def test_even_a_stopped_decoder_dies_with_its_parent(tmp_path):
    program = (
        "import sys; from fog_agent.sources.camera import *; camera = Camera('belt', SourceConfig(video=sys.argv[1]));"
        "camera.start(); camera.read(60); print(camera.decoder_pid, flush=True); input()"
    )
    command = [sys.executable, "-c", program, write_clip(tmp_path / "clip.mp4", [plain_image(RED)])]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        decoder = psutil.Process(int(parent.stdout.readline()))
        decoder.suspend()
        parent.kill()
    assert decoder.wait(TIMEOUT_S) is None


def test_the_login_is_quoted_and_replaces_that_in_the_address(tmp_path):
    (tmp_path / "password").write_text("a@b:/%\n")
    file = str(tmp_path / "password")
    for keys, expected in (
        ({"rtsp": "rtsp://u:p%40@cam/x"}, "rtsp://u:p%40@cam/x"),
        ({"rtsp": "rtsp://u:p%40@cam/x", "username": "v"}, "rtsp://v:p%40@cam/x"),
        ({"rtsp": "rtsp://u@[::1]:8554/x?a=b@c", "password_file": file}, "rtsp://u:a%40b:%2F%25@[::1]:8554/x?a=b@c"),
    ):
        assert address_with_login("belt", SourceConfig(**keys)) == expected


def test_what_is_missing_is_named_before_the_start(tmp_path, monkeypatch):
    (tmp_path / "long").write_text("@" * 50)
    for keys, message in (
        ({"password_file": str(tmp_path / "long")}, "sources.belt.username"),
        ({"username": "u", "password_file": str(tmp_path / "none")}, "sources.belt.password_file: cannot read"),
        ({"username": "u", "password_file": str(tmp_path / "long")}, "too long"),
    ):
        with pytest.raises(ConfigError, match=message):
            Camera("belt", SourceConfig(rtsp="rtsp://127.0.0.1/main", **keys))
    monkeypatch.setitem(sys.modules, "av", None)
    with pytest.raises(ConfigError, match=r"foglearn\[video\]"):
        Camera("belt", SourceConfig(video="clip.mp4"))


@pytest.mark.parametrize("function", ["av.open", "PIL.Image.Image.save"])
def test_an_exception_in_either_thread_of_the_decoder_is_named_without_its_text(tmp_path, monkeypatch, function):
    code = f"import av, PIL.Image\ndef fail(*args, **keys): raise TypeError('secret')\n{function} = fail\n"
    (tmp_path / "sitecustomize.py").write_text(code)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with started_camera(video=str(write_clip(tmp_path / "clip.mp4", [plain_image(RED)] * 5))) as camera:
        health = wait_for_health(camera, lambda health: health.state == "failed" or camera.read(0.05))
    assert health.problem.startswith("the decoder crashed with TypeError;")
    assert "memory" not in health.problem and "secret" not in repr(health)


def self_signed(file, name):
    """Write a key and its certificate into one file."""
    require_program("openssl", shutil.which("openssl"))
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout - -subj /CN=camera -addext"
    file.write_bytes(subprocess.check_output([*command.split(), f"subjectAltName={name}"]))
    return file


@pytest.mark.parametrize(
    ("name", "tls_ca", "words"),
    [
        ("DNS:camera", "", "(404)"),
        ("IP:127.0.0.1", "camera.pem", "(404)"),
        ("IP:127.0.0.1", "other.pem", "certificate is not signed by `tls_ca`"),
        ("DNS:camera", "camera.pem", "certificate is for another host"),
    ],
)
def test_a_cameras_certificate_is_verified_with_tls_ca(tmp_path, monkeypatch, name, tls_ca, words):
    """The camera answers 404 to whoever gets through the handshake."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(self_signed(tmp_path / "camera.pem", name))
    self_signed(tmp_path / "other.pem", name)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(TIMEOUT_S)
        address = f"rtsps://127.0.0.1:{listener.getsockname()[1]}/main"
        with started_camera(rtsp=address, tls_ca=tls_ca and str(tmp_path / tls_ca)) as camera:
            for _ in range(2):  # a repeated failure must keep its reason
                connection, _ = listener.accept()
                with contextlib.suppress(OSError), context.wrap_socket(connection, server_side=True) as secure:
                    secure.recv(4096)
                    secure.sendall(b"RTSP/1.0 404 Not Found\r\nCSeq: 1\r\n\r\n")
            with listener.accept()[0]:
                assert words in wait_for_health(camera, lambda health: health.problem).problem


def test_a_tls_ca_that_cannot_verify_anything_is_refused(tmp_path):
    (tmp_path / "text.pem").write_text("no certificate")
    for file, words in (("text.pem", "holds no certificate"), ("missing.pem", "cannot read")):
        with pytest.raises(ConfigError, match=f"sources.belt.tls_ca: .*{words}"):
            Camera("belt", SourceConfig(rtsp="rtsps://127.0.0.1/main", tls_ca=str(tmp_path / file)))
    with pytest.raises(ValueError, match="begins with rtsps://"):
        SourceConfig(rtsp="rtsp://127.0.0.1/main", tls_ca="camera.pem")


def test_parts_wait_for_a_slow_taker_and_a_new_decoder_counts_on(tmp_path):
    clip = write_clip(tmp_path / "belt.mp4", filmed(moving(step=56)))
    with started_camera(video=str(clip), parts=True) as camera:
        wait_for_health(camera, lambda health: health.received >= 15)
        assert camera.whole_picture(64, TIMEOUT_S)
        first, second = (camera.examples(image_signature(), TIMEOUT_S, 1)[0] for _ in range(2))
        assert (first.part, second.part) == (1, 2)
        assert len(camera.read(TIMEOUT_S)) == 1
        os.kill(camera.decoder_pid, signal.SIGKILL)
        wait_for_health(camera, lambda health: "decoder_crashed" in health.faults)
        assert camera.examples(image_signature(), TIMEOUT_S, 1)[0].part > 3


def test_an_empty_belt_gives_its_whole_picture_while_a_part_is_waited_for(tmp_path):
    clip = write_clip(tmp_path / "belt.mkv", [np.hstack([plain_image(RED), plain_image(BLUE)])] * 3)
    with ThreadPoolExecutor() as threads, started_camera(video=str(clip), parts=True, region=[0.5, 0, 1, 1]) as camera:
        waiting = threads.submit(camera.read, 10 * TIMEOUT_S)
        wait_for_health(camera, lambda health: health.received > 1)
        camera.whole_picture(8, 0)  # nobody else gets the late reply
        small, full = threads.map(lambda side: Image.open(BytesIO(camera.whole_picture(side, TIMEOUT_S))), (64, 999))
        assert (small.size, full.size) == ((64, 24), (128, 48))
        assert has_colour(np.asarray(full)[:, :48].transpose(2, 0, 1), RED)
        assert not waiting.done()
    assert camera.whole_picture(64, TIMEOUT_S) is None


def test_two_jobs_share_a_decoder_and_each_gets_every_part_at_its_own_size(tmp_path):
    keys = {"video": str(write_clip(tmp_path / "belt.mp4", filmed(moving(step=56)))), "parts": True}
    small, large = image_signature(), image_signature(ImageInput((16, 16)))
    with started_camera(**keys) as slow:
        with started_camera(**keys) as fast:
            first_parts = [fast.examples(large, TIMEOUT_S, 1)[0] for _ in range(2)]
            decoder = psutil.Process(fast.decoder_pid)
            assert slow.decoder_pid == decoder.pid
        parts = [slow.examples(small, TIMEOUT_S, 1)[0] for _ in range(3)]
        assert [each.part for each in parts] == [1, 2, 3]
        assert [each.time for each in first_parts] == [each.time for each in parts[:2]]
        assert (row_of(parts[0]).shape, row_of(first_parts[0]).shape) == ((3, 8, 8), (3, 16, 16))
        assert (slow.decoder_pid, slow.health().dropped, slow.health().faults) == (decoder.pid, 0, {})
        with started_camera(**keys) as late:
            (part,) = late.examples(small, TIMEOUT_S, 1)
            assert part.part == 1 and part.time > parts[-1].time
    assert not decoder.is_running()


def test_only_the_job_that_falls_behind_is_told_of_dropped_parts(tmp_path, monkeypatch):
    monkeypatch.setattr("fog_agent.sources.camera.MAX_WAITING_PARTS", 2)
    keys = {"video": str(write_clip(tmp_path / "belt.mp4", filmed(moving(step=56)))), "parts": True}
    with started_camera(**keys) as slow, started_camera(**keys) as fast:
        for _ in range(3):
            fast.read(TIMEOUT_S)
        assert slow.health().faults["part_dropped"] == slow.health().dropped >= 1
        assert fast.health().dropped == 0


@pytest.mark.parametrize(
    ("skip_unchanged", "skips"), [(None, [True, False]), (True, [True, True]), (False, [False, False])]
)
def test_a_still_scene_repeats_its_inputs_but_for_an_anomaly_model_only_on_request(tmp_path, skip_unchanged, skips):
    keys = {"video": str(write_clip(tmp_path / "clip.mp4", [plain_image(RED)] * 5)), "rate": 100}
    verdicts = (TensorSpec("score", "FP64", (-1,)), TensorSpec("anomaly", "BOOL", (-1,)))
    signatures = (image_signature(), replace(image_signature(), outputs=verdicts))
    with started_camera(**keys, skip_unchanged=skip_unchanged) as camera:
        for signature, expected in zip(signatures, skips, strict=True):
            examples = [camera.examples(signature, TIMEOUT_S, 1)[0] for _ in range(3)]
            assert examples[0].time < examples[1].time < examples[2].time
            assert all(has_colour(row_of(each), RED) for each in examples)
            assert any(one.inputs is other.inputs for one, other in pairwise(examples)) == expected
            assert bool(held_inputs(examples[-1].inputs)) == expected
        assert bool(camera.health().skipped) == any(skips)
