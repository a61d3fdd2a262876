"""The fallback broker for a demo on a machine without mosquitto.

It is amqtt, a pure Python broker, which serves MQTT 3.1.1 on the loopback interface without authentication.

    python -m foglearn.fleet.embedded_broker PORT

It exits on SIGTERM. foglearn.fleet.broker makes sure that it does not outlive its parent.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import signal
import sys
from typing import Any

from amqtt import broker as amqtt_broker
from amqtt.mqtt.connect import ConnectPayload

MQTT_311 = 4


class EmbeddedBroker(amqtt_broker.Broker):  # type: ignore[misc]
    """An amqtt broker, corrected where it departs from MQTT in ways that stall a fleet."""

    async def _publish_retained_messages_for_subscription(self, subscription: tuple[str, int], session: Any) -> None:
        """Send retained messages only to a client that has subscribed to them.

        amqtt sends a new client those of every client's filters. If another client subscribes meanwhile, its loop over
        the filters fails, and the new client stays connected without ever getting a SUBACK.
        """
        topic_filter, _ = subscription
        subscribers = self._subscriptions.get(topic_filter, ())
        if any(subscriber.client_id == session.client_id for subscriber, _ in subscribers):
            await super()._publish_retained_messages_for_subscription(subscription, session)

    async def _delete_session(self, client_id: str) -> None:
        """Disconnect the older of two clients with the same id, which amqtt leaves connected without messages."""
        previous_session = self._sessions.get(client_id)
        if previous_session is not None:
            with contextlib.suppress(Exception):  # the older connection may be ending already
                _, connection_handler = previous_session
                await connection_handler.handle_connection_closed()
        await super()._delete_session(client_id)


_read_payload = ConnectPayload.from_stream.__func__


async def _read_connect_payload(cls: Any, reader: Any, fixed_header: Any, variable_header: Any) -> Any:
    """Refuse an MQTT 5 CONNECT at once; amqtt reads it as 3.1.1 and waits for bytes that never come."""
    if variable_header is not None and variable_header.proto_level != MQTT_311:
        # Return a dummy payload, so that amqtt goes on to its check of the protocol version, which refuses the client.
        return cls(client_id="refused")
    return await _read_payload(cls, reader, fixed_header, variable_header)


async def serve(port: int) -> None:
    ConnectPayload.from_stream = classmethod(_read_connect_payload)
    broker = EmbeddedBroker(
        {
            "listeners": {"default": {"type": "tcp", "bind": f"127.0.0.1:{port}"}},
            "plugins": {"amqtt.plugins.authentication.AnonymousAuthPlugin": {"allow_anonymous": True}},
        }
    )
    done = asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda _, context: logging.getLogger(__name__).debug("%s", context.get("message")))
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signal_number, done.set)
    await broker.start()
    gc.freeze()  # later garbage collections skip the objects that were created at start-up
    await done.wait()
    await broker.shutdown()


def main() -> None:
    if len(sys.argv) != 2 or not sys.argv[1].isdigit():
        sys.exit("usage: python -m foglearn.fleet.embedded_broker PORT")
    logging.basicConfig(level=logging.ERROR, stream=sys.stderr, format="%(asctime)s %(name)s %(levelname)s %(message)s")
    for name in ("transitions", "amqtt"):  # transitions is a library that amqtt uses
        logging.getLogger(name).setLevel(logging.CRITICAL)
    asyncio.run(serve(int(sys.argv[1])))


if __name__ == "__main__":
    main()
