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

from bench.chaos.truth import team_violations
from fog_common.errors import JobFailed, TimedOut
from fog_common.wire.api.states import ENDED_STATES, FINISHED
from fogctl.jobfile import read_job_spec
from foglearn.client import Client
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet

EXAMPLE: Final = Path(__file__).parents[1] / "examples" / "marl-uav.yaml"
MIN_UPDATES_PER_S: Final = 40.0
MAX_DEMO_S: Final = 180.0
TIMEOUT_S: Final = 600.0
POLL_INTERVAL_S: Final = 0.2
_Status = dict[str, Any]


def wait_for_status(client: Client, job: str, description: str, condition: Callable[[_Status], bool]) -> _Status:
    """The first status that has reached something. JobFailed if the job ends before, TimedOut."""
    deadline = time.monotonic() + TIMEOUT_S
    while not condition(status := client.request("job.status", job=job)):
        if status["state"] in ENDED_STATES:
            raise JobFailed(f"{job} ended before {description}: {status['line']}")
        if time.monotonic() > deadline:
            raise TimedOut(f"{job} waits in vain for {description}: {status['line']}")
        time.sleep(POLL_INTERVAL_S)
    return status


def nodes_by_task(status: _Status) -> dict[str, str]:
    """Task -> node, of the live tasks."""
    return {task["task"]: task["node"] for task in status["tasks"] if task["live"]}


def wait_two_rounds(client: Client, job: str, status: _Status) -> _Status:
    """The status two rounds after this one."""
    return wait_for_status(
        client, job, f"round {status['round'] + 2}", lambda newer: newer["round"] >= status["round"] + 2
    )


def inject_faults(fleet: LocalFleet, client: Client, job: str) -> _Status:
    """Kill an agent and start it again, then drain the node of mixer and world. Returns the status after further rounds. Errors as `wait_for_status`."""
    node = nodes_by_task(wait_for_status(client, job, "round 3", lambda status: status["round"] >= 3))["agent-0"]
    fleet.kill(node)
    wait_for_status(client, job, "the agent is missed", lambda status: "agent-0" not in nodes_by_task(status))
    fleet.start_agent(node)
    wait_two_rounds(
        client,
        job,
        wait_for_status(client, job, "the agent is back", lambda status: nodes_by_task(status).get("agent-0") == node),
    )
    client.request("node.drain", node=CLOUD_NODE)
    moved = wait_for_status(
        client,
        job,
        "mixer and world have moved",
        lambda status: all(task["node"] != CLOUD_NODE for task in status["tasks"]),
    )
    return wait_two_rounds(client, job, moved)


def _fogctl(*arguments: str) -> tuple[_Status, float]:
    """(the data of a command, seconds from its start to its end)"""
    started_at, command = (
        time.monotonic(),
        [sys.executable, "-c", "from fogctl.app import main; raise SystemExit(main())", *arguments, "--json"],
    )
    output = subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout
    return json.loads(output)["data"], time.monotonic() - started_at


def _run_with_faults(spec: dict[str, Any]) -> _Status:
    agents = spec["nodes"]["count"]
    with (
        tempfile.TemporaryDirectory() as folder,
        LocalFleet(Path(folder), agents, broker="mosquitto") as fleet,
        fleet.client() as client,
    ):
        fleet.wait_for_nodes(client, agents + 1, TIMEOUT_S)
        job = client.request("job.submit", spec=spec)["job"]
        inject_faults(fleet, client, job)
        return wait_for_status(client, job, "its end", lambda status: status["state"] == FINISHED)


def _returns_and_digests(run: _Status) -> tuple[list[float], list[str]]:
    """(the return of each round, the digest of each agent's network)"""
    return [record["return"] for record in run["history"]], [model["digest"] for model in run.get("own_models", ())]


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.marl_live", description=str(__doc__).splitlines()[0])
    parser.add_argument("--job", type=Path, default=EXAMPLE)
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    options = parser.parse_args(arguments)
    spec, sets = read_job_spec(options.job, overrides=options.set), [f"--set={text}" for text in options.set]
    live, demo_s = _fogctl("demo", "--job", str(options.job), "--broker", "mosquitto", *sets)
    with_faults, (simulated, _) = _run_with_faults(spec), _fogctl("sim", str(options.job), *sets)
    updates, violations = int(live["step_bytes"]["steps"]), team_violations(with_faults, spec["train"]["rounds"])
    updates_per_s, equality_text = updates / live["wall_s"], "equal in all rounds, and equal networks"
    checks = [
        (
            _returns_and_digests(live) == _returns_and_digests(simulated),
            f"return {live['return']:.4f} live, {simulated['return']:.4f} simulated; {equality_text}",
        ),
        (
            updates_per_s >= MIN_UPDATES_PER_S,
            (
                f"{updates} updates in {live['wall_s']:.1f} s, "
                f"{updates_per_s:.1f} a second (at least {MIN_UPDATES_PER_S:.0f})"
            ),
        ),
        (demo_s <= MAX_DEMO_S, f"the demo took {demo_s:.0f} s in all (at most {MAX_DEMO_S:.0f})"),
        (
            not violations,
            (
                "an agent killed, mixer and world drained: "
                f"{'; '.join(violations) or 'each round, update and transition counts once'}"
            ),
        ),
        (
            _returns_and_digests(with_faults) == _returns_and_digests(live),
            f"return {with_faults['metrics']['return']:.4f} after these faults; {equality_text}",
        ),
    ]
    sys.stdout.write("".join(f"{'ok    ' if passed else 'MISSED'} {text}\n" for passed, text in checks))
    return 0 if all(passed for passed, _ in checks) else 1


if __name__ == "__main__":
    sys.exit(main())
