"""A machine on which AppArmor confines mosquitto, under a temporary root. Stand-ins play mosquitto, apparmor_parser and
systemctl.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from fog_common.errors import ConfigError, Refused, Unreachable
from foglearn.fleet import apparmor, broker, services
from foglearn.fleet.broker import Broker, start_process
from foglearn.fleet.local_fleet import LocalFleet
from support.cli import run

Capture = pytest.CaptureFixture[str]
PROFILE = (
    "profile mosquitto /usr/sbin/mosquitto {\n  file /etc/mosquitto/* r,\n  include if exists <local/mosquitto>\n}\n"
)
INSTALL = ("broker", "init", "--listen", "127.0.0.1", "--install")


def put(path: Path, text: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def program(root: Path, name: str, script: str) -> None:
    put(root / "bin" / name, f"#!/bin/sh\n{script}\n").chmod(0o755)


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    put(tmp_path / "sys/module/apparmor/parameters/enabled", "Y\n")
    put(tmp_path / "etc/apparmor.d/mosquitto", PROFILE)
    program(tmp_path, "mosquitto", 'echo "Error: Unable to open config file $2." >&2; exit 3')
    for name in ("apparmor_parser", "systemctl"):
        program(tmp_path, name, f'echo "{name} $*" >> {tmp_path}/calls')
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setattr(apparmor, "ROOT", tmp_path)
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    return tmp_path


@pytest.fixture
def server(root: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The root of a machine on which `--install` may run."""
    monkeypatch.setattr(services, "ROOT", root)
    monkeypatch.setattr(services, "FOLDER", root / "etc/foglearn")
    monkeypatch.setattr(services, "check_machine", lambda folder: None)
    monkeypatch.setattr(services, "install_operator_files", lambda file: "")
    monkeypatch.setattr(services.agent, "plan_files", lambda *arguments: {})
    monkeypatch.setattr(services.coordinator, "plan_service_files", lambda *arguments: {})
    return root


@pytest.mark.thorough
def test_the_demo_falls_back_to_the_embedded_broker_and_reports_why(
    root: Path, capsys: Capture, monkeypatch: pytest.MonkeyPatch
):
    def enough(*arguments: object) -> None:
        raise Refused("the test ends here")

    pytest.importorskip("amqtt")
    monkeypatch.setattr(LocalFleet, "spawn", lambda *arguments, **options: None)
    monkeypatch.setattr(LocalFleet, "client_without_timeout", enough)
    _, out, error = run(capsys, "demo")
    printed = " ".join((out + error).split())
    assert (
        "using the embedded broker, because mosquitto on port" in printed
        and printed.count("Unable to open config file") == 1
    )
    assert "AppArmor confines mosquitto" in printed and "broker embedded on 127.0.0.1" in printed


def test_starting_a_confined_mosquitto_fails_with_a_remedy(root: Path, monkeypatch: pytest.MonkeyPatch):
    remedy = rf"ended with code 3 .*AppArmor.*owner .* rwk,` to {root}/etc/apparmor.d/local/mosquitto, and run `sudo apparmor_parser -r"
    with pytest.raises(Unreachable, match=remedy):
        Broker.start("mosquitto")
    with pytest.raises(Unreachable, match=remedy):
        Broker.start(config="max_keepalive 10")
    with pytest.raises(Unreachable, match=remedy):
        start_process(["mosquitto", "-c", "mosquitto.conf"], broker.free_port(), name="mosquitto")
    monkeypatch.setattr(broker, "find_spec", lambda name: None)
    with pytest.raises(Unreachable, match=rf"{remedy}.*foglearn\[sensor-demo\]"):
        Broker.start()


@pytest.mark.parametrize(
    ("file", "text"), [("sys/module/apparmor/parameters/enabled", "N\n"), ("etc/apparmor.d/disable/mosquitto", "")]
)
def test_a_profile_that_is_not_in_force_is_left_alone(file: str, text: str, server: Path, capsys: Capture):
    put(server / file, text)
    code, out, _ = run(capsys, *INSTALL)
    assert code == 0 and "AppArmor" not in out and "apparmor_parser" not in (server / "calls").read_text()
    assert (
        not (server / "etc/apparmor.d/local").exists()
        and not (server / "etc/systemd/system/fog-broker.service.d").exists()
    )


def test_install_opens_the_brokers_files_before_it_starts_and_keeps_the_admins_rules(server: Path, capsys: Capture):
    local, folder = put(server / "etc/apparmor.d/local/mosquitto", "/srv/own r,"), server / "etc/foglearn"
    code, out, _ = run(capsys, *INSTALL)
    assert code == 0 and f"{local} lets it use its files" in out
    calls = (server / "calls").read_text().splitlines()
    assert (
        calls[0] == f"apparmor_parser -r -T -W {server}/etc/apparmor.d/mosquitto"
        and "systemctl restart fog-broker.service" in calls
    )
    assert "Type=exec" in (server / "etc/systemd/system/fog-broker.service.d/apparmor.conf").read_text()
    text = local.read_text()
    assert text.startswith("/srv/own r,\n") and "ca.key" not in text
    for word in (folder / "mosquitto.conf").read_text().split():
        if word.startswith(f"{folder}/"):
            name = word.removeprefix(f"{folder}/")
            assert name in apparmor.READABLE_FILES or (
                name.startswith("mosquitto/") and f'"{folder}/mosquitto/{{,*}}" rwk,' in text
            ), name
        elif word.endswith(".so"):
            assert f'"{word}" mr,' in text
    assert run(capsys, *INSTALL)[0] == 0 and local.read_text() == text


def test_rules_that_cannot_be_loaded_are_taken_back_and_nothing_starts(server: Path, capsys: Capture):
    local = put(server / "etc/apparmor.d/local/mosquitto", "nonsense\n")
    program(server, "apparmor_parser", "echo 'syntax error at line 1' >&2; exit 1")
    code, _, error = run(capsys, *INSTALL)
    assert (
        code == 4
        and "syntax error at line 1" in error
        and local.read_text() == "nonsense\n"
        and not (server / "calls").exists()
    )


def test_a_profile_without_local_rules_is_not_edited(root: Path):
    (root / "etc/apparmor.d/mosquitto").unlink()
    file = put(root / "etc/apparmor.d/usr.sbin.mosquitto", "/usr/sbin/mosquitto {\n}\n")
    profile = apparmor.find_profile()
    assert profile is not None
    with pytest.raises(ConfigError, match="include if exists <local/mosquitto>"):
        profile.allow(["/a r,"])
    assert file.read_text() == "/usr/sbin/mosquitto {\n}\n"


def test_init_with_out_prints_the_apparmor_rules_until_they_are_installed(root: Path, capsys: Capture):
    init = ("broker", "init", "--listen", "127.0.0.1", "--out", str(root / "lan [1]"))
    first, *rest = run(capsys, *init)[1].splitlines()
    assert f"add these lines to {root}/etc/apparmor.d/local/mosquitto" in first and not (root / "calls").exists()
    assert rest[0].startswith(f'#   "{root}/lan \\x5b1\\x5d/{{mosquitto.conf,')
    put(root / "etc/apparmor.d/local/mosquitto", "\n".join(line.lstrip("#") for line in rest[:3]))
    assert "AppArmor" not in run(capsys, *init)[1]
