"""A TCP proxy that injects network faults without needing root or netem.

Demos and tests put it between a node's agent and the MQTT broker. It can add latency, limit the rate, cut a link,
swallow its traffic, and reset connections or leave them half-open.

    with Proxy() as proxy:
        link = proxy.link("pi-1", "127.0.0.1", 1883)      # the agent connects to 127.0.0.1:link.port
        link.shape(latency_s=0.2, rate_bytes_s=50_000)
        link.cut(); link.heal()

The proxy runs an asyncio loop on a background thread. Any thread may call a link's methods, which return once the
change has taken effect. A link models one node's full-duplex network interface, so all connections through it share its
rate.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import socket
import struct
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, Final, ParamSpec, Self, TypeVar

log = logging.getLogger(__name__)

HOST: Final = "127.0.0.1"
CHUNK_BYTES: Final = 16 * 1024
"""The number of bytes read at a time, which is also the largest burst that a slow link delivers."""
SMALL_CHUNK_BYTES: Final = 1024
MAX_QUEUED_CHUNKS: Final = 16
"""The chunks that a connection buffers in each direction before it stops reading, like a full socket buffer."""
CONNECT_TIMEOUT_S: Final = 5.0
LINGER_RESET: Final = struct.pack("ii", 1, 0)
"""SO_LINGER that makes close() send RST."""
T = TypeVar("T")
P = ParamSpec("P")


class Proxy:
    """Owns the links and their event loop. Use it as a context manager, which closes all links on exit."""

    def __init__(self) -> None:
        self.links: dict[str, ProxyLink] = {}
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="fault proxy", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """End all links and the loop. Idempotent."""
        if self._loop.is_closed():
            return
        if self._thread.is_alive():
            for link in self.links.values():
                self.call(link.stop())
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
        self._loop.close()

    def link(self, name: str, host: str, port: int, small_buffers: bool = False) -> ProxyLink:
        """Open a local port that forwards to `host`:`port`, where nothing needs to be listening yet.

        With `small_buffers`, the link buffers only a few kB, so a backlog stays in the sender's socket as it does on a
        real link. Raises OSError if no port can be opened.
        """
        link = ProxyLink(self, name, host, port, SMALL_CHUNK_BYTES if small_buffers else CHUNK_BYTES)
        self.call(link.start())
        self.links[name] = link
        return link

    def call(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the proxy's loop, and return its result."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()


def _on_loop(method: Callable[Concatenate[ProxyLink, P], None]) -> Callable[Concatenate[ProxyLink, P], None]:
    """Make a link's method callable from any thread, by running it on the proxy's loop and waiting for it."""

    @functools.wraps(method)
    def call(link: ProxyLink, /, *arguments: P.args, **options: P.kwargs) -> None:
        async def run() -> None:
            method(link, *arguments, **options)

        link.proxy.call(run())

    return call


class ProxyLink:
    """One listening port and the connections through it. Made by Proxy.link."""

    def __init__(self, proxy: Proxy, name: str, host: str, target_port: int, chunk_bytes: int = CHUNK_BYTES) -> None:
        self.name = name
        self.host = host
        self.target_port = target_port
        self.port = 0
        self.up = ProxyLane()
        """The direction to the broker."""
        self.down = ProxyLane()
        """The direction to the agent."""
        self.accepted = 0
        """Number of connections so far."""
        self.proxy = proxy
        self._connections: dict[ProxiedConnection, None] = {}
        self._server: asyncio.Server | None = None
        self._refusing = False
        self._chunk_bytes = chunk_bytes
        self._drop_at_bytes: int | None = None

    @property
    def is_black_hole(self) -> bool:
        return not (self.up.unblocked.is_set() or self.down.unblocked.is_set())

    @property
    def connections(self) -> int:
        return len(self._connections)

    # -- faults, from any thread ---------------------------------------------------------------

    @_on_loop
    def shape(self, latency_s: float = 0.0, rate_bytes_s: float = 0.0, down_rate_bytes_s: float | None = None) -> None:
        """Set the one-way latency and the rate of both directions, until the next `shape` or `heal`.

        A rate of 0 means no limit. `down_rate_bytes_s` sets a different rate for the direction towards the agent.
        """
        for lane in (self.up, self.down):
            lane.latency_s, lane.rate_bytes_s = latency_s, rate_bytes_s
        if down_rate_bytes_s is not None:
            self.down.rate_bytes_s = down_rate_bytes_s

    @_on_loop
    def cut(self) -> None:
        """Cut the link so that both ends notice. Open connections are reset, and so is each new one."""
        self._refusing = True
        self._reset_all()

    @_on_loop
    def drop_after(self, size: int) -> None:
        """Reset all connections and become a black hole after `size` more bytes, counting both directions."""
        self._drop_at_bytes = self.up.bytes + self.down.bytes + size

    @_on_loop
    def reset(self) -> None:
        """Send a RST to both ends of each connection; new connections work."""
        self._reset_all()

    @_on_loop
    def black_hole(self) -> None:
        """Hold back all bytes without either end noticing. They arrive in order after `heal`, as if TCP resent them."""
        self._block_traffic()

    @_on_loop
    def half_open(self) -> None:
        """Close the broker's end of each open connection, so that the broker publishes the MQTT will.

        The agent notices only at `heal`. New connections work normally.
        """
        for connection in self._connections:
            connection.drop_broker()

    @_on_loop
    def heal(self) -> None:
        """End all faults; half-open connections, and those that began in a black hole, are reset."""
        self._refusing = False
        for lane in (self.up, self.down):
            lane.latency_s = lane.rate_bytes_s = 0.0
            lane.unblocked.set()
        broken_connections = [
            connection for connection in self._connections if connection.is_half_open or connection.broker is None
        ]
        for connection in broken_connections:
            connection.reset()

    # -- on the loop -----------------------------------------------------------------------------

    async def start(self) -> None:
        for lane in (self.up, self.down):
            lane.unblocked.set()
        self._server = await asyncio.start_server(self._accept, HOST, 0, limit=self._chunk_bytes)
        if self._chunk_bytes < CHUNK_BYTES:
            self._server.sockets[0].setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * self._chunk_bytes)
        self.port = int(self._server.sockets[0].getsockname()[1])

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
        for lane in (self.up, self.down):
            lane.unblocked.set()
        self._reset_all()
        while self._connections:
            await asyncio.sleep(0.005)

    def _block_traffic(self) -> None:
        for lane in (self.up, self.down):
            lane.unblocked.clear()

    def _on_forwarded(self) -> None:
        if self._drop_at_bytes is not None and self.up.bytes + self.down.bytes >= self._drop_at_bytes:
            self._drop_at_bytes = None
            self._block_traffic()
            self._reset_all()

    def _reset_all(self) -> None:
        for connection in list(self._connections):
            connection.reset()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted += 1
        connection = ProxiedConnection(reader, writer, self._chunk_bytes, self._on_forwarded)
        self._connections[connection] = None
        try:
            if self._refusing:
                return
            # In a black hole, the kernel has already answered the SYN, and the client then hears nothing more.
            await self.up.unblocked.wait()
            if connection.is_closed:
                return
            connecting = asyncio.open_connection(self.host, self.target_port, limit=self._chunk_bytes)
            connection.broker = await asyncio.wait_for(connecting, CONNECT_TIMEOUT_S)
            if connection.is_closed:  # a fault came during the connect
                _, broker_writer = connection.broker
                _abort(broker_writer)
                return
            await connection.run(self.up, self.down)
        except OSError as error:
            log.debug("link %s: %s", self.name, error)
        finally:
            connection.reset()
            self._connections.pop(connection, None)


class ProxyLane:
    """One direction of a link, whose latency and rate all connections share."""

    def __init__(self) -> None:
        self.latency_s = 0.0
        self.rate_bytes_s = 0.0
        self.unblocked = asyncio.Event()
        self.bytes = 0
        """Bytes passed so far."""
        self._free_at = 0.0
        """The time at which all bytes that are scheduled so far will have been sent."""

    def schedule_delivery(self, size: int, now: float) -> float:
        """Reserve the lane for `size` bytes that are sent now, and return the time at which the last one arrives."""
        if self.rate_bytes_s:
            self._free_at = max(self._free_at, now) + size / self.rate_bytes_s
        else:
            self._free_at = min(self._free_at, now)  # without a limit, a backlog from an earlier one is forgotten
        return max(self._free_at, now) + self.latency_s


class ProxiedConnection:
    """An agent's connection to the proxy, paired with the proxy's connection to the broker."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        chunk_bytes: int,
        on_forwarded: Callable[[], None],
    ) -> None:
        self.agent = (reader, writer)
        self._chunk_bytes = chunk_bytes
        self._on_forwarded = on_forwarded
        self.broker: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self.is_closed = False
        self.is_half_open = False
        self._ended = asyncio.Event()

    async def run(self, up: ProxyLane, down: ProxyLane) -> None:
        """Forward bytes until one direction has ended and been delivered in full, or until a fault ends the pair."""
        assert self.broker is not None
        agent_reader, agent_writer = self.agent
        broker_reader, broker_writer = self.broker
        pumps = [
            asyncio.ensure_future(self._pump(agent_reader, broker_writer, up)),
            asyncio.ensure_future(self._pump(broker_reader, agent_writer, down)),
        ]
        ended = asyncio.ensure_future(self._ended.wait())
        try:
            await asyncio.wait([*pumps, ended], return_when=asyncio.FIRST_COMPLETED)
            if self.is_half_open:  # the agent stays connected until heal(), even if a pump has ended
                await self._ended.wait()
            elif not self.is_closed:
                for _, writer in (self.agent, self.broker):
                    writer.close()  # an orderly end is passed on
                self.is_closed = True
        finally:
            for task in (*pumps, ended):
                task.cancel()
            await asyncio.gather(*pumps, ended, return_exceptions=True)

    def reset(self) -> None:
        """Send a RST to both ends. Idempotent."""
        if not self.is_closed:
            self.is_closed = True
            for end in (self.agent, self.broker):
                if end is not None:
                    _, writer = end
                    _abort(writer)
        self._ended.set()

    def drop_broker(self) -> None:
        """Send a RST to the broker alone."""
        if self.is_closed or self.broker is None:
            return
        self.is_half_open = True
        _, broker_writer = self.broker
        _abort(broker_writer)

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, lane: ProxyLane) -> None:
        """Forward one direction with the lane's delay, until the reader has ended and all its bytes are delivered."""
        loop = asyncio.get_running_loop()
        in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(maxsize=MAX_QUEUED_CHUNKS)

        async def deliver() -> None:
            while True:
                deliver_at, chunk = await in_flight.get()
                if (remaining_s := deliver_at - loop.time()) > 0:
                    await asyncio.sleep(remaining_s)
                await lane.unblocked.wait()
                if not chunk:
                    return
                lane.bytes += len(chunk)
                if not self.is_half_open:  # once the broker's end is closed, the bytes are dropped
                    writer.write(chunk)
                    await writer.drain()
                self._on_forwarded()

        delivery = asyncio.ensure_future(deliver())
        try:
            while chunk := await reader.read(self._chunk_bytes):
                await in_flight.put((lane.schedule_delivery(len(chunk), loop.time()), chunk))
            await in_flight.put((lane.schedule_delivery(0, loop.time()), b""))
            await delivery
        finally:
            delivery.cancel()
            with contextlib.suppress(asyncio.CancelledError, OSError):
                await delivery


def _abort(writer: asyncio.StreamWriter) -> None:
    """Close with RST instead of FIN; buffered bytes are dropped."""
    sock = writer.get_extra_info("socket")
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_RESET)
    writer.transport.abort()
