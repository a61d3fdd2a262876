"""`python -m bench.loop [alarms] [cost] [kills] [noise]`: one line of JSON for each result."""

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
