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
PIECE_BYTES: Final = 16 * 1024
"""Bytes read at a time, and so the largest piece that a slow link sends at once."""
SMALL_PIECE_BYTES: Final = 1024
AHEAD_PIECES: Final = 16
"""Pieces that a link holds per direction of a connection before it stops reading, as a socket does."""
CONNECT_S: Final = 5.0
RESET: Final = struct.pack("ii", 1, 0)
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
        link = ProxyLink(self, name, host, port, SMALL_PIECE_BYTES if small_buffers else PIECE_BYTES)
        self.call(link.start())
        self.links[name] = link
        return link

    def call(self, what: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the proxy's loop; returns its result."""
        return asyncio.run_coroutine_threadsafe(what, self._loop).result()


def _on_loop(change: Callable[Concatenate[ProxyLink, P], None]) -> Callable[Concatenate[ProxyLink, P], None]:
    """Let any thread call a method of a link: it runs on the proxy's loop, and returns when it is done."""

    @functools.wraps(change)
    def call(link: ProxyLink, /, *arguments: P.args, **options: P.kwargs) -> None:
        async def run() -> None:
            change(link, *arguments, **options)

        link.proxy.call(run())

    return call


class ProxyLink:
    """One listening port and the connections through it. Made by Proxy.link."""

    def __init__(self, proxy: Proxy, name: str, host: str, target: int, piece_bytes: int = PIECE_BYTES) -> None:
        self.name, self.host, self.target = name, host, target
        self.port = 0
        self.up = ProxyLane()
        """The direction to the broker."""
        self.down = ProxyLane()
        self.accepted = 0
        """Number of connections so far."""
        self.proxy = proxy
        self._pairs: dict[Pair, None] = {}
        self._server: asyncio.Server | None = None
        self._refusing = False
        self._piece_bytes = piece_bytes
        self._drop_at_bytes: int | None = None

    @property
    def is_black_hole(self) -> bool:
        return not (self.up.passable.is_set() or self.down.passable.is_set())

    @property
    def connections(self) -> int:
        return len(self._pairs)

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
        self._hold()

    @_on_loop
    def half_open(self) -> None:
        """End each open connection for the broker, which publishes the will; the agent learns of it only at heal(). New connections work."""
        for pair in self._pairs:
            pair.drop_broker()

    @_on_loop
    def heal(self) -> None:
        """End all faults; half-open connections, and those that began in a black hole, are reset."""
        self._refusing = False
        for lane in (self.up, self.down):
            lane.latency_s = lane.rate_bytes_s = 0.0
            lane.passable.set()
        for pair in [pair for pair in self._pairs if pair.half or pair.broker is None]:
            pair.reset()

    # -- on the loop -----------------------------------------------------------------------------

    async def start(self) -> None:
        for lane in (self.up, self.down):
            lane.passable.set()
        self._server = await asyncio.start_server(self._accept, HOST, 0, limit=self._piece_bytes)
        if self._piece_bytes < PIECE_BYTES:
            self._server.sockets[0].setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * self._piece_bytes)
        self.port = int(self._server.sockets[0].getsockname()[1])

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
        for lane in (self.up, self.down):
            lane.passable.set()
        self._reset_all()
        while self._pairs:
            await asyncio.sleep(0.005)

    def _hold(self) -> None:
        for lane in (self.up, self.down):
            lane.passable.clear()

    def _on_passed(self) -> None:
        if self._drop_at_bytes is not None and self.up.bytes + self.down.bytes >= self._drop_at_bytes:
            self._drop_at_bytes = None
            self._hold()
            self._reset_all()

    def _reset_all(self) -> None:
        for pair in list(self._pairs):
            pair.reset()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.accepted += 1
        pair = Pair(reader, writer, self._piece_bytes, self._on_passed)
        self._pairs[pair] = None
        try:
            if self._refusing:
                return
            await self.up.passable.wait()  # the kernel has answered the SYN already; then there is silence, as in a black hole
            if pair.dead:
                return
            target = asyncio.open_connection(self.host, self.target, limit=self._piece_bytes)
            pair.broker = await asyncio.wait_for(target, CONNECT_S)
            if pair.dead:  # a fault came during the connect
                _abort(pair.broker[1])
                return
            await pair.run(self.up, self.down)
        except OSError as error:
            log.debug("link %s: %s", self.name, error)
        finally:
            pair.reset()
            self._pairs.pop(pair, None)


