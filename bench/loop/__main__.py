"""Measure drift detection and automatic retraining, and print one line of JSON for each result.

    python -m bench.loop [alarms] [cost] [kills] [noise]

alarms  how soon the drift detector reports shifted images, and how often it raises a false alarm
cost    the CPU time that drift detection and the capture of requests add to serving
kills   whether retraining survives the kill of a process in each of its phases
noise   whether retraining tolerates a node that supplies random labels

Without arguments, all four run.
"""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path

from bench.loop import alarms, cost, kills, noise

PARTS = {"alarms": alarms, "cost": cost, "kills": kills, "noise": noise}

if __name__ == "__main__":
    if set(sys.argv[1:]) - PARTS.keys():
        raise SystemExit(__doc__)
    for name in sys.argv[1:] or PARTS:
        with tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder:
            for result in PARTS[name].measure(Path(folder)):
                print(json.dumps({name: result}), flush=True)  # noqa: T201
