"""Measure drift detection and automatic retraining, and print one line of JSON for each result.

    python -m bench.loop [alarms] [copies] [gate] [kills]

alarms  how soon the drift detector reports a change, and how long it is in alarm on healthy signals
copies  how often an equal model passes one test of the gate on labels, if inputs have copies or come from a stream
gate    how often that gate errs over repeated tests, and how many labels it needs
kills   whether retraining survives the kill of a process in each of its phases

Without arguments, all of them run.
"""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path

from bench.loop import alarms, copies, gate, kills

PARTS = {"alarms": alarms, "copies": copies, "gate": gate, "kills": kills}

if __name__ == "__main__":
    if set(sys.argv[1:]) - PARTS.keys():
        raise SystemExit(__doc__)
    for name in sys.argv[1:] or PARTS:
        with tempfile.TemporaryDirectory(prefix="foglearn-bench-") as folder:
            for result in PARTS[name].measure(Path(folder)):
                print(json.dumps({name: result}), flush=True)  # noqa: T201
