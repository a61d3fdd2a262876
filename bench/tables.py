"""Time and memory of `load_dataset` for large CSV files, against the reader of an earlier commit in turns.

python -m bench.tables [--mb 100 300 1000] [--turns 3] [--against COMMIT]

Each reading has a fresh process, whose import of pyarrow counts. The first size is also read by the earlier commit.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median
from typing import Any, Final

from fog_learning.data.tables.reader.source import MOST_BYTES

ROOT: Final = Path(__file__).resolve().parents[1]
FEATURES: Final = 12
READ: Final = """
import hashlib, json, resource, sys, time
import numpy
try:
    import fog_learning.data.loading as data
except ImportError:  # an earlier commit
    import fog_learning.data as data
from fog_learning.data.base import DataError
wall, cpu = time.perf_counter(), time.process_time()
try:
    read = data.load_dataset("t", {"t": sys.argv[1]}, {})
except DataError as error:
    read = error
found = {"wall": time.perf_counter() - wall, "cpu": time.process_time() - cpu, "mb": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024}
digest = hashlib.sha256()
for part in () if isinstance(read, DataError) else (read.train_x, read.train_y, read.test_x, read.test_y):
    digest.update(numpy.ascontiguousarray(part))
print(json.dumps(found | {"code": data.__file__, "digest": digest.hexdigest(), "error": str(read) if isinstance(read, DataError) else ""}))
"""


def write_table(file: Path, mb: float) -> None:
    """Sensor readings with two to four decimals, and one of three words as the label."""
    draw = random.Random(0)
    rows = (
        ",".join(f"{draw.gauss(0, 10 ** (at % 4)):.{2 + at % 3}f}" for at in range(FEATURES)) + f",{draw.choice(['idle', 'running', 'worn'])}\n"
        for _ in range(10_000)
    )
    block = "".join(rows)
    with file.open("w", encoding="utf-8") as out:
        out.write(",".join(f"sensor{at}" for at in range(FEATURES)) + ",label\n")
        for _ in range(max(1, round(mb * 1e6 / len(block)))):
            out.write(block)


def read(file: Path, checkout: Path) -> dict[str, Any]:
    """The figures of one reading by the code of a checkout."""
    path = os.pathsep.join(str(checkout / area) for area in ("common", "learning"))
    found: dict[str, Any] = json.loads(subprocess.check_output([sys.executable, "-c", READ, file], env=os.environ | {"PYTHONPATH": path}))
    if not Path(found["code"]).is_relative_to(checkout):
        raise SystemExit(f"the reading used {found['code']}, not the code in {checkout}")
    return found


def say(line: str) -> None:
    """Show a line at once."""
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def report(title: str, turns: list[dict[str, Any]]) -> dict[str, float]:
    """Print and return the medians."""
    if turns[0]["error"]:
        raise SystemExit(turns[0]["error"])
    middle = {key: median(turn[key] for turn in turns) for key in ("wall", "cpu", "mb")}
    say(f"{title:<28}{middle['wall']:8.2f} s wall{middle['cpu']:8.2f} s CPU{middle['mb']:8.0f} MiB at the peak")
    return middle


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.tables", description="Measure the reading of large CSV files.")
    parser.add_argument("--mb", type=float, nargs="+", default=[100, 300, 1000], help="sizes of the files")
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--against", default="12d71a1", metavar="COMMIT", help="the default reads with Python's csv module")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        earlier, file = Path(folder).resolve(), Path(folder, "data.csv")
        archive = subprocess.check_output(["git", "-C", ROOT, "archive", options.against, "common", "learning"])
        subprocess.run(["tar", "-xC", earlier], input=archive, check=True)
        for at, mb in enumerate(options.mb):
            write_table(file, mb)
            turns = [[read(file, checkout) for checkout in ((ROOT,) if at else (ROOT, earlier))] for _ in range(options.turns)]
            ours = report(f"{mb:g} MB", [turn[0] for turn in turns])
            if not at:
                theirs = report(f"{mb:g} MB by {options.against}", [turn[1] for turn in turns])
                if turns[0][0]["digest"] != turns[0][1]["digest"]:
                    raise SystemExit("the two commits read different data sets")
                say(f"the same data set, {theirs['wall'] / ours['wall']:.1f} times as fast by the clock and {theirs['cpu'] / ours['cpu']:.1f} by CPU")
        os.truncate(file, MOST_BYTES + 1)
        refused = read(file, ROOT)
        if "which is the limit" not in refused["error"]:
            raise SystemExit(f"a file past the limit was not refused for its size: {refused['error']}")
        say(f"a file past the limit is refused in {refused['wall'] * 1000:.0f} ms")


if __name__ == "__main__":
    main()
