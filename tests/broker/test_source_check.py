"""`fog-agent check` opens each source and site broker, and shows one reading or says what to correct."""

from __future__ import annotations

import errno
import json
import os
import re
import socket
import threading
from unittest.mock import Mock

import av
import pytest
from PIL import Image

from fog_agent.commands import check, source_check
from fog_agent.shared.config import load_config
from fog_agent.sources.video_input import explain
from fog_common.bus.base import BrokerConfig, Connected
from fog_common.bus.mqtt import MqttBus
from fog_common.wire.serving.sources import SourceHealth
from foglearn.fleet import mosquitto
from foglearn.fleet.broker import find_mosquitto, start_process
from support.broker import Inbox, require_program

LOGIN = "username: pi, password_file: plant-password"


@pytest.fixture
def run_check(tmp_path, monkeypatch, capfd):
    """Check a configuration with these sections, and return the exit code and all output."""
    monkeypatch.setattr(check, "_check_broker", lambda _: "answers")
    monkeypatch.setattr(source_check, "LISTEN_S", 1.0)

    def run(sections: str, **options) -> tuple[int, str]:
        path = tmp_path / "agent.yaml"
        path.write_text(f"node: pi-1\nstate_dir: {tmp_path}/state\nproviders: [cpu]\nmetrics: false\n{sections}\n")
        code = check.check(load_config(path), **options)
        output = "".join(capfd.readouterr())
        assert "hush" not in output
        return code, output

    return run


@pytest.fixture
def closed_port():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield unused.getsockname()[1]


@pytest.fixture
def plant_port(tmp_path):
    """The port of a broker that admits only the user pi, whose password is in the file plant-password."""
    program = require_program("mosquitto", find_mosquitto())
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    (tmp_path / "plant-password").write_text("hush\n")
    (tmp_path / "passwords").write_text(mosquitto.password_file({"pi": mosquitto.hash_password("hush")}))
    settings = f"user root\nlistener {port} 127.0.0.1\npassword_file {tmp_path}/passwords\n"
    (tmp_path / "plant.conf").write_text(settings)
    with start_process([program, "-c", f"{tmp_path}/plant.conf"], port, tmp_path / "plant.log", "mosquitto"):
        yield port


def pump(port: int, keys: str = LOGIN) -> str:
    sources = "sources: {pump: {mqtt: {broker: plant, topic: 'hall/pump/#'}}}"
    return f"{sources}\nbrokers: {{plant: {{host: 127.0.0.1, port: {port}, {keys}}}}}"


def test_a_sensor_shows_the_values_of_all_its_topics_and_nothing_is_published(run_check, plant_port):
    inbox = Inbox()
    bus = MqttBus(BrokerConfig(port=plant_port, username="pi", password="hush"), "pump", inbox)
    bus.subscribe("hall/alarms/#", "homeassistant/#", "end", qos=1)
    bus.start()
    inbox.next(Connected)
    done = threading.Event()

    def publish() -> None:
        while not done.wait(0.02):
            bus.publish("hall/pump/current", b"4.25")
            bus.publish("hall/pump/temperature", b"61.5")

    threading.Thread(target=publish).start()
    try:
        code, output = run_check(pump(plant_port, f"{LOGIN}, publish_under: hall/alarms, discovery: true"))
        bus.publish("end", b"end", qos=1)
        assert inbox.payloads_before(b"end") == []
    finally:
        done.set()
        bus.close()
    assert code == 0
    assert "pump: hall/pump/# on plant, current = 4.25, temperature = 61.5\n" in output
    assert "events would go to hall/alarms/pi-1/MODEL/SOURCE/events, and discovery to homeassistant/ (" in output


def test_a_quiet_sensor_and_a_password_without_tls_are_warnings(run_check, plant_port, monkeypatch):
    monkeypatch.setattr(source_check, "is_loopback", lambda host: False)
    code, output = run_check(pump(plant_port), as_json=True)
    data = json.loads(output)["data"]
    assert code == 0
    assert "only on change" in data["sources"][0]["detail"]
    assert "check the topic" in data["sources"][0]["warning"]
    assert "password is sent unencrypted" in data["brokers"][0]["warning"]
    assert "takes no events" in data["brokers"][0]["detail"]


def test_a_wrong_password_at_the_broker_is_a_refusal(run_check, plant_port, tmp_path):
    (tmp_path / "plant-password").write_text("hush-old")
    code, output = run_check(pump(plant_port))
    assert code == 4
    assert f"brokers.plant: 127.0.0.1:{plant_port} refuses user 'pi'" in output
    assert "brokers.plant.password_file" in output
    assert "sources.pump: it cannot be read until brokers.plant works" in output


