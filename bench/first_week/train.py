"""Measures `fogctl train` with no option, beside our best hand-written job on the same examples.

    python -m bench.first_week.train [--photos 600] [--only NAME …]

$FOGLEARN_DATA must hold uci-har and cifar10-subset, and DINOv2 is downloaded. Both sides run on this machine, and test
on the same examples. `fogctl train` should be at most 2 points behind. Nearly all of the time goes into the photos.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Final, NamedTuple

import yaml

from bench.pretrained import JOBS, write_jpegs

ROOT: Final = Path(__file__).resolve().parents[2]
MAX_POINTS_BEHIND: Final = 2.0
LAUNCHER: Final = "from fogctl.app import main; main()"


class Case(NamedTuple):
    data: str
    reference_title: str
    reference: dict[str, Any]


CASES: Final = {
    "digits": Case(
        "digits", "mlp of examples/digits.yaml", yaml.safe_load((ROOT / "examples/digits.yaml").read_text())
    ),
    "har": Case(
        "uci-har",
        "ridge on the spectrum",
        {"name": "har", "method": {"name": "fedavg"}, "model": {"name": "ridge"}, "data": {"name": "uci-har"}},
    ),
    "photos": Case("jpegs", "head on DINOv2, 30 rounds", JOBS["head"]),
}


def fogctl(folder: Path, *arguments: str) -> dict[str, Any]:
    """Run a command in `folder`, which also holds the data sets, with no fleet configured. Return its result."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("FOGLEARN_")}
    environment |= {"FOGLEARN_DATA": str(folder), "XDG_CONFIG_HOME": str(folder)}
    command = [sys.executable, "-c", LAUNCHER, *arguments, "--json"]
    process = subprocess.run(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    if process.returncode:
        sys.exit(f"fogctl {' '.join(arguments)} has failed: {process.stdout}")
    result: dict[str, Any] = json.loads(process.stdout)["data"]
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--photos", type=int, default=600, help="training photos; a third as many are for the test")
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES))
    options = parser.parse_args()
    if "FOGLEARN_DATA" not in os.environ:
        parser.error("set FOGLEARN_DATA to the folder that holds uci-har and cifar10-subset")
    shared = Path(os.environ["FOGLEARN_DATA"]).resolve()
    worst_gap = -100.0
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        (folder / "uci-har").symlink_to(shared / "uci-har")
        if "photos" in options.only:
            write_jpegs(shared / "cifar10-subset", folder / "jpegs", options.photos)
        for name in options.only:
            case = CASES[name]
            chosen = fogctl(folder, "train", case.data)["metrics"]["accuracy"]
            (folder / "reference.yaml").write_text(yaml.safe_dump(case.reference))
            nodes = ["--nodes", "3"] if name == "photos" else []
            reference = fogctl(folder, "sim", "reference.yaml", "--local", *nodes)["accuracy"]
            worst_gap = max(worst_gap, 100 * (reference - chosen))
            sys.stdout.write(
                f"{name:7} fogctl train {chosen:.1%}, {case.reference_title} {reference:.1%}: "
                f"{100 * (chosen - reference):+.1f} points\n"
            )
            sys.stdout.flush()
    sys.exit(worst_gap > MAX_POINTS_BEHIND)


if __name__ == "__main__":
    main()
