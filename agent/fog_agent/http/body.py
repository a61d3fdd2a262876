"""Bodies of requests: read and decompressed within a limit for each, and a budget for all."""

from __future__ import annotations

import asyncio
import contextlib
import zlib
from collections.abc import Mapping
from typing import Final

from starlette.types import Receive

from fog_agent.http.config import HttpConfig
from fog_agent.http.errors import HttpError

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


class RequestBody:
    """One request's part of the budget, until `release`."""

    def __init__(self, budget: BodyBudget) -> None:
        self._budget, self._config = budget, budget.config
        self._limit_bytes = budget.config.max_body_bytes
        self._held_bytes = 0

    async def read(self, headers: Mapping[bytes, bytes], receive: Receive, arrived: bool = False) -> bytes:
        """The decompressed body. arrived: all of it, so that it needs no timer. HttpError as soon as it is known to be too long, broken or late."""
        encoding = headers.get(b"content-encoding", b"identity").lower()
        if encoding != b"identity" and encoding not in WINDOW_BITS:
            raise HttpError("unsupported", "Content-Encoding: expected gzip, deflate or none")
        self._check(int(headers.get(b"content-length", b"").lstrip(b"0") or 0))
        inflater = zlib.decompressobj(WINDOW_BITS[encoding]) if encoding in WINDOW_BITS else None
        body, sent_bytes, more = bytearray(), 0, True
        try:
            async with contextlib.nullcontext() if arrived else asyncio.timeout(self._config.client_timeout_s):
                while more:
                    message = await receive()
                    if message["type"] != "http.request":
                        raise HttpError("bad_input", "the connection ended before the body")
                    piece, more = message["body"], message["more_body"]
                    self._check(sent_bytes := sent_bytes + len(piece))
                    if inflater is None:
                        self._add(body, piece)
                        continue
                    while plain := inflater.decompress(piece, PIECE_BYTES):
                        self._add(body, plain)
                        piece = inflater.unconsumed_tail
                    if inflater.unused_data or not (more or inflater.eof):
                        raise zlib.error
        except TimeoutError:
            raise HttpError("deadline", f"the body did not arrive within {self._config.client_timeout_s:g} s", 408) from None
        except zlib.error:
            raise HttpError("bad_input", f"the body is not one whole {encoding.decode()} stream") from None
        return bytes(body)

    def hold(self, size_bytes: int) -> None:
        """Count further bytes. HttpError if other requests leave no room for them."""
        budget = self._budget
        self._held_bytes += size_bytes
        budget.held_bytes += size_bytes
        if FREE_BYTES < self._held_bytes < budget.held_bytes and budget.held_bytes > BODIES * self._limit_bytes:
            raise HttpError("queue_full", "too many large requests are open; try again")

    def release(self) -> None:
        self._budget.held_bytes -= self._held_bytes
        self._held_bytes = 0

    def _add(self, body: bytearray, piece: bytes) -> None:
        self._check(len(body) + len(piece))
        self.hold(len(piece))
        body += piece

    def _check(self, size_bytes: int) -> None:
        if size_bytes > self._limit_bytes:
            raise HttpError("too_large", f"the body is longer than {self._config.max_body_mb:g} MB (http.max_body_mb); send fewer samples at a time")
