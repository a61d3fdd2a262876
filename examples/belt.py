"""Stand in for a camera above a belt in docs/tutorials/alarms.md: drop COUNT photos of washers of one KIND into the folder inbox."""

import argparse
import time
from pathlib import Path

from cameras import washer

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("kind", choices=["good", "cracked", "rusty"])
parser.add_argument("count", type=int)
arguments = parser.parse_args()

Path("inbox").mkdir(exist_ok=True)
for _ in range(arguments.count):
    washer(arguments.kind).save(f"inbox/{time.time_ns()}.jpg")
    time.sleep(0.05)
