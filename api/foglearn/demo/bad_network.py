"""A TCP proxy that makes a network bad: latency, rate, cut, black hole, half-open connections, resets. Needs neither root nor netem.

    with Proxy() as proxy:
        link = proxy.link("pi-1", "127.0.0.1", 1883)      # the agent connects to 127.0.0.1:link.port
        link.shape(latency_s=0.2, rate_bytes_s=50_000)
        link.cut(); link.heal()

An asyncio loop runs on a thread of its own; any thread may call a link's methods, which return when the change is made.
A link is one node's network interface, full duplex: all connections through it share its rate.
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
"""Bytes read at a time, and so the largest piece that a slow link sends at once."""
SMALL_CHUNK_BYTES: Final = 1024
MAX_QUEUED_CHUNKS: Final = 16
"""Pieces that a link holds per direction of a connection before it stops reading, as a socket does."""
CONNECT_TIMEOUT_S: Final = 5.0
LINGER_RESET: Final = struct.pack("ii", 1, 0)
"""SO_LINGER that makes close() send RST."""
T = TypeVar("T")
P = ParamSpec("P")


class Proxy:
    """A proxy, which runs as a context manager; leaving it ends all links."""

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
        """A new link to host:port, which need not exist yet. OSError if no port can be opened.

        small_buffers: the link takes only a few kB ahead of its rate, so that a backlog stays in the sender's socket, as on a real link.
        """
        link = ProxyLink(self, name, host, port, SMALL_CHUNK_BYTES if small_buffers else CHUNK_BYTES)
        self.call(link.start())
        self.links[name] = link
        return link

    def call(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the proxy's loop; returns its result."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()


def _on_loop(method: Callable[Concatenate[ProxyLink, P], None]) -> Callable[Concatenate[ProxyLink, P], None]:
    """Let any thread call a method of a link: it runs on the proxy's loop, and returns when it is done."""

    @functools.wraps(method)
    def call(link: ProxyLink, /, *arguments: P.args, **options: P.kwargs) -> None:
        async def run() -> None:
            method(link, *arguments, **options)

        link.proxy.call(run())

    return call


class ProxyLink:
    """One listening port and the connections through it. Made by Proxy.link."""

    def __init__(self, proxy: Proxy, name: str, host: str, target_port: int, chunk_bytes: int = CHUNK_BYTES) -> None:
        self.name, self.host, self.target_port = name, host, target_port
        self.port = 0
        self.up = ProxyLane()
        """The direction to the broker."""
        self.down = ProxyLane()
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
        """Set one-way latency and rate of both directions, until the next shape() or heal(); 0 = as fast as this machine.

        down_rate_bytes_s: another rate for the direction to the agent.
        """
        for lane in (self.up, self.down):
            lane.latency_s, lane.rate_bytes_s = latency_s, rate_bytes_s
        if down_rate_bytes_s is not None:
            self.down.rate_bytes_s = down_rate_bytes_s

    @_on_loop
    def cut(self) -> None:
        """Cut the link so that both ends see it: all connections are reset, new ones as soon as they come."""
        self._refusing = True
        self._reset_all()

    @_on_loop
    def drop_after(self, size: int) -> None:
        """Once so many more bytes have passed, in both directions together, reset all connections and become a black hole."""
        self._drop_at_bytes = self.up.bytes + self.down.bytes + size

    @_on_loop
    def reset(self) -> None:
        """Send a RST to both ends of each connection; new connections work."""
        self._reset_all()

    @_on_loop
    def black_hole(self) -> None:
        """Stop all bytes without notice to either end. They arrive after heal(), in order, as TCP repeats them."""
        self._block_traffic()

    @_on_loop
    def half_open(self) -> None:
        """End each open connection for the broker, which publishes the will; the agent learns of it only at heal(). New connections work."""
        for connection in self._connections:
            connection.drop_broker()

    @_on_loop
    def heal(self) -> None:
        """End all faults; half-open connections, and those that began in a black hole, are reset."""
        self._refusing = False
        for lane in (self.up, self.down):
            lane.latency_s = lane.rate_bytes_s = 0.0
            lane.unblocked.set()
        for connection in [
            connection for connection in self._connections if connection.is_half_open or connection.broker is None
        ]:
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
            await (
                self.up.unblocked.wait()
            )  # the kernel has answered the SYN already; then there is silence, as in a black hole
            if connection.is_closed:
                return
            connecting = asyncio.open_connection(self.host, self.target_port, limit=self._chunk_bytes)
            connection.broker = await asyncio.wait_for(connecting, CONNECT_TIMEOUT_S)
            if connection.is_closed:  # a fault came during the connect
                _abort(connection.broker[1])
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

    def schedule_delivery(self, size: int, now: float) -> float:
        """Time at which the last of `size` bytes that are sent now is at the other end."""
        if self.rate_bytes_s:
            self._free_at = max(self._free_at, now) + size / self.rate_bytes_s
        else:
            self._free_at = min(self._free_at, now)
        return max(self._free_at, now) + self.latency_s


class ProxiedConnection:
    """A connection of an agent, and the proxy's own to the broker for it."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        chunk_bytes: int,
        on_forwarded: Callable[[], None],
    ) -> None:
        self.agent = (reader, writer)
        self._chunk_bytes, self._on_forwarded = chunk_bytes, on_forwarded
        self.broker: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self.is_closed = False
        self.is_half_open = False
        self._ended = asyncio.Event()

    async def run(self, up: ProxyLane, down: ProxyLane) -> None:
        """Pass bytes on until one direction ends and is delivered, or a fault ends the pair."""
        assert self.broker is not None
        lanes = ((self.agent[0], self.broker[1], up), (self.broker[0], self.agent[1], down))
        pumps = [asyncio.ensure_future(self._pump(*lane)) for lane in lanes]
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
                    _abort(end[1])
        self._ended.set()

    def drop_broker(self) -> None:
        """Send a RST to the broker alone."""
        if self.is_closed or self.broker is None:
            return
        self.is_half_open = True
        _abort(self.broker[1])

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, lane: ProxyLane) -> None:
        """Pass one direction on: read, wait for the lane, write; ends after the reader's end, once all bytes are delivered."""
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
                if not self.is_half_open:  # with one end gone the other's bytes are lost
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
