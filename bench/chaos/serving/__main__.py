"""Checks every answer of a live fleet that serves a model while its processes are killed and the model is replaced.

    python -m bench.chaos.serving [--plays whole,fallback,no-fallback,auto] [--turns 4] [--only "worker killed,rollout"]

Eight clients send requests in a closed loop. A "play" is a scenario: the model runs whole on each node, or is cut into
segments on several nodes. Each fault is injected `--turns` times, and each injection with its requests is an episode.

A table for each scenario shows how long clients went without an answer, and docs/results/serving.md summarises them.
The exit code is 1 if a request broke a rule of `verdict.py`, or if the fleet did not recover.
"""

from __future__ import annotations

import argparse
import logging
import sys
import tempfile
from pathlib import Path
from typing import Final

from bench.chaos.serving.clients import DEADLINE_S
from bench.chaos.serving.scenarios import SCENARIOS, run_episodes
from bench.chaos.serving.verdict import format_table
from fog_common.errors import FogError

SLACK_S: Final = 0.25
"""The time allowed beyond a request's deadline, for the error to travel back and for its client to get a processor."""
MAX_SHOWN_VIOLATIONS: Final = 5
"""The number of violations that are printed for one episode."""


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.chaos.serving", description=str(__doc__).splitlines()[0])
    parser.add_argument(
        "--plays",
        default=",".join(SCENARIOS),
        help="the whole model; three segments with and without fallback; a cut that moves",
    )
    parser.add_argument("--turns", type=int, default=4, help="times that each fault is played")
    parser.add_argument("--only", default="", help="faults, separated by commas; a rollback needs a rollout before it")
    parser.add_argument("--pause", type=float, default=0.0, help="seconds that a client waits after an answer")
    parser.add_argument("--keep", type=Path, default=None, help="new folder for the fleets' state and logs; kept")
    options = parser.parse_args(arguments)
    scenario_names = options.plays.split(",")
    only = options.only.split(",") if options.only else []
    if set(scenario_names) - SCENARIOS.keys():
        parser.error(f"expected plays out of: {', '.join(SCENARIOS)}")
    known_faults = dict.fromkeys(fault for name in scenario_names for fault in SCENARIOS[name].faults)
    if options.turns < 1 or set(only) - known_faults.keys():
        parser.error(f"expected at least one turn, and faults out of: {'; '.join(known_faults)}")
    logging.basicConfig(level="ERROR", format="%(levelname)s %(message)s")
    violations = 0
    with tempfile.TemporaryDirectory(prefix="foglearn-chaos-") as folder:
        for name in scenario_names:
            if faults := [fault for fault in only or SCENARIOS[name].faults if fault in SCENARIOS[name].faults]:
                violations += _run_scenario(
                    name, faults * options.turns, (options.keep or Path(folder)) / name, options.pause
                )
    return 1 if violations else 0


def _run_scenario(name: str, faults: list[str], folder: Path, pause_s: float) -> int:
    """Run and print the episodes and their table, and return the number of violations."""
    finished = []
    violations = 0
    try:
        for episode in run_episodes(folder, faults, pause_s=pause_s, scenario=SCENARIOS[name]):
            finished.append(episode)
            episode_violations = list(episode.violations(DEADLINE_S + SLACK_S))
            violations += len(episode_violations)
            line = (
                f"{name}: {episode.fault}: over in {episode.recovered_at - episode.started_at:.1f} s, "
                f"{len(episode.calls)} requests"
            )
            sys.stdout.write("\n    VIOLATION ".join([line, *episode_violations[:MAX_SHOWN_VIOLATIONS]]) + "\n")
            sys.stdout.flush()
    except FogError as error:
        sys.stdout.write(f"VIOLATION {name}: {faults[len(finished)]}: {error}\n")
        return violations + 1
    sys.stdout.write(f"\n{format_table(finished)} {violations} violations.\n\n")
    return violations


if __name__ == "__main__":
    sys.exit(main())
