"""A camera on a real RTSP server, mediamtx, with a password."""

from __future__ import annotations

import contextlib
from itertools import islice
from urllib.parse import quote

import numpy as np
import psutil
import pytest
import yaml
from bench.sources.camera_stand_in import find_mediamtx

from fog_agent.sources.video_frames import video_rows
from fog_common.errors import ConfigError
from fog_common.system.ports import free_port
from support.cameras import (
    BLUE,
    PASSWORD,
    RED,
    TIMEOUT_S,
    USERNAME,
    has_colour,
    image_signature,
    plain_image,
    row_of,
    stand_in_camera,
    started_camera,
    wait_for_colour,
    wait_for_health,
    write_clip,
)
from support.pages import DOCS, blocks
from support.real_data import real_data


@pytest.fixture
def server(tmp_path):
    with stand_in_camera(tmp_path, write_clip(tmp_path / "red.mp4", [plain_image(RED)] * 25)) as running:
        yield running


def with_login(address, password=PASSWORD):
    return address.replace("//", f"//{USERNAME}:{quote(password, safe='')}@")


@pytest.mark.parametrize("codec", ["libx264", "libx265", "mjpeg"])
def test_each_codec_gives_the_picture_without_a_fault(tmp_path, codec):
    clip = write_clip(tmp_path / "clip.mov", [plain_image(BLUE, 320, 240)] * 25, codec=codec)
    with stand_in_camera(tmp_path, clip) as server, started_camera(**server.source) as camera:
        assert has_colour(row_of(camera.examples(image_signature(), TIMEOUT_S, 1)[0]), BLUE)
        assert camera.read(TIMEOUT_S)[0].size == (320, 240)
        health = wait_for_health(camera, lambda health: health.received > 15)
        assert (health.state, health.faults) == ("live", {})


def test_frames_come_again_after_a_freeze_a_restart_and_a_new_resolution(server, tmp_path):
    with started_camera(**server.source) as camera:
        wait_for_colour(camera, RED)
        decoder_pid = camera.decoder_pid
        with server.frozen():
            wait_for_health(camera, lambda health: health.state == "silent")
            wait_for_health(camera, lambda health: health.state == "failed")
            assert camera.read(0) == []
        wait_for_colour(camera, RED)
        assert camera.health().faults == {"stalled": 1, "reconnected": 1}

        server.stop()
        wait_for_health(camera, lambda health: "refuses the connection" in health.problem)
        server.start()
        wait_for_colour(camera, RED)

        server.show(write_clip(tmp_path / "blue.mp4", [plain_image(BLUE, 128, 72)] * 25))
        wait_for_colour(camera, BLUE)
        health = camera.health()
        assert (health.state, health.problem) == ("live", "")
        assert health.faults == {"stalled": 1, "reconnected": 3, "resolution_changed": 1}
        assert camera.decoder_pid == decoder_pid


def test_a_camera_that_is_slower_than_every_timeout_stays_live(tmp_path):
    clip = write_clip(tmp_path / "slow.mov", [plain_image(RED)] * 3, fps=1 / 5)
    with stand_in_camera(tmp_path, clip) as server, started_camera(**server.source, rate=1 / 5) as camera:
        assert has_colour(row_of(camera.examples(image_signature(), TIMEOUT_S, 1)[0]), RED)
        states = set()
        health = wait_for_health(camera, lambda health: states.add(health.state) or health.received >= 2)
        assert (states, health.faults) == ({"live"}, {})


def test_a_wrong_password_and_a_wrong_path_are_named_without_the_password(server):
    for address, words in (
        (with_login(server.address, "s3cr-wrong"), "(401)"),
        (with_login(server.address) + "-s3cr", "(404)"),
    ):
        with pytest.raises(ConfigError) as caught:
            next(video_rows(address, image_signature(), None))
        with started_camera(rtsp=address) as camera:
            health = wait_for_health(camera, lambda health: health.state == "failed")
        assert words in health.problem
        assert str(caught.value) == f"rtsp://127.0.0.1:{server.port}: {health.problem}"
        assert "s3cr" not in repr(health)


def test_predicting_on_a_stream_gives_rows_until_the_caller_stops(server):
    with contextlib.closing(video_rows(with_login(server.address), image_signature(), 10)) as stream:
        rows = list(islice(stream, 3))
    assert 0 == rows[0][0] < rows[1][0] < rows[2][0]
    assert all(has_colour(row, RED) for _, row, _ in rows)


@pytest.mark.parametrize("name", ["bottle-detection", "car-detection", "one-by-one-person-detection"])
def test_a_real_clip_gives_the_same_rows_over_rtsp_as_from_its_file(tmp_path, name):
    clip = real_data("videos") / f"{name}.mp4"
    with stand_in_camera(tmp_path, clip) as server, started_camera(**server.source) as camera:
        (example,) = camera.examples(image_signature(), TIMEOUT_S, 1)
        assert camera.health().faults == {}
    assert any(np.array_equal(row, row_of(example)) for _, row, _ in video_rows(str(clip), image_signature(), None))


@pytest.mark.skipif(not find_mediamtx(), reason="needs mediamtx")
def test_with_the_recipe_for_a_ribbon_camera_mediamtx_listens_only_on_loopback(tmp_path):
    (recipe,) = (block for block in blocks(DOCS / "how-to/cameras.md") if block.title == "mediamtx.yml")
    port = free_port()
    settings = yaml.safe_load(recipe.text.replace(":8554", f":{port}"))
    assert settings.pop("moq") is False  # the tested release has no MoQ
    (tmp_path / "recipe.yml").write_text(yaml.safe_dump(settings))
    with psutil.Popen([find_mediamtx(), "recipe.yml"], cwd=tmp_path) as mediamtx:
        try:
            with started_camera(rtsp=f"rtsp://127.0.0.1:{port}/cam") as camera:
                wait_for_health(
                    camera, lambda health: "(404)" in health.problem
                )  # it may watch, but there is no camera
            assert {tuple(connection.laddr) for connection in mediamtx.net_connections()} == {("127.0.0.1", port)}
        finally:
            mediamtx.kill()