class ProxyLane:
    """One direction of a link, whose latency and rate all connections share."""

    def __init__(self) -> None:
        self.latency_s = 0.0
        self.rate_bytes_s = 0.0
        self.passable = asyncio.Event()
        self.bytes = 0
        """Bytes passed so far."""
        self._free_at = 0.0

    def due(self, size: int, now: float) -> float:
        """Time at which the last of `size` bytes that are sent now is at the other end."""
        if self.rate_bytes_s:
            self._free_at = max(self._free_at, now) + size / self.rate_bytes_s
        else:
            self._free_at = min(self._free_at, now)
        return max(self._free_at, now) + self.latency_s


class Pair:
    """A connection of an agent, and the proxy's own to the broker for it."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, piece_bytes: int, on_passed: Callable[[], None]) -> None:
        self.agent = (reader, writer)
        self._piece_bytes, self._on_passed = piece_bytes, on_passed
        self.broker: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self.dead = False
        self.half = False
        self._ended = asyncio.Event()

    async def run(self, up: ProxyLane, down: ProxyLane) -> None:
        """Pass bytes on until one direction ends and is delivered, or a fault ends the pair."""
        assert self.broker is not None
        lanes = ((self.agent[0], self.broker[1], up), (self.broker[0], self.agent[1], down))
        pumps = [asyncio.ensure_future(self._pump(*lane)) for lane in lanes]
        ended = asyncio.ensure_future(self._ended.wait())
        try:
            await asyncio.wait([*pumps, ended], return_when=asyncio.FIRST_COMPLETED)
            if self.half:  # the agent stays connected until heal(), even if a pump has ended
                await self._ended.wait()
            elif not self.dead:
                for _, writer in (self.agent, self.broker):
                    writer.close()  # an orderly end is passed on
                self.dead = True
        finally:
            for task in (*pumps, ended):
                task.cancel()
            await asyncio.gather(*pumps, ended, return_exceptions=True)

    def reset(self) -> None:
        """Send a RST to both ends. Idempotent."""
        if not self.dead:
            self.dead = True
            for end in (self.agent, self.broker):
                if end is not None:
                    _abort(end[1])
        self._ended.set()

    def drop_broker(self) -> None:
        """Send a RST to the broker alone."""
        if self.dead or self.broker is None:
            return
        self.half = True
        _abort(self.broker[1])

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, lane: ProxyLane) -> None:
        """Pass one direction on: read, wait for the lane, write; ends after the reader's end, once all bytes are delivered."""
        loop = asyncio.get_running_loop()
        line: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(maxsize=AHEAD_PIECES)

        async def deliver() -> None:
            while True:
                due, piece = await line.get()
                if (left := due - loop.time()) > 0:
                    await asyncio.sleep(left)
                await lane.passable.wait()
                if not piece:
                    return
                lane.bytes += len(piece)
                if not self.half:  # with one end gone the other's bytes are lost
                    writer.write(piece)
                    await writer.drain()
                self._on_passed()

        delivery = asyncio.ensure_future(deliver())
        try:
            while piece := await reader.read(self._piece_bytes):
                await line.put((lane.due(len(piece), loop.time()), piece))
            await line.put((lane.due(0, loop.time()), b""))
            await delivery
        finally:
            delivery.cancel()
            with contextlib.suppress(asyncio.CancelledError, OSError):
                await delivery


def _abort(writer: asyncio.StreamWriter) -> None:
    """Close with RST instead of FIN; buffered bytes are dropped."""
    sock = writer.get_extra_info("socket")
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
    writer.transport.abort()
