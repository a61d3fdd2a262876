"""Represents a run of an experiment as a `functools.partial`, so that it can run in another process and be cached.

The function must be defined at module level, or be a method of a Struct. Its result must depend only on its arguments,
and its return annotation must be a type that msgspec can decode. The arguments are values that msgspec can encode, or
other calls of this kind.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from inspect import ismethod
from typing import Any, TypeVar, get_type_hints

import msgspec
from msgspec import field

from fog_sim.runs.progress import progress_listener

_T = TypeVar("_T")


class RunResult(msgspec.Struct, frozen=True):
    value: bytes
    """The return value as MessagePack, which keeps every bit of a float."""
    duration_s: float = field(name="took_s")


def call_identity(value: Any) -> str:
    """Return a string that identifies a call by its function and arguments, for use as a cache key.

    Raises TypeError for a lambda, a closure, or an argument that msgspec cannot encode, such as an array.
    """
    if isinstance(value, partial):
        arguments = [
            *map(call_identity, value.args),
            *(f"{name}={call_identity(argument)}" for name, argument in sorted(value.keywords.items())),
        ]
        return f"{call_identity(value.func)}({', '.join(arguments)})"
    if ismethod(value):
        return call_identity(partial(value.__func__, value.__self__))
    if callable(value):
        if "<" in value.__qualname__:  # <lambda> or <locals>
            raise TypeError(f"{value.__qualname__} cannot be part of a run; use a function at the top of a module")
        return f"{value.__module__}.{value.__qualname__}"
    msgspec.msgpack.encode(value)  # raises TypeError for values such as arrays, whose repr may be abbreviated
    return repr(value)


def perform_call(call: partial[Any], on_progress: Callable[[float], None]) -> RunResult:
    """Run the call, and return its encoded result. `on_progress` receives the fractions that the run reports."""
    started_at = time.monotonic()
    with progress_listener(on_progress):
        return RunResult(msgspec.msgpack.encode(call()), time.monotonic() - started_at)


def decode_result(call: partial[_T], result: RunResult) -> _T:
    """Decode a result as the function's declared return type. Raise msgspec.DecodeError if it does not match."""
    value: _T = msgspec.msgpack.decode(result.value, type=get_type_hints(call.func)["return"])
    return value
