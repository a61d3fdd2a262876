"""An MQTT client (a "bus") in a separate process, which tests can kill or freeze.

    python -m support.bus_process PORT CLIENT_ID FILTER [KEEPALIVE_S]

It subscribes to FILTER, prints one line for each event, and publishes each line of its standard input on
`said/CLIENT_ID`. Its last will is a retained message on `will/CLIENT_ID`.
"""

from __future__ import annotations

import sys

from fog_common.bus.backoff import Backoff
from fog_common.bus.base import BrokerConfig, BusEvent, Connected, Disconnected, Received, Will
from fog_common.bus.mqtt import MqttBus


def print_event(event: BusEvent) -> None:
    match event:
        case Connected():
            line = "connected"
        case Disconnected(reason):
            line = f"disconnected {reason}"
        case Received(topic, payload):
            line = f"received {topic} {len(payload)} {bytes(payload[:20])!r}"
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def main() -> None:
    port, client_id, pattern, *rest = sys.argv[1:]
    config = BrokerConfig(port=int(port), keepalive_s=int(rest[0]) if rest else 15)
    bus = MqttBus(
        config,
        client_id,
        print_event,
        Will(topic=f"will/{client_id}", payload=b"offline"),
        backoff=Backoff(initial_s=0.05, max_s=0.2),
    )
    bus.subscribe(pattern, qos=1)
    bus.start()
    for line in sys.stdin:
        bus.publish(f"said/{client_id}", line.strip().encode(), 1)
    bus.close()


if __name__ == "__main__":
    main()
