"""Reads and decompresses the request bodies of a node's HTTP inference server.

Each body has a size limit, and all share a memory budget, so that many large requests cannot exhaust a small node.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from fog_agent.shared.http_config import HttpConfig
from fog_agent.worker.request_errors import HttpError
from fog_common.system.headroom import memory_shortage

BUDGET_IN_MAX_BODIES: Final = 4
"""The shared budget, as a multiple of the size limit of one body."""
SMALL_BODY_BYTES: Final = 65_536
"""A request may hold this much regardless of the budget, so that large requests cannot lock out small ones."""
WINDOW_BITS: Final = {b"gzip": 31, b"x-gzip": 31, b"deflate": 15}
"""The `wbits` argument of zlib for each supported Content-Encoding."""
INFLATE_CHUNK_BYTES: Final = 262_144


class BodyBudget:
    """Tracks the memory that a server's open requests and their responses hold. It is not thread-safe."""

    def __init__(self, config: HttpConfig) -> None:
        self.config = config
        self.held_bytes = 0
        self.large_requests: dict[RequestBody, None] = {}
        """The requests that hold more than SMALL_BODY_BYTES, as an ordered set with the oldest first."""
        self.freed = asyncio.Event()
        """An event that is set, and then replaced, whenever a large request ends."""


class RequestBody:
    """Reads the body of one request, and holds its share of the budget until `release` is called."""

    def __init__(self, budget: BodyBudget) -> None:
        self._budget = budget
        self._config = budget.config
        self._limit_bytes = budget.config.max_body_bytes
        self._held_bytes = 0
        self._is_waiting_for_budget = False

    async def read(
        self, headers: Mapping[bytes, bytes], receive: Callable[[], Awaitable[bytes]], is_complete: bool = False
    ) -> bytes:
        """Return the decompressed body, whose parts `receive` gives until it returns b"".

        While the budget is used up, reading of a large body pauses, so its client has to wait. `is_complete` says that
        the full body has already arrived, in which case a small one needs no timeout.

        Raises:
            HttpError: The body is too long, malformed or late. It is raised as soon as that is known.
        """
        encoding = headers.get(b"content-encoding", b"identity").lower()
        if encoding != b"identity" and encoding not in WINDOW_BITS:
            raise HttpError("unsupported", "Content-Encoding: expected gzip, deflate or none")
        # Leading zeros are stripped, because `int` refuses a text of thousands of digits.
        length = int(headers.get(b"content-length", b"").lstrip(b"0") or 0)
        self._check_size(length)
        inflater = zlib.decompressobj(WINDOW_BITS[encoding]) if encoding in WINDOW_BITS else None
        if is_complete and inflater is None and 0 < length <= SMALL_BODY_BYTES:
            self._add_held_bytes(length)
            return await receive()
        body = bytearray()
        sent_bytes = 0
        max_body_bytes = length if length and inflater is None else self._limit_bytes
        try:
            async with asyncio.timeout(self._config.client_timeout_s):
                while chunk := await receive():
                    sent_bytes += len(chunk)
                    self._check_size(sent_bytes)
                    if inflater is None:
                        await self._append_chunk(body, chunk, max_body_bytes)
                        continue
                    while inflated := inflater.decompress(chunk, INFLATE_CHUNK_BYTES):
                        await self._append_chunk(body, inflated, max_body_bytes)
                        chunk = inflater.unconsumed_tail
                    if inflater.unused_data:
                        raise zlib.error
            if inflater is not None and not inflater.eof:
                raise zlib.error
        except TimeoutError:
            if self._is_waiting_for_budget:
                raise _budget_exhausted_error() from None
            raise HttpError(
                "deadline", f"the body did not arrive within {self._config.client_timeout_s:g} s", 408
            ) from None
        except zlib.error:
            raise HttpError("bad_input", f"the body is not one whole {encoding.decode()} stream") from None
        return bytes(body)

    def reserve(self, size_bytes: int) -> None:
        """Count a response against the budget. Raise HttpError if other requests leave no room for it."""
        self._add_held_bytes(size_bytes)
        is_large = self._held_bytes > SMALL_BODY_BYTES
        others_hold_memory = self._budget.held_bytes > self._held_bytes
        if is_large and others_hold_memory and self._budget.held_bytes > BUDGET_IN_MAX_BODIES * self._limit_bytes:
            raise _budget_exhausted_error()

    def release(self) -> None:
        budget = self._budget
        self._add_held_bytes(-self._held_bytes)
        if self in budget.large_requests:
            del budget.large_requests[self]
            budget.freed.set()
            budget.freed = asyncio.Event()

    def _add_held_bytes(self, size_bytes: int) -> None:
        self._held_bytes += size_bytes
        self._budget.held_bytes += size_bytes
        if self._held_bytes > SMALL_BODY_BYTES:
            self._budget.large_requests.setdefault(self)

    async def _append_chunk(self, body: bytearray, chunk: bytes, max_body_bytes: int) -> None:
        """Append a chunk to the body, first waiting for room in the budget if the body is large.

        A large body continues only when there is room for all the rest of it, up to `max_body_bytes`, so that half-read
        bodies cannot fill the budget. The oldest large request never waits, which prevents a deadlock. Half of the
        budget is reserved for that request and for responses.
        """
        budget = self._budget
        size_bytes = len(body) + len(chunk)
        self._check_size(size_bytes)
        if size_bytes > SMALL_BODY_BYTES:
            budget.large_requests.setdefault(self)
            self._is_waiting_for_budget = True
            remaining_bytes = max_body_bytes - len(body)
            half_budget_bytes = BUDGET_IN_MAX_BODIES // 2 * self._limit_bytes
            while budget.held_bytes + remaining_bytes > half_budget_bytes and not self._is_oldest_large_request():
                await budget.freed.wait()
            self._is_waiting_for_budget = False
            require_memory("the request", 2 * size_bytes)  # a growing body is copied
        self._add_held_bytes(len(chunk))
        body += chunk

    def _is_oldest_large_request(self) -> bool:
        return next(iter(self._budget.large_requests)) is self

    def _check_size(self, size_bytes: int) -> None:
        if size_bytes > self._limit_bytes:
            raise HttpError(
                "too_large",
                f"the body is longer than {self._config.max_body_mb:g} MB (http.max_body_mb); "
                "send fewer samples at a time, or a smaller image",
            )


def require_memory(subject: str, needed_bytes: int) -> None:
    """Raise HttpError (413) if the worker has too little memory left for a step on a request or on its answer."""
    if shortage := memory_shortage(needed_bytes):
        raise HttpError("too_large", f"{subject} takes {shortage}; send fewer samples or requests at a time")


def _budget_exhausted_error() -> HttpError:
    return HttpError("queue_full", "too many large requests are open; try again")
