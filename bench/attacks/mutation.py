"""Makes mutated copies of recorded messages, and of the plain values in them, for fuzzing.

`edge_variants` sets each number to each extreme value in turn. The other mutations are drawn from a seeded generator.

A payload is a control message in plain msgpack, or a frame of the transfer protocol. A frame has a header with a CRC,
followed either by a chunk of tensor data or by a msgpack list, which may hold an encoded message as its body.
"""

from __future__ import annotations

import contextlib
import math
import random
import zlib
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec

from bench.attacks.forging import HEADER_BYTES, pack, wrap_in_frame
from fog_common.errors import WireError
from fog_common.transfer import frames

EDGE_NUMBERS: Final = (
    0,
    -1,
    1 << 31,
    (1 << 53) - 1,
    1 << 53,
    1 << 62,
    (1 << 64) - 1,
    -(1 << 63),
    math.inf,
    -math.inf,
    math.nan,
    1e300,
    0.5,
)
EDGE_STRINGS: Final = (
    "",
    "\x01",
    "\x1b]0;x\x07",
    "a\nb",
    "../../x",
    "/etc/hostname",
    "+",
    "#",
    "a/b",
    "~",
    "é" * 200,
    "0" * 64,
    "server",
    "coordinator",
)
EDGE_BYTES: Final = (b"", b"\x00", b"\xc1", b"\x91" * 3000, bytes(70_000))
MAX_DEPTH: Final = 400


def edge_variants(value: Any) -> Iterator[Any]:
    """Yield a copy of `value` for each number in it and each of EDGE_NUMBERS, with that one number replaced."""
    for path in _leaf_paths(value):
        if isinstance(_value_at(value, path), int | float) and not isinstance(_value_at(value, path), bool):
            for number in EDGE_NUMBERS:
                yield _replace_at(value, path, number)


def mutate_value(rng: random.Random, value: Any, times: int = 1) -> Any:
    """Return a copy in which `times` parts are replaced.

    The new part is an extreme of the same type, a value of another type, a part from elsewhere, or a deep nesting.
    """
    for _ in range(times):
        path = _random_path(rng, value)
        mutator = rng.choice(_MUTATORS)
        old = _value_at(value, path)
        other = _value_at(value, _random_path(rng, value))
        value = _replace_at(value, path, mutator(rng, old, other))
    return value


def mutate_payload(rng: random.Random, payload: bytes) -> bytes:
    """Return the payload, usually mutated in a way that still passes the checks of CRC and length."""
    roll = rng.random()
    if roll < 0.1 or not payload:
        return payload
    if roll < 0.2:
        return corrupt_bytes(rng, payload)
    with contextlib.suppress(msgspec.MsgspecError, WireError, OverflowError, ValueError, RecursionError, TypeError):
        if payload[0] == frames.CHUNK_MAGIC:
            header = frames.decode_chunk(payload)
            content = corrupt_bytes(rng, payload[frames.CHUNK_HEADER_BYTES :])
            field = rng.choice(header._fields)
            if field == "window":  # the only field of 16 bits
                number = rng.randrange(1 << 16)
            else:
                number = rng.choice((0, 1, getattr(header, field) + 1, (1 << 20) - 1, (1 << 32) - 1))
            return frames.encode_chunk(header._replace(**{field: number}), memoryview(content), zlib.crc32(content))
        if payload[0] != frames.MESSAGE_MAGIC:
            return pack(mutate_value(rng, msgspec.msgpack.decode(payload), rng.randrange(1, 4)))
        content = payload[HEADER_BYTES:]
        if roll < 0.3:
            return wrap_in_frame(corrupt_bytes(rng, content))
        values = msgspec.msgpack.decode(content)
        body_indices = [index for index, part in enumerate(values) if isinstance(part, bytes) and part]
        if body_indices and rng.random() < 0.5:  # mutate only the body, and keep the frame valid
            body = msgspec.msgpack.decode(values[body_indices[0]])
            values[body_indices[0]] = pack(mutate_value(rng, body, rng.randrange(1, 4)))
            return wrap_in_frame(pack(values))
        return wrap_in_frame(pack([values[0], *mutate_value(rng, values[1:], rng.randrange(1, 4))]))
    return corrupt_bytes(rng, payload)


def corrupt_bytes(rng: random.Random, payload: bytes, times: int = 1) -> bytes:
    """Return a copy with `times` changes, each a flipped bit, a deleted range or a repeated range."""
    content = bytearray(payload)
    for _ in range(times):
        offset = rng.randrange(len(content)) if content else 0
        match rng.randrange(4):
            case 0:
                del content[offset : offset + rng.randrange(1, 20)]
            case 1:
                content[offset:offset] = content[max(0, offset - 20) : offset]
            case _ if content:
                content[offset] ^= 1 << rng.randrange(8)
    return bytes(content)


def _mutate_within_type(rng: random.Random, old: Any, other: Any) -> Any:
    match old:
        case bool():
            return not old
        case int() | float():
            return rng.choice([*EDGE_NUMBERS, old + 1, old * 1000])
        case str():
            return rng.choice([*EDGE_STRINGS, old + "x"])
        case bytes():
            return rng.choice([*EDGE_BYTES, corrupt_bytes(rng, old)])
        case list():
            # Containers are repeated less often, because their sizes multiply.
            times = 30 if any(isinstance(part, bytes | list | dict) for part in old[:1]) else 3000
            return rng.choice([[], old * 2, old[::-1], old[:1] * times])
        case dict():
            return {key: part for key, part in old.items() if rng.random() < 0.7}
    return 0


def _nest_deeply(rng: random.Random, old: Any, other: Any) -> Any:
    for _ in range(rng.randrange(2, MAX_DEPTH)):
        old = [old] if rng.random() < 0.5 else {"x": old}
    return old


_MUTATORS: Final[tuple[Callable[[random.Random, Any, Any], Any], ...]] = (
    _mutate_within_type,
    _mutate_within_type,
    _mutate_within_type,
    lambda rng, old, other: other,
    lambda rng, old, other: rng.choice((None, *EDGE_NUMBERS, *EDGE_STRINGS, *EDGE_BYTES, [], {})),
    _nest_deeply,
)
"""Each takes the generator, the old part and another part of the same value. Repeated entries are more likely."""

Path = tuple[Any, ...]
"""The keys and indices that lead to a part of a nested value."""


def _leaf_paths(value: Any, path: Path = ()) -> Iterator[Path]:
    """Yield the path of every part that is neither a dict nor a list."""
    if not isinstance(value, dict | list):
        yield path
        return
    for key, part in value.items() if isinstance(value, dict) else enumerate(value):
        yield from _leaf_paths(part, (*path, key))


def _random_path(rng: random.Random, value: Any) -> Path:
    """Return a random path into `value`, which usually ends at a leaf."""
    path: list[Any] = []
    while isinstance(value, dict | list) and value and len(path) < MAX_DEPTH and rng.random() < 0.9:
        path.append(rng.choice(list(value)) if isinstance(value, dict) else rng.randrange(len(value)))
        value = value[path[-1]]
    return tuple(path)


def _value_at(value: Any, path: Path) -> Any:
    for key in path:
        value = value[key]
    return value


def _replace_at(value: Any, path: Path, new: Any) -> Any:
    """Return a copy of `value` with `new` at this path. The other parts are shared with the original."""
    if not path:
        return new
    copy = value.copy()
    copy[path[0]] = _replace_at(value[path[0]], path[1:], new)
    return copy
