"""Stand in for a camera above a belt in the tutorials: drop COUNT photos of washers of one KIND into a folder."""

import argparse
import random
import time
from pathlib import Path

from cameras import washer

NEW_SUPPLIER = ["marked", "marked", "marked", "cracked", "rusty"]

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("kind", choices=["good", "cracked", "rusty", "new-supplier"])
parser.add_argument("count", type=int)
parser.add_argument("folder", type=Path, nargs="?", default=Path("inbox"))
arguments = parser.parse_args()

arguments.folder.mkdir(exist_ok=True)
random.seed(len(list(arguments.folder.iterdir())))
for _ in range(arguments.count):
    kind = random.choice(NEW_SUPPLIER) if arguments.kind == "new-supplier" else arguments.kind
    washer(kind).save(arguments.folder / f"{time.time_ns()}.jpg")
    time.sleep(0.05)
