"""Shifts a Python process's wall clock by the seconds in the file $FOG_CLOCK, for tests with wrong clocks.

Python imports this module at start-up if its folder comes first on PYTHONPATH. The file is read at every call, so the
shift can change while the process runs.

Only `time.time` and `time.time_ns` are shifted. Monotonic clocks are unaffected, as on a machine whose clock is set.
`datetime` reads the kernel's clock directly and is not shifted, but foglearn's daemons do not use it.
"""

from __future__ import annotations

import os
import time

_real_time, _real_time_ns = time.time, time.time_ns
_path = os.environ.get("FOG_CLOCK", "")


def _shift_s() -> float:
    try:
        with open(_path) as file:
            return float(file.read() or 0)
    except (OSError, ValueError):
        return 0.0


if _path:
    time.time = lambda: _real_time() + _shift_s()
    time.time_ns = lambda: _real_time_ns() + int(_shift_s() * 1e9)
