"""Measure what a sensor costs a node, and check that a replay through a fleet gives the answers of `fogctl predict`.

    python -m bench.sources.sensor [--seconds 30] [--rate 2000] [--only windows|rows|har]

A made-up sensor publishes JSON messages with nine quantities on a mosquitto. A real agent serves a model on them, and
publishes every answer as an event. The reference is a bare paho loop that takes the same messages at the same time,
and only parses them. The target is at most one core for agent and worker together. `har` needs $FOGLEARN_DATA/uci-har.
"""

from __future__ import annotations

import argparse
import contextlib
import csv
import json
import multiprocessing
import os
import runpy
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import paho.mqtt.client as paho
import psutil

from fog_common.wire.api.requests import SubmitJob
from foglearn.fleet.broker import Broker
from foglearn.fleet.local_fleet import LocalFleet

NODE = "agent-1"
TOPIC = "hall/pump-1/data"
CHANNELS = [f"channel_{number}" for number in range(9)]
EXAMPLES = Path(__file__).parents[2] / "examples" / "time-series"


def fogctl(*words: object, data: Path | None = None) -> Any:
    environment = os.environ | ({"FOGLEARN_DATA": str(data)} if data else {})
    command = [str(Path(sys.executable).with_name("fogctl")), *map(str, words), "--json"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(done.stdout + done.stderr)
    return json.loads(done.stdout)["data"]


def connect(port: int, topic: str = "", on_payload: Callable[[bytes], object] = len) -> paho.Client:
    client = paho.Client(paho.CallbackAPIVersion.VERSION2)
    client.on_message = lambda client, userdata, message: on_payload(message.payload)
    client.connect("127.0.0.1", port)
    if topic:
        client.subscribe(topic)
    return client


def bare_loop(port: int, received: Any) -> None:
    def parse(payload: bytes) -> None:
        json.loads(payload)
        received.value += 1

    connect(port, TOPIC, parse).loop_forever()


def publish(port: int, payloads: Iterable[str], rate: float) -> None:
    """Publish at an even rate, one message at a time as far as the machine keeps up."""
    client = connect(port)
    started_at = time.monotonic()
    for number, payload in enumerate(payloads):
        if (early_s := started_at + number / rate - time.monotonic()) > 0:
            time.sleep(early_s)
        client.publish(TOPIC, payload)
        if number % 100 == 0:
            client.loop(0)
    client.disconnect()


def publish_noise(port: int, rate: float) -> None:
    rows = np.random.default_rng(0).normal(size=(1000, len(CHANNELS))).round(4).tolist()
    payloads = [json.dumps(dict(zip(CHANNELS, row, strict=True))) for row in rows]
    publish(port, (payloads[number % len(payloads)] for number in count()), rate)


def train(folder: Path, model: dict[str, Any], data: dict[str, Any]) -> Path:
    job = {"name": "m", "method": {"name": "fedavg", "local_steps": 20}, "model": model, "data": data}
    (folder / "job.yaml").write_text(json.dumps(job | {"train": {"rounds": 3, "optimizer": "adam", "lr": 0.001}}))
    fogctl("sim", folder / "job.yaml", "--local", "--out", folder, data=folder)
    return folder / "m.safetensors"


@contextlib.contextmanager
def serving(folder: Path, model: Path, time_field: str = "") -> Iterator[tuple[int, list[int], list[bytes]]]:
    """Serve the model on a sensor. Give the port of the site's broker, the node's processes, and the events so far."""
    with Broker.start("mosquitto") as plant:
        options = {
            "sources": {"pump": {"mqtt": {"broker": "plant", "topic": TOPIC, "time": time_field}}},
            "brokers": {"plant": {"host": plant.host, "port": plant.port, "publish_under": "alarms"}},
        }
        events: list[bytes] = []
        is_listening = threading.Event()

        def on_status(payload: bytes) -> None:
            if b"no reading has come" in payload:
                is_listening.set()

        listeners = [
            connect(plant.port, "alarms/+/+/+/events", events.append),
            connect(plant.port, "alarms/+/+/+/status", on_status),
        ]
        with LocalFleet(folder / "fleet", 1, start_agents=False) as fleet, fleet.client(120.0) as client:
            for listener in listeners:
                listener.loop_start()
            fleet.start_agent(NODE, **options)
            fleet.wait_for_nodes(client, 1)
            config = folder / "fogctl.yaml"
            config.write_text(json.dumps({"broker": {"port": fleet.broker_config.port}}))
            fogctl("model", "push", model, "--config", config, "--timeout", 120)
            method = {"name": "serve", "sources": ["pump"], "events": "plant"}
            client.ask(SubmitJob({"name": "s", "method": method, "model": {"registry": "m"}}))
            if not is_listening.wait(180):
                raise RuntimeError(f"the source did not open:\n{fleet.log(NODE)}")
            time.sleep(3)  # the model may still be loading
            yield plant.port, [fleet.processes[NODE].pid, *fleet.workers_of(NODE)], events
        for listener in listeners:
            listener.disconnect()


def cpu_s(pids: Iterable[int]) -> float:
    return sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in pids)


