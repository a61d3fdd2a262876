"""Measure foglearn behind slow, lossy and flapping links, and print a table of the results.

Each scenario runs a fleet in its own network namespaces, with one node behind an emulated link. The baseline is a plain
resumable copy of the same bytes over an equal link. The exit code is 1 if a result misses its bound.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec

from bench.links.fleet import ROOT
from bench.links.row import Row, format_table
from bench.links.scenarios import RESULT, SCENARIOS
from bench.peers import network
from bench.peers.table import with_table
from fog_common.system.logs import last_lines

PAGE: Final = "docs/results/links.md"
TIMEOUT_S: Final = 1800.0
"""The time after which a scenario counts as hung and is killed. Each also has a shorter limit of its own."""
STAGGER_S: Final = 20.0
"""The time between the starts of two scenarios, because a starting fleet takes a whole core."""


class ScenarioProcess:
    """A scenario that runs in a subprocess with its own Linux namespaces.

    The namespaces have no names, so the kernel removes them and all their processes when the scenario ends.
    """

    def __init__(self, name: str, folder: Path) -> None:
        self.name = name
        self._folder = folder
        self._started_at = time.monotonic()
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        command = network.isolated(sys.executable, "-m", "bench.links.scenarios", name, str(folder))
        with (folder / "scenario.log").open("wb") as log:
            self._process = subprocess.Popen(
                command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

    def poll_result(self) -> Row | None:
        """Return the scenario's row of the table, or None while it still runs."""
        if self._process.poll() is None:
            if time.monotonic() < self._started_at + TIMEOUT_S:
                return None
            self.stop()
            return Row(f"no result after {TIMEOUT_S:.0f} s", missed=["a result"])
        if self._process.returncode:
            return Row(f"failed: {last_lines(self._folder / 'scenario.log', 1)}", missed=["a result"])
        return msgspec.json.decode((self._folder / RESULT).read_bytes(), type=Row)

    def stop(self) -> None:
        self._process.kill()
        self._process.wait()


def measure(names: Sequence[str], folder: Path, max_running: int) -> Iterator[tuple[str, Row]]:
    """Run the scenarios concurrently, longest first, and yield each one's name and result when it ends."""
    waiting = sorted(names, key=lambda name: SCENARIOS[name].minutes)
    running: list[ScenarioProcess] = []
    start_at = 0.0
    try:
        while waiting or running:
            if waiting and len(running) < max_running and time.monotonic() >= start_at:
                name = waiting.pop()
                running.append(ScenarioProcess(name, folder / name))
                start_at = time.monotonic() + STAGGER_S
            time.sleep(0.5)
            for run in list(running):
                row = run.poll_result()
                if row is not None:
                    running.remove(run)
                    yield run.name, row
    finally:
        for run in running:
            run.stop()


def parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench.links", description=__doc__)
    parser.add_argument(
        "scenarios", nargs="*", metavar="SCENARIO", help=f"any of {', '.join(SCENARIOS)} (default: all)"
    )
    parser.add_argument(
        "--jobs", type=int, default=11, help="scenarios that run at once, each with about 1 GB of memory (default: 11)"
    )
    parser.add_argument(
        "--keep",
        type=Path,
        metavar="DIR",
        help="keep each scenario's logs, state and timeline in DIR/SCENARIO, which is replaced",
    )
    parser.add_argument(
        "--results",
        type=Path,
        default=ROOT / "bench/results/links.json",
        help="file for the figures, in which other scenarios keep theirs (default: %(default)s)",
    )
    parser.add_argument("--stored", action="store_true", help="measure nothing; show the stored results")
    parser.add_argument("--docs", action="store_true", help=f"also write the table of all stored results into {PAGE}")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    options = parser().parse_args(arguments)
    if unknown := [name for name in options.scenarios if name not in SCENARIOS]:
        parser().error(f"no scenario is called {unknown[0]}; there are {', '.join(SCENARIOS)}")
    if options.jobs < 1:
        parser().error(f"--jobs must be at least 1, got {options.jobs}")
    rows: dict[str, Row] = {}
    try:
        if options.results.exists():
            rows = msgspec.json.decode(options.results.read_bytes(), type=dict[str, Row])
    except (OSError, msgspec.DecodeError) as error:
        parser().error(
            f"cannot read the results in {options.results} ({error}); remove the file, or name another with --results"
        )

    names = options.scenarios or list(SCENARIOS)
    if not options.stored:
        if os.access("/dev/net/tun", os.R_OK | os.W_OK):
            refusal = network.unsupported_reason()
        else:
            refusal = "no access to /dev/net/tun"
        if refusal:
            sys.stderr.write(
                f"cannot make the links ({refusal}): this needs Linux with util-linux and iproute2, and perhaps root\n"
            )
            return 2
        options.results.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix="links-", ignore_cleanup_errors=True) as scratch:
            folder = (options.keep or Path(scratch)).resolve()
            for name, row in measure(list(dict.fromkeys(names)), folder, options.jobs):
                rows[name] = row
                sys.stderr.write(f"{row.markdown(name)}\n")
                options.results.write_bytes(msgspec.json.format(msgspec.json.encode(rows)))

    stored = {name: rows[name] for name in SCENARIOS if name in rows}
    selected = {name: row for name, row in stored.items() if name in names}
    if not selected:
        sys.stderr.write(f"{options.results} has no such results: run make bench-links\n")
        return 1
    sys.stdout.write(f"\n{format_table(selected)}\n")
    if options.docs:
        page = ROOT / PAGE
        page.write_text(
            with_table(page.read_text(encoding="utf-8"), format_table(stored), "bench-links"), encoding="utf-8"
        )
    return int(any(row.missed for row in selected.values()))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.stderr.write("stopped; the finished scenarios are stored\n")
        sys.exit(130)
