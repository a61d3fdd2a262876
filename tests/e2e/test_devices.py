"""A plain client of MQTT 3.1.1 asks a real worker, by the lines of docs/how-to/serve.md."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import struct
import time
from pathlib import Path

import yaml

from fog_testkit.fleets.guarded import MEMBER, GuardedFleet
from fog_testkit.raw_client import TIMEOUT_S, RawMqttClient
from fogctl import app
from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program
from support.exported import small_result
from support.paths import ROOT
from support.serving import serve_live

PAGE = (ROOT / "docs/how-to/serve.md").read_text(encoding="utf-8")


def documented_command(start: str) -> list[str]:
    line, *_ = re.findall(rf"^{start} .*", PAGE, re.MULTILINE)
    return shlex.split(line.replace("pi-1", MEMBER))


def test_a_device_gets_answers_once_added_and_none_once_revoked(tmp_path: Path):
    require_program("mosquitto", find_mosquitto())
    subscribed, published = (
        words[words.index("-t") + 1] for words in map(documented_command, ("mosquitto_sub", "mosquitto_pub"))
    )
    seven = (ROOT / documented_command("mosquitto_pub")[-1]).read_bytes()
    with (
        GuardedFleet(tmp_path, start_agents=False, agent_options={"backend": "torch"}) as fleet,
        fleet.client(120.0) as client,
    ):
        fleet.start_agent(MEMBER)
        options = ["--config", str(fleet.lan / "fogctl-operator.yaml"), "--timeout", "120"]
        replacements = {"10.0.0.5": f"127.0.0.1:{fleet.broker_config.port}", "~/fog-broker": str(fleet.lan)}
        assert (
            app.run(
                [replacements.get(word, word) for word in documented_command("fogctl broker init")[1:]] + ["--insecure"]
            )
            == 0
        )
        os.kill(fleet.broker.pid, signal.SIGHUP)
        assert app.run([*documented_command("fogctl device add")[1:], *options]) == 0
        (file := tmp_path / "digits.safetensors").write_bytes(
            small_result(shape=(1, 8, 8), classes=tuple("0123456789"))
        )
        fleet.wait_for_nodes(client, 1)
        assert app.run(["model", "push", str(file), *options]) == 0
        serve_live(client, "digits")
        password = yaml.safe_load((fleet.lan / "device-cam-1.yaml").read_text())["broker"]["password"]
        with RawMqttClient(fleet.broker_config, "cam-1", password, filters=[subscribed]) as device:

            def ask(payload: bytes) -> bytes:
                before = len(device.captured)
                device.publish(published, payload)
                return device.wait_for_message("a reply", lambda _: True, before).payload

            scores = json.loads(ask(seven))["outputs"][0]["data"]
            request = struct.pack("<BBHI", 1, 1, 0, 17) + bytes(json.loads(seven)["inputs"][0]["data"])
            assert ask(request) == struct.pack("<BBHII10f", 1, 0, 200, 17, 1, *scores)
            assert json.loads(ask(b'{"id": "x", "inputs": [7654321]}'))["reason"] == "bad_input"
            assert len(device.captured) == 3
            assert app.run([*documented_command("fogctl device revoke")[1:], *options]) == 0
            deadline = time.monotonic() + TIMEOUT_S
            while "without the right infer are dropped last=cam-1" not in (log := fleet.worker_log(MEMBER, "s")):
                assert time.monotonic() < deadline
                device.publish(published, request)
                client.process_next_event(time.monotonic() + 0.05)
            assert "7654321" not in log + fleet.log(MEMBER)
