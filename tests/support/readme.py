"""The README's stories, typed by a reader."""

from __future__ import annotations

import itertools
import json
import os
import re
import threading
from contextlib import contextmanager
from pathlib import Path

from fog_common.bus.base import BrokerConfig
from fog_common.bus.mqtt import MqttBus
from foglearn.demo.plant import READINGS_PER_S, Pump
from support.pages import blocks
from support.paths import ROOT
from support.prometheus import run_shipped_config
from support.tutorials import TutorialReader, reading_in


def table_commands() -> list[str]:
    rows = [line for line in (ROOT / "README.md").read_text().splitlines() if line.startswith("| [")]
    return re.findall(r"`(.+?)`", "\n".join(rows))


def follow_the_readmes_table(reader: TutorialReader) -> None:
    for line in table_commands():
        if line.startswith("fogctl"):
            reader.type(line)
        elif line.startswith("prometheus"):
            assert line.endswith(" deploy/prometheus/prometheus.yml")
            port = int(re.search(r":(\d+)/metrics", reader.demo_output)[1])
            with run_shipped_config(reader.commands.home, port) as prometheus:
                prometheus.wait_for('{__name__=~"fog.*", job="gossip"}')
    assert all("finished after" in printed for line, printed in reader.printed.items() if " submit " in line)


@contextmanager
def running_pump(address: str, name: str):
    """Publish a pump's readings, without their times, on the demo's topic for a machine."""
    host, port = address.split(":")
    pump, stopped = Pump(name, seed=0), threading.Event()
    bus = MqttBus(BrokerConfig(host=host, port=int(port)), name, lambda event: None)

    def publish():
        for step in itertools.takewhile(lambda _: not stopped.wait(1 / READINGS_PER_S), itertools.count()):
            bus.publish(f"hall/{name}/data", json.dumps(pump.reading(step)).encode())

    bus.start()
    thread = threading.Thread(target=publish)
    thread.start()
    try:
        yield pump
    finally:
        stopped.set()
        thread.join()
        bus.close()


def follow_the_readmes_sensor_story(reader: TutorialReader) -> None:
    start = re.search(r"`(fogctl demo --sensor .*?)`", (ROOT / "README.md").read_text())[1]
    (story,) = (block for block in blocks(ROOT / "README.md") if block.text.startswith("fogctl watch"))
    reader.type(start)
    assert "digits" not in reader.demo_output
    reader.type("export FOGLEARN_BROKER=")
    address = reader.commands.environment["FOGLEARN_BROKER"]
    watch, _, verdict = (line.partition("#")[0].strip() for line in story.text.splitlines())
    with running_pump(address, "pump-1") as first, running_pump(address, "pump-2") as second:
        reader.type(watch.replace("--learn 5m", "--learn 20s"))
        assert "fogctl alarms close" in reader.commands.run("fogctl label pumps --no-browser").stderr
        reader.type("fogctl watch")
        first.mode = "fast"
        assert reader.lasting_alarm()["machine"].endswith("/pump-1")
        reader.skip_demo_output()
        reader.type(verdict)
        reader.wait_for_demo('pump-1/pumps/pumps/events .*"anomaly":false')
        for pump in (first, second):
            pump.mode = "fault"
            reader.wait_for_demo(f'{pump.name}/pumps/pumps/events .*"anomaly":true.*"quantity":.*"learned":true')
    rows = [",".join(map(str, [1.8e9 + step / READINGS_PER_S, *first.reading(step).values()])) for step in range(1000)]
    (reader.commands.home / "december.csv").write_text("\n".join([",".join(["time", *first.reading(0)]), *rows]))
    assert "1 alarm" in reader.run("fogctl predict pumps december.csv --alarms --machine pump-1")


def follow_the_whole_readme(fogctl: Path, work: Path) -> None:
    """Type each story with this installed fogctl, in an empty folder of its own."""
    environment = {"PATH": os.pathsep.join([str(fogctl.parent), os.environ["PATH"]]), "PYTHONPATH": ""}
    for folder in ("sensor", "fleet"):
        (work / folder).mkdir()
    with reading_in(work / "sensor", **environment) as reader:
        assert json.loads(reader.run("fogctl demo --sensor --json"))["data"]["alarm"]["source"] == "pump"
        follow_the_readmes_sensor_story(reader)
    with reading_in(work / "fleet", **environment) as reader:
        assert json.loads(reader.run("fogctl demo --json"))["data"]["accuracy"] > 0.9
        for line in ("fogctl examples", "fogctl demo --stay", "export FOGLEARN_BROKER="):
            reader.type(line)
        follow_the_readmes_table(reader)
        reader.follow(*(block for block in blocks(ROOT / "README.md") if block.text.startswith("fogctl new")))
