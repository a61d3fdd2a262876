"""A run of an experiment as a call: `functools.partial(function, …)`, which another process can make and whose result can be stored.

The function stands at the top of a module, or is a method of a Struct. Its result depends on its arguments alone, and its return annotation is a
type that msgspec decodes. Arguments are values that msgspec encodes, or such calls.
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
    """As MessagePack, which keeps every bit of a float."""
    duration_s: float = field(name="took_s")


def call_identity(value: Any) -> str:
    """A text that differs between calls of different functions or arguments. TypeError for a lambda, a closure, or an argument such as an array."""
    if isinstance(value, partial):
        arguments = [
            *map(call_identity, value.args),
            *(f"{name}={call_identity(each)}" for name, each in sorted(value.keywords.items())),
        ]
        return f"{call_identity(value.func)}({', '.join(arguments)})"
    if ismethod(value):
        return call_identity(partial(value.__func__, value.__self__))
    if callable(value):
        if "<" in value.__qualname__:
            raise TypeError(f"{value.__qualname__} cannot be part of a run; use a function at the top of a module")
        return f"{value.__module__}.{value.__qualname__}"
    msgspec.msgpack.encode(value)  # refuses values whose repr leaves something out
    return repr(value)


def perform_call(call: partial[Any], on_progress: Callable[[float], None]) -> RunResult:
    """Make the call. on_advance: gets the fractions that the run reports."""
    started_at = time.monotonic()
    with progress_listener(on_progress):
        return RunResult(msgspec.msgpack.encode(call()), time.monotonic() - started_at)


def decode_result(call: partial[_T], result: RunResult) -> _T:
    """The value as the type that the function declares. msgspec.DecodeError if it has another."""
    value: _T = msgspec.msgpack.decode(result.value, type=get_type_hints(call.func)["return"])
    return value