def test_every_failure_is_named_with_its_key(run_check, closed_port):
    code, output = run_check(f"""
brokers:
  down: {{host: 127.0.0.1, port: {closed_port}}}
  plant: {{host: 127.0.0.1, port: {closed_port}, {LOGIN}}}
sources:
  belt: {{rtsp: 'rtsp://u:hush@127.0.0.1:{closed_port}/hush'}}
  door: {{rtsp: 'rtsp://127.0.0.1:{closed_port}', username: u, password_file: gone}}
  drop: {{folder: gone}}""")
    assert code == 3
    assert re.search(r"brokers\.down: .*; check `host` and `port`", output)
    assert "fog-agent: brokers.plant.password_file: cannot read" in output
    assert f"sources.belt: rtsp://127.0.0.1:{closed_port}: the camera refuses the connection; check the port" in output
    assert "fog-agent: sources.door.password_file: cannot read" in output
    assert "/gone: there is no such folder" in output


def test_a_camera_shows_its_sizes_and_saves_the_whole_frame_with_the_region(run_check, tmp_path):
    Image.new("RGB", (320, 240), "grey").save(tmp_path / "clip.mjpeg", "JPEG")
    code, output = run_check(
        "sources: {belt: {video: clip.mjpeg, region: [0.5, 0.25, 1, 1]}}", picture_folder=tmp_path / "aim"
    )
    assert code == 0
    assert "a frame of 320 x 240 pixels, of which the region has 160 x 180; saved as" in output
    with Image.open(tmp_path / "aim/belt.jpg") as picture:
        assert picture.size == (320, 240)
        red, green, _ = picture.getpixel((240, 60))
        assert red - green > 100
        red, green, _ = picture.getpixel((80, 60))
        assert abs(red - green) < 20


def test_a_folder_shows_its_newest_photo_and_an_empty_or_damaged_one_is_a_warning(run_check, tmp_path):
    for name in ("full/monday", "empty", "damaged"):
        (tmp_path / name).mkdir(parents=True)
    Image.new("RGB", (8, 8)).save(tmp_path / "full/old.png")
    os.utime(tmp_path / "full/old.png", (0, 0))
    Image.new("RGB", (40, 30)).save(tmp_path / "full/monday/new.JPG")
    (tmp_path / "damaged/a.jpg").write_text("half")
    code, output = run_check("sources: {a: {folder: full}, b: {folder: empty}, c: {folder: damaged}}")
    assert code == 0
    assert "the newest photo, monday/new.JPG, has 40 x 30 pixels\n" in output
    assert "readable; warning: it has no photo yet" in output
    assert "warning: the newest photo, a.jpg, is damaged" in output


@pytest.mark.parametrize(
    ("source", "error", "exit_code", "words"),
    [
        ({"device": "/dev/video0"}, OSError(errno.EBUSY, ""), 0, "in use; warning: the agent or another program"),
        ({"device": "/dev/video0"}, OSError(errno.ENOENT, ""), 2, "plug the camera in"),
        ({"rtsp": "rtsp://127.0.0.1"}, av.error.HTTPUnauthorizedError(0, ""), 4, "user name or password"),
    ],
)
def test_a_busy_device_is_no_failure_unlike_other_errors(run_check, monkeypatch, source, error, exit_code, words):
    (kind,) = source
    camera = Mock(read=lambda _: [], health=lambda: SourceHealth(state="failed", problem=explain(kind, error)))
    monkeypatch.setattr(source_check, "open_source", lambda *_, **__: camera)
    code, output = run_check(f"sources: {{belt: {json.dumps(source)}}}")
    assert code == exit_code
    assert words in output
    camera.close.assert_called_once()


def test_a_source_that_is_stuck_does_not_hold_up_the_check(run_check, monkeypatch):
    released = threading.Event()
    monkeypatch.setattr(source_check, "STUCK_AFTER_S", 0.0)
    monkeypatch.setattr(source_check, "open_source", lambda *_, **__: released.wait())
    code, output = run_check("sources: {drop: {folder: share}}")
    released.set()
    assert code == 3
    assert "sources.drop: no answer within" in output


def test_a_misspelt_source_in_the_policy_gets_a_warning(run_check, tmp_path):
    code, output = run_check(f"sources: {{gate: {{folder: {tmp_path}}}}}\npolicy: {{record: {{sources: [gaet]}}}}")
    assert code == 0 and "warning: policy.record.sources names gaet" in output


def test_a_node_with_sources_is_told_how_to_allow_alarms(run_check, tmp_path):
    sources = f"sources: {{gate: {{folder: {tmp_path}}}}}\n"
    for text, is_told in ((sources, True), (sources + "policy: {alarms: {}}", False), ("", False)):
        code, output = run_check(text)
        assert (code, "add `alarms: {evidence_days: 30}`" in output) == (0, is_told)
