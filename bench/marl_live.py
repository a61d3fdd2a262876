"""Checks multi-agent reinforcement learning on a fleet of real processes: its returns, its speed and its recovery.

    python -m bench.marl_live [--job examples/marl-uav.yaml] [--set KEY=VALUE]

The job trains a team. Its tasks are the learning agents (`agent-0` …), each on its own node, and on the cloud node the
world, which runs the environment, and the mixer, which combines the agents' values into the team's loss.

The job runs three times: live (`fogctl demo`), simulated (`fogctl sim`), and live with faults. In the last run, an
agent's node is killed and the cloud node is drained, which moves its tasks elsewhere. All runs must give the same
returns and networks. The exit code is 1 if a check fails.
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
    """Poll the job, and return the first status that meets the condition.

    Raises:
        JobFailed: The job ended first.
        TimedOut: The condition was not met within TIMEOUT_S.
    """
    deadline = time.monotonic() + TIMEOUT_S
    while not condition(status := client.request("job.status", job=job)):
        if status["state"] in ENDED_STATES:
            raise JobFailed(f"{job} ended before {description}: {status['line']}")
        if time.monotonic() > deadline:
            raise TimedOut(f"{job} waits in vain for {description}: {status['line']}")
        time.sleep(POLL_INTERVAL_S)
    return status


def nodes_by_task(status: _Status) -> dict[str, str]:
    """Return the node of each task that is running."""
    return {task["task"]: task["node"] for task in status["tasks"] if task["live"]}


def wait_two_rounds(client: Client, job: str, status: _Status) -> _Status:
    """Wait until the job is two rounds further than in `status`, and return the new status."""
    return wait_for_status(
        client, job, f"round {status['round'] + 2}", lambda newer: newer["round"] >= status["round"] + 2
    )


def inject_faults(fleet: LocalFleet, client: Client, job: str) -> _Status:
    """Kill and restart the node of the first learning agent, then drain the node of mixer and world.

    Return the job's status two rounds later. Raise the errors of `wait_for_status`.
    """
    running = wait_for_status(client, job, "round 3", lambda status: status["round"] >= 3)
    node = nodes_by_task(running)["agent-0"]
    fleet.kill(node)
    wait_for_status(client, job, "the agent is missed", lambda status: "agent-0" not in nodes_by_task(status))
    fleet.start_agent(node)
    restarted = wait_for_status(
        client, job, "the agent is back", lambda status: nodes_by_task(status).get("agent-0") == node
    )
    wait_two_rounds(client, job, restarted)
    client.request("node.drain", node=CLOUD_NODE)
    moved = wait_for_status(
        client,
        job,
        "mixer and world have moved",
        lambda status: all(task["node"] != CLOUD_NODE for task in status["tasks"]),
    )
    return wait_two_rounds(client, job, moved)


def _fogctl(*arguments: str) -> tuple[_Status, float]:
    """Run a fogctl command, and return the data of its JSON output and its duration in seconds."""
    started_at = time.monotonic()
    command = [sys.executable, "-c", "from fogctl.app import main; raise SystemExit(main())", *arguments, "--json"]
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
    """Return the episode return of each round, and the digest of each agent's network."""
    return [record["return"] for record in run["history"]], [model["digest"] for model in run.get("own_models", ())]


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.marl_live", description=str(__doc__).splitlines()[0])
    parser.add_argument("--job", type=Path, default=EXAMPLE)
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    options = parser.parse_args(arguments)
    spec = read_job_spec(options.job, overrides=options.set)
    set_arguments = [f"--set={text}" for text in options.set]
    live, demo_s = _fogctl("demo", "--job", str(options.job), "--broker", "mosquitto", *set_arguments)
    with_faults = _run_with_faults(spec)
    simulated, _ = _fogctl("sim", str(options.job), *set_arguments)
    updates = int(live["step_bytes"]["steps"])
    violations = team_violations(with_faults, spec["train"]["rounds"])
    updates_per_s = updates / live["wall_s"]
    equality_text = "equal in all rounds, and equal networks"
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
