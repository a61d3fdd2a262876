"""A closed loop of eight clients on a live fleet that serves, while its processes are killed and its model is replaced.

    python -m bench.chaos.serving [--turns 4] [--only "worker killed,rollout"] [--keep FOLDER]

Prints the table of docs/serving.md. Ends with 1 if a request ended as it must not (`verdict.py`), or the fleet did not come back.
"""

from __future__ import annotations

import argparse
import logging
import sys
import tempfile
from pathlib import Path
from typing import Final

from bench.chaos.serving.clients import DEADLINE_S
from bench.chaos.serving.stage import FAULTS, episodes
from bench.chaos.serving.verdict import table
from fog_common.errors import FogError

SLACK_S: Final = 0.25
"""Beyond the deadline, for the error's way back and for its client's turn on a processor."""
SHOWN: Final = 5
"""Violations of one fault."""


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.chaos.serving", description=str(__doc__).splitlines()[0])
    parser.add_argument("--turns", type=int, default=4, help="times that each fault is played")
    parser.add_argument("--only", default=",".join(FAULTS), help="faults, separated by commas; a rollback needs a rollout before it")
    parser.add_argument("--pause", type=float, default=0.0, help="seconds that a client waits after an answer")
    parser.add_argument("--keep", type=Path, default=None, help="new folder for the fleet's state and logs; kept")
    options = parser.parse_args(arguments)
    faults = options.only.split(",") * options.turns
    if not faults or set(faults) - FAULTS.keys():
        parser.error(f"expected at least one turn, and faults out of: {', '.join(FAULTS)}")
    logging.basicConfig(level="ERROR", format="%(levelname)s %(message)s")
    played, violations = [], 0
    with tempfile.TemporaryDirectory(prefix="foglearn-chaos-") as folder:
        try:
            for episode in episodes(options.keep or Path(folder), faults, pause_s=options.pause):
                played.append(episode)
                found = list(episode.violations(DEADLINE_S + SLACK_S))
                violations += len(found)
                line = f"{episode.fault}: over in {episode.over - episode.began:.1f} s, {len(episode.calls)} requests"
                sys.stdout.write("\n    VIOLATION ".join([line, *found[:SHOWN]]) + "\n")
                sys.stdout.flush()
        except FogError as error:
            sys.stdout.write(f"VIOLATION {faults[len(played)]}: {error}\n")
            return 1
    sys.stdout.write(f"\n{table(played)} {violations} violations.\n")
    return 1 if violations else 0


if __name__ == "__main__":
    sys.exit(main())
