"""Measures the time and memory that `load_dataset` needs for large CSV files, and compares with an earlier commit.

    python -m bench.tables [--mb 100 300 1000] [--turns 3] [--against COMMIT]

Each file is read `--turns` times, always in a fresh process, and the import of pyarrow counts. The file of the first
size is read alternately by this checkout and the earlier one, which must give the same data. Finally, a file above the
size limit must be refused.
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

from fog_learning.data.tables.reader.source import MAX_TABLE_BYTES

ROOT: Final = Path(__file__).resolve().parents[1]
FEATURES: Final = 12
READ_SCRIPT: Final = """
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
"""Reads one file and prints its measurements as JSON. It must also run under the earlier commit."""


def write_table(file: Path, mb: float) -> None:
    """Write a CSV file of about `mb` MB: sensor values with two to four decimals, and one of three words as label."""
    rng = random.Random(0)
    rows = (
        ",".join(f"{rng.gauss(0, 10 ** (index % 4)):.{2 + index % 3}f}" for index in range(FEATURES))
        + f",{rng.choice(['idle', 'running', 'worn'])}\n"
        for _ in range(10_000)
    )
    block = "".join(rows)
    with file.open("w", encoding="utf-8") as out:
        out.write(",".join(f"sensor{index}" for index in range(FEATURES)) + ",label\n")
        for _ in range(max(1, round(mb * 1e6 / len(block)))):
            out.write(block)


def read(file: Path, checkout: Path) -> dict[str, Any]:
    """Read the file once with the code in `checkout`, and return what READ_SCRIPT measured."""
    path = os.pathsep.join(str(checkout / area) for area in ("common", "learning"))
    result: dict[str, Any] = json.loads(
        subprocess.check_output([sys.executable, "-c", READ_SCRIPT, file], env=os.environ | {"PYTHONPATH": path})
    )
    if not Path(result["code"]).is_relative_to(checkout):
        raise SystemExit(f"the reading used {result['code']}, not the code in {checkout}")
    return result


def print_line(line: str) -> None:
    """Print a line without buffering."""
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def report(title: str, readings: list[dict[str, Any]]) -> dict[str, float]:
    """Print and return the medians."""
    if readings[0]["error"]:
        raise SystemExit(readings[0]["error"])
    medians = {key: median(reading[key] for reading in readings) for key in ("wall", "cpu", "mb")}
    print_line(
        f"{title:<28}{medians['wall']:8.2f} s wall{medians['cpu']:8.2f} s CPU{medians['mb']:8.0f} MiB at the peak"
    )
    return medians


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench.tables", description="Measure the reading of large CSV files."
    )
    parser.add_argument("--mb", type=float, nargs="+", default=[100, 300, 1000], help="sizes of the files")
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument(
        "--against", default="12d71a1", metavar="COMMIT", help="the default reads with Python's csv module"
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        earlier_checkout = Path(folder).resolve()
        file = Path(folder, "data.csv")
        archive = subprocess.check_output(["git", "-C", ROOT, "archive", options.against, "common", "learning"])
        subprocess.run(["tar", "-xC", earlier_checkout], input=archive, check=True)
        for index, mb in enumerate(options.mb):
            write_table(file, mb)
            is_compared = index == 0
            checkouts = (ROOT, earlier_checkout) if is_compared else (ROOT,)
            readings = [[read(file, checkout) for checkout in checkouts] for _ in range(options.turns)]
            ours = report(f"{mb:g} MB", [reading[0] for reading in readings])
            if is_compared:
                theirs = report(f"{mb:g} MB by {options.against}", [reading[1] for reading in readings])
                if readings[0][0]["digest"] != readings[0][1]["digest"]:
                    raise SystemExit("the two commits read different data sets")
                print_line(
                    f"the same data set, {theirs['wall'] / ours['wall']:.1f} times as fast by the clock and "
                    f"{theirs['cpu'] / ours['cpu']:.1f} by CPU"
                )
        os.truncate(file, MAX_TABLE_BYTES + 1)
        refused = read(file, ROOT)
        if "which is the limit" not in refused["error"]:
            raise SystemExit(f"a file past the limit was not refused for its size: {refused['error']}")
        print_line(f"a file past the limit is refused in {refused['wall'] * 1000:.0f} ms")


if __name__ == "__main__":
    main()
