"""Built-in sensor models share one process of a real agent, and each remains a job of its own."""

from __future__ import annotations

import json
import re
import signal
import time
from datetime import datetime
from urllib.parse import urlsplit

import psutil
import pytest
from bench.small_node import inputs
from bench.small_node.fleet import NODE, Site, running_site

from fog_common.wire.api.requests import ReadJob
from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program

SOURCES = {"stopped": ["saw"], "pumps": ["inlet", "outlet"], "fans": ["roof"], "file": ["mill"]}
"""The sources of each model. `file` is a pushed ONNX file, and the others are built in."""
WINDOW_ROWS, STEP_ROWS = 10, 2


class Sensors:
    """Sends the same readings to all sources. They carry their own times, one second apart, so none has to be awaited."""

    def __init__(self, site: Site):
        self._site = site
        self._rows = inputs.made_up_run(0)
        self.next_time = int(time.time()) - 100_000

    def send_until(self, what: str, condition) -> None:
        def send_and_check():
            for _ in range(WINDOW_ROWS // 2):
                reading = self._rows[self.next_time % len(self._rows)] | {"at": self.next_time}
                self._site.plant_client.publish("hall/data", json.dumps(reading))
                self.next_time += 1
            return condition()

        self._site.wait_for(what, send_and_check, 120)


def topics_of(*models: str) -> list[str]:
    return [f"alarms/{NODE}/{model}/{source}" for model in models for source in SOURCES[model]]


def states(site: Site, topic: str, since: int = 0) -> list[str]:
    return [message.fields["state"] for message in site.messages[since:] if message.topic == f"{topic}/status"]


def answer_times(site: Site, topic: str, since: int = 0) -> list[float]:
    events = (message.fields for message in site.messages[since:] if message.topic == f"{topic}/events")
    return [datetime.fromisoformat(event["time"]).timestamp() for event in events]


def process_of(site: Site, model: str) -> psutil.Process:
    """Find a job's process by the job's port."""
    url = site.wait_for("URL", lambda: site.operator.ask(ReadJob(f"serve-{model}")).serving.nodes[0].url)
    (process,) = (
        process
        for process in site.tree(NODE)
        if any((each.status, each.laddr.port) == ("LISTEN", urlsplit(url).port) for each in process.net_connections())
    )
    return process


@pytest.mark.slow
@pytest.mark.cold_start
def test_models_share_a_process_but_keep_their_readings_status_and_log():
    require_program("mosquitto", find_mosquitto())
    with running_site() as site:
        sensors, source = Sensors(site), {"mqtt": {"broker": "plant", "topic": "hall/data", "time": "at"}}

        def wait_for_answers(*models: str) -> None:
            since = len(site.messages)
            sensors.send_until("answers", lambda: all(answer_times(site, topic, since) for topic in topics_of(*models)))

        def wait_for_state(state: str, since: int, *models: str) -> None:
            site.wait_for(state, lambda: all(state in states(site, topic, since) for topic in topics_of(*models)), 60)

        result = inputs.sensor_model(site.folder, "pump", {"pump": inputs.made_up_run(0)})
        sources = {name: source for names in SOURCES.values() for name in names}
        site.add_node(NODE, sources, heartbeat_s=1.0)
        for model in ("stopped", "pumps", "fans"):
            site.serve(result, NODE, *SOURCES[model], name=model, hold_s=None)
        site.api.models.pull("pumps", site.folder, onnx=True)
        site.serve(site.folder / "pumps.v1.onnx", NODE, *SOURCES["file"], name="file", hold_s=None)
        wait_for_answers(*SOURCES)
        shared = process_of(site, "pumps")
        assert shared == process_of(site, "stopped") == process_of(site, "fans") != process_of(site, "file")

        # One job stops while readings flow. The others answer each window, and never show another state.
        since, first_time = len(site.messages), sensors.next_time
        site.api.stop_serving("stopped")
        sensors.send_until("stop", lambda: "stopped" in states(site, *topics_of("stopped")))
        wait_for_answers("pumps", "fans")
        last_time = sensors.next_time
        others = topics_of("pumps", "fans")
        sensors.send_until("last answer", lambda: all(answer_times(site, topic)[-1] >= last_time for topic in others))
        for topic in others:
            times = [at for at in answer_times(site, topic) if first_time <= at < last_time + STEP_ROWS]
            assert times[0] < first_time + STEP_ROWS
            assert times == list(range(int(times[0]), last_time + STEP_ROWS, STEP_ROWS))
            assert set(states(site, topic, since)) <= {"live"} and site.latest[f"{topic}/status"]["alive"]
        assert process_of(site, "pumps") == shared

        # The agent restarts. Its models need no whole window before they answer again.
        site.kill(NODE, signal.SIGTERM, wait_s=60)
        since, first_time = len(site.messages), sensors.next_time
        site.add_node(NODE, sources, heartbeat_s=1.0)
        waiting = "no reading has come"
        site.wait_for(
            "subscriptions",
            lambda: all(waiting in site.latest[f"{topic}/status"].get("reason", "") for topic in others),
            60,
        )
        wait_for_answers("pumps", "fans", "file")
        assert all(
            min(at for at in answer_times(site, topic, since) if at >= first_time) < first_time + WINDOW_ROWS - 1
            for topic in others
        )

        since, shared = len(site.messages), process_of(site, "pumps")
        shared.kill()
        wait_for_state("lost", since, "pumps", "fans")
        wait_for_answers("pumps", "fans")
        assert "lost" not in states(site, *topics_of("file"))

        since = len(site.messages)
        site.kill(NODE)
        wait_for_state("lost", since, "pumps", "fans", "file")
        assert states(site, *topics_of("stopped"))[-1] == "stopped"

        for model, sources in SOURCES.items():
            log = site.worker_log(NODE, f"serve-{model}")
            assert set(re.findall(r"serve-(\w+)", log)) == {model}, log
            assert set(re.findall(r"source=(\w+)", log)) == set(sources), log
