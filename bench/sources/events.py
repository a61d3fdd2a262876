"""Measures what events cost, beside a bare paho client that publishes the same messages with QoS 1 and keeps nothing.

It also measures how soon events flow again after the broker's restart. Run `python -m bench.sources.events`.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import paho.mqtt.client as paho
from paho.mqtt.enums import CallbackAPIVersion

from fog_agent.shared.source_config import SiteBroker
from fog_agent.worker.events.messages import Topics, event_payload
from fog_agent.worker.events.publisher import Answer, EventPublisher
from fog_common.wire.serving.sources import SourceHealth
from foglearn.fleet.broker import Broker

BATCHES_PER_S = 100
NAMES = {"fleet": "works", "node": "pi-1", "model": "pump-watch", "source": "pump"}


def answers(count: int) -> list[Answer]:
    fields = {"anomaly": False, "score": 0.123456789}
    return [Answer(f"a-{time.monotonic_ns()}", time.time(), time.monotonic(), 1, fields) for _ in range(count)]


def cores(send: Callable[[Sequence[Answer]], None], tick: Callable[[], None], rate: int, seconds: int) -> float:
    """Send answers at a steady rate, call `tick` once a second, and return the cores that this process has used."""
    started_at, cpu_before = time.monotonic(), time.process_time()
    for batch in range(seconds * BATCHES_PER_S):
        time.sleep(max(0.0, started_at + batch / BATCHES_PER_S - time.monotonic()))
        send(answers(rate // BATCHES_PER_S))
        if batch % BATCHES_PER_S == 0:
            tick()
    return (time.process_time() - cpu_before) / (time.monotonic() - started_at)


def bare_client_cores(broker: Broker, rate: int, seconds: int) -> float:
    topics = Topics(publish_under="hall/alarms", discovery_prefix="", **NAMES)
    client = paho.Client(CallbackAPIVersion.VERSION2, protocol=paho.MQTTv5)
    client.connect(broker.host, broker.port)
    client.loop_start()

    def send(batch: Sequence[Answer]) -> None:
        for answer in batch:
            client.publish(topics.events, event_payload(topics, answer), qos=1)

    used = cores(send, lambda: None, rate, seconds)
    client.disconnect()
    client.loop_stop()
    return used


def seconds_until(condition: Callable[[], bool]) -> float:
    started_at = time.monotonic()
    while not condition():
        time.sleep(0.01)
    return time.monotonic() - started_at


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rate", type=int, default=2000, help="events a second, in multiples of 100")
    parser.add_argument("--seconds", type=int, default=30, help="the length of each measurement and of the outage")
    arguments = parser.parse_args()
    rate, seconds = arguments.rate, arguments.seconds
    with Broker.start("mosquitto") as broker, tempfile.TemporaryDirectory() as folder:
        sys.stdout.write(f"bare paho client: {bare_client_cores(broker, rate, seconds):.2f} cores\n")
        site_broker = SiteBroker(broker.host, broker.port, publish_under="hall/alarms")
        publisher = EventPublisher(
            "plant", site_broker, state_dir=Path(folder), hold_s=None, clock=time.monotonic, **NAMES
        )
        publisher.start()

        def tick() -> None:
            publisher.set_status(SourceHealth(state="live"), None, 1, None)

        sys.stdout.write(f"events, connected: {cores(publisher.add, tick, rate, seconds):.2f} cores\n")
        seconds_until(lambda: not publisher.delivery().queued)
        broker.kill()
        sys.stdout.write(f"events, in an outage: {cores(publisher.add, tick, rate, seconds):.2f} cores\n")
        before = publisher.delivery()
        with Broker.start("mosquitto", broker.port):
            first_s = seconds_until(lambda: publisher.delivery().sent > before.sent)
            rest_s = seconds_until(lambda: not publisher.delivery().queued)
            publisher.close()
        sys.stdout.write(f"first event after the broker's restart: {first_s:.1f} s\n")
        sys.stdout.write(f"{before.queued} queued events delivered in: {rest_s:.1f} s\n")
        sys.stdout.write(
            f"sent {publisher.delivery().sent} of {2 * rate * seconds}, dropped {publisher.delivery().dropped}\n"
        )


if __name__ == "__main__":
    main()
