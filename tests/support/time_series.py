"""Writes a small CSV log of two pumps, for tests of cutting time series into windows."""

from __future__ import annotations

from pathlib import Path

import numpy as np

WINDOWS = {"length": 8, "step": 3, "time": "time", "group": "pump"}
"""The `data.windows` section of a job on this log."""


def write_log(file: Path, rows: int = 800) -> Path:
    """Write `rows` rows for each of two pumps, interleaved.

    Their flows oscillate at different rates, and the column `count` identifies a row.
    """
    file.parent.mkdir(parents=True, exist_ok=True)
    lines = []
    for second in range(rows):
        time = np.datetime64("2026-03-01T00:00:00") + np.timedelta64(second, "s")
        valve = second % 7 == 0
        for pump, rate, first_count, state in (("p1", 0.3, 0, "calm"), ("p2", 1.7, 1000, "worn")):
            flow = 500 + 20 * np.sin(second * rate)
            lines.append(f"{time}Z,{pump},{flow:.3f},{valve},{first_count + second},{state}")
    file.write_text("\n".join(["time,pump,flow,valve,count,state", *lines]) + "\n")
    return file
