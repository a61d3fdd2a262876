"""Formats the envelope: the JSON object in which every command that is run with `--json` prints its result.

Success is `{"schema_version": 1, "status": "ok", "data": …}`. A failure has `"status": "error"` and `"error": {"kind",
"message", "exit_code", …}`. The message is one line that names the problem and the remedy. The entries of an
exception's `details` are added next to it.
"""

from __future__ import annotations

import json
import math
import traceback
from typing import Any, Final

SCHEMA_VERSION: Final = 1


def success_json(data: Any) -> str:
    return json.dumps(success_envelope(replace_non_finite(data)), default=str)


def success_envelope(data: Any) -> dict[str, Any]:
    return {"schema_version": SCHEMA_VERSION, "status": "ok", "data": data}


def error_json(error: BaseException, exit_code: int) -> str:
    body = {
        "kind": type(error).__name__,
        "message": one_line(error),
        "exit_code": exit_code,
        **replace_non_finite(getattr(error, "details", {})),
    }
    return json.dumps({"schema_version": SCHEMA_VERSION, "status": "error", "error": body}, default=str)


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


def replace_non_finite(value: Any) -> Any:
    """Recursively replace NaN and infinity, which JSON cannot represent, with None."""
    if isinstance(value, float) and not math.isfinite(value):
        return None
    if isinstance(value, dict):
        return {str(key): replace_non_finite(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [replace_non_finite(item) for item in value]
    return value
