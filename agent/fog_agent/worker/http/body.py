"""Bodies of requests: read and decompressed within a limit for each, and a budget for all."""

from __future__ import annotations

import asyncio
import contextlib
import zlib
from collections.abc import Mapping
from typing import Final

from starlette.types import Receive

from fog_agent.shared.http_config import HttpConfig
from fog_agent.worker.request_errors import HttpError

BODIES: Final = 4
"""The budget, in longest bodies."""
FREE_BYTES: Final = 65_536
"""Bytes that a request may hold whatever the others hold, so that a few large ones lock no small one out."""
WINDOW_BITS: Final = {b"gzip": 31, b"x-gzip": 31, b"deflate": 15}
"""Content-Encoding -> its format as zlib names it."""
PIECE_BYTES: Final = 262_144
ARRIVED: Final = "arrived"
"""Key in the `state` of a request's scope, once its whole body is here."""


class BodyBudget:
    """Bytes that the open requests of a server and their responses hold. For one thread."""

    def __init__(self, config: HttpConfig) -> None:
        self.config = config
        self.held_bytes = 0
        self.large: dict[RequestBody, None] = {}
        """Requests beyond FREE_BYTES, oldest first."""
        self.freed = asyncio.Event()
        """Set, and replaced, whenever one of them ends."""


class RequestBody:
    """One request's part of the budget, until `release`."""

    def __init__(self, budget: BodyBudget) -> None:
        self._budget, self._config = budget, budget.config
        self._limit_bytes = budget.config.max_body_bytes
        self._held_bytes = 0
        self._waits = False

    async def read(self, headers: Mapping[bytes, bytes], receive: Receive, arrived: bool = False) -> bytes:
        """The decompressed body. arrived: all of it, so that a small one needs no timer. HttpError as soon as it is known to be too long, broken or late.

        While the budget is used up, a large body is not read on, so its client waits.
        """
        encoding = headers.get(b"content-encoding", b"identity").lower()
        if encoding != b"identity" and encoding not in WINDOW_BITS:
            raise HttpError("unsupported", "Content-Encoding: expected gzip, deflate or none")
        self._check(length := int(headers.get(b"content-length", b"").lstrip(b"0") or 0))
        inflater = zlib.decompressobj(WINDOW_BITS[encoding]) if encoding in WINDOW_BITS else None
        body, sent_bytes, more = bytearray(), 0, True
        whole_bytes = length if length and inflater is None else self._limit_bytes
        small = arrived and inflater is None and 0 < length <= FREE_BYTES
        try:
            async with contextlib.nullcontext() if small else asyncio.timeout(self._config.client_timeout_s):
                while more:
                    message = await receive()
                    if message["type"] != "http.request":
                        raise HttpError("bad_input", "the connection ended before the body")
                    piece, more = message["body"], message["more_body"]
                    self._check(sent_bytes := sent_bytes + len(piece))
                    if inflater is None:
                        await self._add(body, piece, whole_bytes)
                        continue
                    while plain := inflater.decompress(piece, PIECE_BYTES):
                        await self._add(body, plain, whole_bytes)
                        piece = inflater.unconsumed_tail
                    if inflater.unused_data or not (more or inflater.eof):
                        raise zlib.error
        except TimeoutError:
            if self._waits:
                raise _full() from None
            raise HttpError("deadline", f"the body did not arrive within {self._config.client_timeout_s:g} s", 408) from None
        except zlib.error:
            raise HttpError("bad_input", f"the body is not one whole {encoding.decode()} stream") from None
        return bytes(body)

    def hold(self, size_bytes: int) -> None:
        """Count the bytes of a response. HttpError if other requests leave no room for them."""
        self._count(size_bytes)
        if FREE_BYTES < self._held_bytes < self._budget.held_bytes and self._budget.held_bytes > BODIES * self._limit_bytes:
            raise _full()

    def release(self) -> None:
        budget = self._budget
        self._count(-self._held_bytes)
        if self in budget.large:
            del budget.large[self]
            budget.freed.set()
            budget.freed = asyncio.Event()

    def _count(self, size_bytes: int) -> None:
        self._held_bytes += size_bytes
        self._budget.held_bytes += size_bytes
        if self._held_bytes > FREE_BYTES:
            self._budget.large.setdefault(self)

    async def _add(self, body: bytearray, piece: bytes, whole_bytes: int) -> None:
        """A large body goes on while there is room for all the rest of it, so that half-read ones do not fill the budget. whole_bytes: its most.

        The oldest large request never waits, or all could wait for each other; half of the budget is left for it and for responses.
        """
        budget = self._budget
        self._check(size_bytes := len(body) + len(piece))
        if size_bytes > FREE_BYTES:
            budget.large.setdefault(self)
            self._waits = True
            while budget.held_bytes + whole_bytes - len(body) > BODIES // 2 * self._limit_bytes and next(iter(budget.large)) is not self:
                await budget.freed.wait()
            self._waits = False
        self._count(len(piece))
        body += piece

    def _check(self, size_bytes: int) -> None:
        if size_bytes > self._limit_bytes:
            raise HttpError(
                "too_large",
                f"the body is longer than {self._config.max_body_mb:g} MB (http.max_body_mb); send fewer samples at a time, or a smaller image",
            )


def _full() -> HttpError:
    return HttpError("queue_full", "too many large requests are open; try again")