def measure_cpu(folder: Path, has_windows: bool, rate: float, seconds: float) -> None:
    (folder / "log").mkdir()
    rows = np.random.default_rng(1).normal(size=(4000, len(CHANNELS))).round(4).tolist()
    with (folder / "log" / "log.csv").open("w") as file:
        writer = csv.writer(file)
        writer.writerow(["time", "state", *CHANNELS])
        writer.writerows([number / rate, "ab"[number // 500 % 2], *row] for number, row in enumerate(rows))
    data: dict[str, Any] = {"name": "log", "label": "state"}
    data |= {"windows": {"length": 128, "step": 64, "time": "time"}} if has_windows else {"ignore": ["time"]}
    model = train(folder, {"name": "cnn" if has_windows else "mlp"}, data)
    spawn = multiprocessing.get_context("spawn")
    with serving(folder, model) as (port, node_pids, events):
        received = spawn.RawValue("q")
        reference = spawn.Process(target=bare_loop, args=(port, received), daemon=True)
        sensor = spawn.Process(target=publish_noise, args=(port, rate), daemon=True)

        def totals() -> Any:
            assert reference.pid is not None
            return np.array([time.monotonic(), received.value, len(events), cpu_s(node_pids), cpu_s([reference.pid])])

        reference.start()
        sensor.start()
        try:
            time.sleep(8)
            before = totals()
            time.sleep(seconds)
            change = totals() - before
            lag_s = time.time() - event_time(events[-1]) if events else float("nan")
        finally:
            sensor.terminate()
            reference.terminate()
    message_rate, event_rate, node_cores, reference_cores = change[1:] / change[0]
    sys.stdout.write(
        f"{'windows' if has_windows else 'rows'}: {message_rate:.0f} messages/s give {event_rate:.0f} events/s of "
        f"{message_rate / 64 if has_windows else message_rate:.0f}, the last after {lag_s:.2f} s; "
        f"agent and worker take {node_cores:.2f} cores, the bare paho loop {reference_cores:.2f}\n"
    )


def event_time(event: bytes) -> float:
    return float(np.datetime64(json.loads(event)["time"].removesuffix("Z"), "ms").astype(np.int64)) / 1000


def replay_har(folder: Path, rate: float, persons: int) -> None:
    har = runpy.run_path(str(EXAMPLES / "har.py"))
    x, activity, person = har["ready_made"]()
    chosen = np.isin(person, har["TEST_PERSONS"][:persons])
    table = folder / "har" / "log.csv"
    har["write"](table, x[chosen], activity[chosen], person[chosen])
    windows = {"length": 128, "step": 64, "time": "time", "group": "person"}
    model = train(folder, {"name": "cnn", "kernel": 5}, {"name": "har", "label": "activity", "windows": windows})
    expected = [answer["answer"] for answer in fogctl("predict", model, table)["answers"]]
    with table.open() as file, serving(folder, model, "time") as (port, _, events):
        publish(port, map(json.dumps, csv.DictReader(file)), rate)
        deadline = time.monotonic() + 20
        while len(events) < len(expected) and time.monotonic() < deadline:
            time.sleep(0.2)
    served = [json.loads(event)["class"] for event in events]
    same = sum(one == other for one, other in zip(served, expected, strict=False))
    sys.stdout.write(f"har: {len(served)} events for {len(expected)} answers of fogctl predict, {same} the same\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("--rate", type=float, default=2000.0, help="messages a second")
    parser.add_argument("--persons", type=int, default=3, help="how many of HAR's test persons are replayed")
    parser.add_argument("--only", choices=["windows", "rows", "har"])
    arguments = parser.parse_args()
    for case in [arguments.only] if arguments.only else ["windows", "rows", "har"]:
        with tempfile.TemporaryDirectory(prefix="fog-sensor-") as folder:
            if case != "har":
                measure_cpu(Path(folder), case == "windows", arguments.rate, arguments.seconds)
            elif Path(os.environ.get("FOGLEARN_DATA", ""), "uci-har").is_dir():
                replay_har(Path(folder), arguments.rate, arguments.persons)
            else:
                sys.stdout.write("har: skipped, since $FOGLEARN_DATA/uci-har is missing\n")


if __name__ == "__main__":
    main()
