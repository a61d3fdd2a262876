"""The sensors of one process share a connection, and each gets what one of its own would bring."""

from __future__ import annotations

import contextlib
import queue
import socketserver
import threading

import pytest

from fog_agent.sources.sensor.connections import SiteSubscription
from fog_common.bus.base import BrokerConfig, Connected, Disconnected, Received
from support.sensors import publishing


class Reader(SiteSubscription):
    """Keeps messages apart from other events, because a retained one can come before or after `Connected`."""

    def __init__(self, port, *filters):
        self.events, self.messages = queue.SimpleQueue(), queue.SimpleQueue()
        super().__init__(BrokerConfig(port=port), filters, lambda event: self.queue_of(type(event)).put(event))
        self.start()

    def queue_of(self, kind):
        return self.messages if kind is Received else self.events

    def next(self, kind):
        while not isinstance(event := self.queue_of(kind).get(timeout=60), kind):
            pass
        return event

    def payloads_until(self, last):
        payloads = []
        while (payload := self.next(Received).payload.decode()) != last:
            payloads.append(payload)
        return payloads


@pytest.fixture
def read():
    with contextlib.ExitStack() as stack:
        yield lambda *arguments: stack.enter_context(contextlib.closing(Reader(*arguments)))


def test_a_reader_that_comes_or_goes_neither_repeats_nor_costs_another_a_message(broker, read):
    with publishing(broker.port) as publisher:
        publisher.publish("hall/pump/valve", "kept", retain=True)
        first, fan = read(broker.port, "hall/pump/#"), read(broker.port, "hall/fan/#")
        assert first.next(Received) == Received("hall/pump/valve", b"kept", retain=True)
        second, wide = read(broker.port, "hall/pump/#"), read(broker.port, "hall/+/flow")
        for reader in (fan, second, wide):
            reader.next(Connected)
        assert first.connection is fan.connection is second.connection is not wide.connection
        for payload in ("same", "same", "end"):
            publisher.publish("hall/pump/flow", payload)
        assert second.payloads_until("end") == ["kept", "same", "same"]
        assert first.payloads_until("end") == wide.payloads_until("end") == ["same", "same"]
        second.close()
        for topic, payload in (("pump", "later"), ("pump", "end"), ("fan", "end")):
            publisher.publish(f"hall/{topic}/flow", payload)
        assert first.payloads_until("end") == ["later"]
        assert fan.payloads_until("end") == []


class StrictBroker(socketserver.StreamRequestHandler):
    """Speaks enough MQTT 5 to refuse the filter `secret`, with a reason or by closing the connection."""

    def handle(self):
        while header := self.rfile.read(2):  # every packet here is shorter than 128 bytes
            kind, body = header[0] >> 4, self.rfile.read(header[1])
            if kind == 1:
                self.server.may_answer.wait()
                self.wfile.write(bytes([0x20, 3, 0, 0, 0]))
            elif kind == 8:
                rest, codes = body[3:], b""
                while rest:
                    codes += b"\x87" if rest[2 : 2 + rest[1]] == b"secret" else b"\0"
                    rest = rest[3 + rest[1] :]
                if b"\x87" in codes and self.server.closes:
                    return
                self.wfile.write(bytes([0x90, 3 + len(codes)]) + body[:2] + b"\0" + codes)


@pytest.mark.parametrize(("closes", "comes_late"), [(False, False), (False, True), (True, False)])
def test_a_refused_filter_fails_only_its_own_reader(read, closes, comes_late):
    server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), StrictBroker)
    server.daemon_threads, server.closes, server.may_answer = True, closes, threading.Event()
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    with server, contextlib.ExitStack() as stack:
        stack.callback(server.shutdown)
        allowed = read(server.server_address[1], "open")
        if comes_late:
            server.may_answer.set()
            assert allowed.next(Connected).refused == ()
        refused = read(server.server_address[1], "secret")
        server.may_answer.set()
        if closes:
            assert "closed the connection" in refused.next(Disconnected).reason
        else:
            assert refused.next(Connected).refused == ("secret",)
        if not comes_late:
            assert allowed.next(Connected).refused == ()
        assert allowed.events.empty()
        assert allowed.connection is not refused.connection
