"""The sections `sources` and `brokers` of agent.yaml: where their paths lead, and what a mistake in them says."""

from __future__ import annotations

from pathlib import Path

import pytest

from fog_agent import app
from fog_agent.shared.config import load_config
from fog_common.config import read
from fog_common.errors import ConfigError

SITE = """\
node: pi-1
sources:
  belt: {rtsp: "rtsp://127.0.0.1/main", password_file: cam-password}
  clip: {video: ~/clip.mp4}
  drop: {folder: photos}
brokers:
  plant: {host: 127.0.0.1, password_file: /srv/secret, tls_ca: ca.crt, tls_cert: keys/pi.crt, tls_key: keys/pi.key}
"""


def write(folder: Path, text: str) -> Path:
    path = folder / "agent.yaml"
    path.write_text(text)
    return path


def test_paths_start_at_the_configuration_and_need_not_exist(tmp_path, monkeypatch):
    (tmp_path / "etc").mkdir()
    write(tmp_path / "etc", SITE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/ada")
    config = load_config("etc/agent.yaml")
    assert config.sources["belt"].password_file == f"{tmp_path}/etc/cam-password"
    assert config.sources["clip"].video == "/home/ada/clip.mp4"
    assert config.sources["drop"].folder == f"{tmp_path}/etc/photos"
    plant = config.brokers["plant"].connection()
    assert plant.password_file == "/srv/secret"
    assert (plant.tls_ca, plant.tls_key) == (f"{tmp_path}/etc/ca.crt", f"{tmp_path}/etc/keys/pi.key")


def test_a_credential_of_the_service_comes_before_the_file_beside_the_configuration(tmp_path, monkeypatch):
    credentials = tmp_path / "credentials"
    credentials.mkdir()
    (credentials / "cam-password").write_text("hush")
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(credentials))
    config = load_config(write(tmp_path, SITE))
    assert config.sources["belt"].password_file == f"{credentials}/cam-password"
    assert config.brokers["plant"].tls_ca == f"{tmp_path}/ca.crt"


MISPLACED_PASSWORDS = [
    "sources: {belt: 'rtsp://u:hush@127.0.0.1/main'}",
    "sources: {belt: 'rtsp://127.0.0.1/admin/hush/main'}",
    "sources: {belt: 'rtsp:/u:hush@127.0.0.1/main'}",
    "sources: {belt: 'rstp://127.0.0.1/admin/hush'}",
    "sources: {belt: 'u:hush@127.0.0.1/main'}",
    "sources: {belt: 'rtsp://u:hush/hush#hush?hush@hush@127.0.0.1/main'}",
    "sources: rtsp://u:hush@127.0.0.1/main",
    "sources: {rtsp://u:hush@127.0.0.1/main}",
    "sources: {belt: {rtsp:rtsp://u:hush@127.0.0.1/main}}",
    "sources: {belt: {rtsp: rtsp://u:a,hush,b@127.0.0.1/main}}",
    "sources: {belt: {rtsp: rtsp://u:hush?hush@127.0.0.1/main}}",
    "sources: {belt: {rtsp: 'rtsp://u:hush/hush@127.0.0.1/main'}}",
    "sources: {belt: {rtsp: 'rtsp://u:hush#hush@127.0.0.1/main'}}",
    "sources: {belt: {rtsp: 'rtsp//u:hush@127.0.0.1/main'}}",
    "sources: {belt: {rtsp: 'rtsp://u:hush@127.0.0.1/main}}",
    "sources: {belt: {rtsp: 'rtsp://u:hush@127.0.0.1/main' rate: 2}}",
    "sources: {belt: {url: 'rtsp://u:hush@127.0.0.1/main'}}",
    "sources: {belt: {video: 'rtsp://u:hush@127.0.0.1/main'}}",
    "sources: {belt: {device: 'rtsp://u:hush@127.0.0.1/main'}}",
    "sources: {belt: {folder: 'ftp://u:hush@127.0.0.1/photos'}}",
    "sources: {belt: {mqtt: 'mqtt://u:hush@127.0.0.1/hall'}}",
    "sources: {belt: {rtsp: 'rtsp://127.0.0.1', rate: 'rtsp://127.0.0.1/user=a&password=hush'}}",
    "sources: {belt: {rtsp: 'rtsp://127.0.0.1', password: hush}}",
    "sources: {belt: {rtsp: 'rtsp://127.0.0.1', password:hush}}",
    "brokers: {plant: {host: 127.0.0.1, password: hush}}",
    "brokers: {plant: {host: 'mqtt://u:hush@127.0.0.1'}}",
    "brokers: {plant: 'u:hush@127.0.0.1'}",
]


@pytest.mark.parametrize("line", MISPLACED_PASSWORDS)
def test_no_command_shows_a_misplaced_password(tmp_path, capsys, line):
    path = write(tmp_path, f"node: pi-1\n{line}\n")
    for command in (["run", "--debug"], ["check", "--json"], ["install", "--print"]):
        assert app.main([*command, "--config", str(path)]) == 2
        printed = "".join(capsys.readouterr())
        assert "agent.yaml:" in printed
        assert "hush" not in printed


@pytest.mark.parametrize(
    ("source", "complaint"),
    [
        ("rtsp://127.0.0.1/main", r'sources\.belt: expected a mapping .*; write \{rtsp: "ADDRESS"\}'),
        ("{rtsp: 'rtsp://127.0.0.1', password: x}", r"sources\.belt\.password: .* name that in `password_file`"),
        ("{rtsp: rtsp://127.0.0.1/cam?channel=1}", r"not YAML: .*; put a value with \? in quotes"),
        ("{rtsp: 'ftp://127.0.0.1'}", r"sources\.belt\.rtsp: expected an address such as"),
        ("{rate: 2}", r"sources\.belt: give exactly one of rtsp"),
        ("{device: 0}", r"sources\.belt\.device: expected a whole path, such as /dev/video0"),
        ("{video: 'rtsp://127.0.0.1'}", r"sources\.belt\.video: .* write a camera's address under `rtsp`"),
        ("{video: a.mp4, region: [0, 0, 640, 480]}", r"sources\.belt\.region\[2\]: expected .*1, got 640"),
        ("{video: a.mp4, region: [0, 1]}", r"sources\.belt\.region: expected a list of 4 "),
        ("{mqtt: {broker: plant, topic: a}}", r"sources\.belt\.mqtt\.broker: there is no broker plant"),
    ],
)
def test_a_mistake_is_named_by_its_line_and_source(tmp_path, source, complaint):
    text = f"node: pi-1\nsources:\n  good: {{video: a.mp4}}\n  belt: {source}\n  last: {{video: a.mp4}}\n"
    with pytest.raises(ConfigError, match=rf"agent\.yaml:4: {complaint}"):
        load_config(write(tmp_path, text))


def test_a_key_without_a_value_may_follow_an_address_on_the_next_line(tmp_path):
    path = write(tmp_path, "broker: mqtt://127.0.0.1\nlabels:\n")
    assert read(path).to(dict) == {"broker": "mqtt://127.0.0.1", "labels": None}
    with pytest.raises(ConfigError, match="an address ends at its comma"):
        read(write(tmp_path, "belt: {rtsp: rtsp://u:one,two@127.0.0.1}\n"))
