"""Formats the envelope: the JSON object in which every command that is run with `--json` prints its result.

Success is `{"schema_version": 1, "status": "ok", "data": …}`. A failure has `"status": "error"` and `"error": {"kind",
"message", "exit_code", …}`. The message is one line that names the problem and the remedy. The entries of an
exception's `details` are added next to it.
"""

from __future__ import annotations

import json
import math
import os
import traceback
from typing import Any, Final

import msgspec

SCHEMA_VERSION: Final = 1


def success_json(data: Any) -> str:
    return json.dumps(success_envelope(json_value(data)))


def success_envelope(data: Any) -> dict[str, Any]:
    return {"schema_version": SCHEMA_VERSION, "status": "ok", "data": data}


def error_json(error: BaseException, exit_code: int) -> str:
    body = {
        "kind": type(error).__name__,
        "message": one_line(error),
        "exit_code": exit_code,
        **json_value(getattr(error, "details", {})),
    }
    return json.dumps({"schema_version": SCHEMA_VERSION, "status": "error", "error": body})


def one_line(error: BaseException) -> str:
    return " ".join(str(error).split()) or type(error).__name__


def internal_error(error: Exception, program: str) -> RuntimeError:
    """Describe a bug in foglearn for a user: the exception and where it was raised, without a traceback."""
    last_frames = traceback.extract_tb(error.__traceback__)[-1:]
    location = "".join(f" in {frame.filename.rpartition('/')[2]}:{frame.lineno}" for frame in last_frames)
    return RuntimeError(
        f"{type(error).__name__}: {one_line(error)} (internal error in {program}{location}; "
        "--debug shows the traceback)"
    )


def json_value(value: Any) -> Any:
    """Return a value in the types of JSON at every depth. NaN and infinity, which JSON lacks, become None.

    Besides built-in types, it takes paths, the numbers and arrays of numpy, and whatever msgspec encodes, such as
    structs. Anything else raises TypeError, so that no program gets Python's repr in place of data.
    """
    if value is None or isinstance(value, str | int):
        return value
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, dict):
        return {_json_key(key): json_value(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [json_value(item) for item in value]
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if hasattr(value, "tolist"):
        return json_value(value.tolist())
    return msgspec.json.decode(msgspec.json.encode(value))


def _json_key(key: Any) -> str:
    if isinstance(name := json_value(key), list | dict):
        raise TypeError(f"a {type(key).__name__} cannot be a key in JSON")
    return str(name)
