"""A team on a fleet of real processes, against the simulator: equal returns, its pace, and faults.

    python -m bench.marl_live [--job examples/marl-uav.yaml] [--set KEY=VALUE]

Runs `fogctl sim` and `fogctl demo` on the job, then the job once more while an agent is killed and the node of mixer and world is drained.
Ends with 1 if a bar is missed.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from bench.chaos.truth import violations_of_team
from fog_common.errors import JobFailed, TimedOut
from fog_common.wire.api.states import ENDED, FINISHED
from fogctl.jobfile import read_spec
from foglearn.client import Client
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet

EXAMPLE: Final = Path(__file__).parents[1] / "examples" / "marl-uav.yaml"
LEAST_UPDATES_S: Final = 40.0
LONGEST_DEMO_S: Final = 180.0
PATIENCE_S: Final = 600.0
ASK_S: Final = 0.2
_Status = dict[str, Any]


def awaited(client: Client, job: str, what: str, reached: Callable[[_Status], bool]) -> _Status:
    """The first status that has reached something. JobFailed if the job ends before, TimedOut."""
    end = time.monotonic() + PATIENCE_S
    while not reached(status := client.request("job.status", job=job)):
        if status["state"] in ENDED:
            raise JobFailed(f"{job} ended before {what}: {status['line']}")
        if time.monotonic() > end:
            raise TimedOut(f"{job} waits in vain for {what}: {status['line']}")
        time.sleep(ASK_S)
    return status


def nodes_of(status: _Status) -> dict[str, str]:
    """Task -> node, of the live tasks."""
    return {task["task"]: task["node"] for task in status["tasks"] if task["live"]}


def more_rounds(client: Client, job: str, status: _Status) -> _Status:
    """The status two rounds after this one."""
    return awaited(client, job, f"round {status['round'] + 2}", lambda newer: newer["round"] >= status["round"] + 2)


def disturb(fleet: LocalFleet, client: Client, job: str) -> _Status:
    """Kill an agent and start it again, then drain the node of mixer and world. Returns the status after further rounds. Errors as `awaited`."""
    node = nodes_of(awaited(client, job, "round 3", lambda status: status["round"] >= 3))["agent-0"]
    fleet.kill(node)
    awaited(client, job, "the agent is missed", lambda status: "agent-0" not in nodes_of(status))
    fleet.start_agent(node)
    more_rounds(client, job, awaited(client, job, "the agent is back", lambda status: nodes_of(status).get("agent-0") == node))
    client.request("node.drain", node=CLOUD_NODE)
    moved = awaited(client, job, "mixer and world have moved", lambda status: all(task["node"] != CLOUD_NODE for task in status["tasks"]))
    return more_rounds(client, job, moved)


def _fogctl(*words: str) -> tuple[_Status, float]:
    """(the data of a command, seconds from its start to its end)"""
    began, command = time.monotonic(), [sys.executable, "-c", "from fogctl.app import main; raise SystemExit(main())", *words, "--json"]
    output = subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout
    return json.loads(output)["data"], time.monotonic() - began


def _disturbed(spec: dict[str, Any]) -> _Status:
    agents = spec["nodes"]["count"]
    with tempfile.TemporaryDirectory() as folder, LocalFleet(Path(folder), agents, broker="mosquitto") as fleet, fleet.client() as client:
        fleet.wait_for_nodes(client, agents + 1, PATIENCE_S)
        job = client.request("job.submit", spec=spec)["job"]
        disturb(fleet, client, job)
        return awaited(client, job, "its end", lambda status: status["state"] == FINISHED)


def _learned(run: _Status) -> tuple[list[float], list[str]]:
    """(the return of each round, the digest of each agent's network)"""
    return [record["return"] for record in run["history"]], [model["digest"] for model in run.get("own_models", ())]


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.marl_live", description=str(__doc__).splitlines()[0])
    parser.add_argument("--job", type=Path, default=EXAMPLE)
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    options = parser.parse_args(arguments)
    spec, sets = read_spec(options.job, sets=options.set), [f"--set={text}" for text in options.set]
    live, demo_s = _fogctl("demo", "--job", str(options.job), "--broker", "mosquitto", *sets)
    disturbed, (simulated, _) = _disturbed(spec), _fogctl("sim", str(options.job), *sets)
    updates, wrong = int(live["step_bytes"]["steps"]), violations_of_team(disturbed, spec["train"]["rounds"])
    pace, equal = updates / live["wall_s"], "equal in all rounds, and equal networks"
    bars = [
        (_learned(live) == _learned(simulated), f"return {live['return']:.4f} live, {simulated['return']:.4f} simulated; {equal}"),
        (pace >= LEAST_UPDATES_S, f"{updates} updates in {live['wall_s']:.1f} s, {pace:.1f} a second (at least {LEAST_UPDATES_S:.0f})"),
        (demo_s <= LONGEST_DEMO_S, f"the demo took {demo_s:.0f} s in all (at most {LONGEST_DEMO_S:.0f})"),
        (not wrong, f"an agent killed, mixer and world drained: {'; '.join(wrong) or 'each round, update and transition counts once'}"),
        (_learned(disturbed) == _learned(live), f"return {disturbed['metrics']['return']:.4f} after these faults; {equal}"),
    ]
    sys.stdout.write("".join(f"{'ok    ' if held else 'MISSED'} {text}\n" for held, text in bars))
    return 0 if all(held for held, _ in bars) else 1


if __name__ == "__main__":
    sys.exit(main())
