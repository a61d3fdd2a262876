"""Run a fleet with watched machines, verdicts, a retraining loop and short jobs, while processes are killed and links fail.

The exit code is 1 if an event, an alarm, a verdict or a round was lost, if an alarm or a verdict was doubled, or if
something has grown. Ctrl-C ends the run early. The pumps and the clips are real where $FOGLEARN_DATA has them.
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

from bench.links.fleet import ROOT
from bench.peers import network
from bench.soak.records import RECORDS_FILE, STOP_FILE, log, read_records
from bench.soak.verdict import format_verdict, judge
from bench.sources.camera_stand_in import find_mediamtx


def parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=120.0, help="how long the faults go on (default: 120)")
    parser.add_argument("--seed", type=int, default=0, help="for the faults and the data (default: 0)")
    parser.add_argument(
        "--folder",
        type=Path,
        help="a new folder for the records, the logs and verdict.json (default: bench/results/soak-TIME)",
    )
    parser.add_argument("--stored", action="store_true", help="run nothing; judge the records in --folder")
    return parser


def run_in_namespaces(folder: Path, minutes: float, seed: int) -> None:
    """Run the soak to its end. SIGINT and SIGTERM ask it to stop early. If this process is killed, so is the fleet."""
    # The shell stays as process 1, where it reaps the workers of killed agents.
    command = ("sh", "-c", '"$@"; exit', "sh", sys.executable, "-m", "bench.soak.run", folder, minutes, seed)

    def ask_to_stop(*_: object) -> None:
        (folder / STOP_FILE).touch()

    for signal_number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signal_number, ask_to_stop)
    subprocess.run(
        network.isolated(*map(str, command)),
        cwd=ROOT,
        env=os.environ | {"OMP_NUM_THREADS": "1"},
        stdin=subprocess.DEVNULL,
        start_new_session=True,
        check=False,
    )


def main(arguments: Sequence[str] | None = None) -> int:
    options = parser().parse_args(arguments)
    if options.minutes <= 0 or options.seed < 0:
        parser().error("--minutes must be above 0, and --seed at least 0")
    folder = (options.folder or ROOT / "bench/results" / time.strftime("soak-%Y%m%d-%H%M%S")).resolve()
    if not options.stored:
        if folder.exists():
            parser().error(f"{folder} exists; name a new folder, or judge this one with --stored")
        has_tun = os.access("/dev/net/tun", os.R_OK | os.W_OK)
        if refusal := network.unsupported_reason() if has_tun else "no access to /dev/net/tun":
            parser().error(f"cannot make the links ({refusal}): this needs util-linux and iproute2, and perhaps root")
        if find_mediamtx() is None:
            parser().error("mediamtx is missing; run `make soak`, or set FOGLEARN_MEDIAMTX")
        folder.mkdir(parents=True)
        log(f"the records and logs are in {folder}")
        run_in_namespaces(folder, options.minutes, options.seed)
    if not (folder / RECORDS_FILE).exists():
        parser().error(f"{folder} has no records of a run")
    verdict = judge(read_records(folder))
    (folder / "verdict.json").write_bytes(msgspec.json.format(msgspec.json.encode(verdict)))
    sys.stdout.write(f"\n{format_verdict(verdict)}\n")
    return int(bool(verdict.failures))


if __name__ == "__main__":
    sys.exit(main())
