"""Injects faults into a fleet of real processes, checks each job's result, and measures the time to recover.

    python -m bench.chaos [--minutes 20] [--first SEED] [--only KIND,...] [--mixed 15] [--team] [--keep FOLDER]

One fleet is used throughout: a mosquitto broker, a coordinator, a cloud agent and three other agents. Each case runs a
new job under a schedule, a list of timed faults in the simulator's format. Every kind of fault is first measured alone.
Mixed schedules of two to four random faults follow.

The results are printed, and written as JSON to `--out`. The exit code is 1 if a job hung or a check failed.
"""

from __future__ import annotations

import argparse
import contextlib
import heapq
import itertools
import json
import logging
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from msgspec import to_builtins

from bench.chaos import report, truth
from bench.chaos.fleet import ChaosFleet, resident_mb_by_process
from bench.chaos.kinds import MIXED_FAULT_KINDS, ROUNDS_BY_LENGTH, Case, cases, team_cases
from bench.chaos.report import Outcome
from bench.chaos.watch import CheckpointWatcher, recovery_metrics
from fog_common.errors import FogError, Unreachable
from fog_common.wire.api.states import ENDED_STATES
from fog_sim.faults import Schedule, random_schedule
from foglearn.client import Client
from foglearn.fleet.local_fleet import CLOUD_NODE

AGENTS: Final = 3
SLOTS: Final = range(AGENTS)
"""The numbers of the parts of the training data, one for each agent."""
RECOVERY_TIMEOUT_S: Final = 90.0
"""A job that has not finished this long after the end of the last fault counts as hung."""
MIN_SCHEDULES: Final = 50
"""A campaign that runs out of time with fewer schedules than this fails, because it shows too little."""
LOG_TAIL_CHARS: Final = 600
"""How much of each worker's log is shown for a job that did not finish. The logs are deleted with the fleet."""
MAX_DAEMON_MB: Final = 100.0
"""An agent or coordinator with more resident memory than this at the end is taken to have a leak."""
STAR_JOB: Final[dict[str, Any]] = {"method": {"name": "fedavg"}}
MULTI_SOURCE_JOB: Final[dict[str, Any]] = {
    "method": {"name": "fpl", "junction": {"before": "fc2"}, "round_steps": 2, "sources": {"wait_s": 8.0}},
    "nodes": {"select": {"names": [f"agent-{index}" for index in range(1, AGENTS + 1)]}},
}
"""Flexible Parallel Learning (Malandrino and Chiasserini 2021), in which a junction layer joins the nodes' outputs."""
TEAM_JOB: Final[dict[str, Any]] = {
    "method": {"name": "marl", "agents": AGENTS, "environment": {"name": "uav", "steps": 4}, "updates": 4}
}
"""Multi-agent reinforcement learning, in which a mixer task combines the values of the learning agents."""
JOBS: Final = {"star": (STAR_JOB, "server"), "joined": (MULTI_SOURCE_JOB, "junction"), "team": (TEAM_JOB, "mixer")}
"""Maps `Case.job` to the job's sections and its root, the task whose checkpoints make a round final."""
RESULTS: Final = Path(__file__).parents[1] / "results"


class CaseRunner:
    """Runs cases one after another on a running fleet."""

    def __init__(self, fleet: ChaosFleet, client: Client) -> None:
        self.fleet, self.client = fleet, client
        self._job_count = 0
        self._reported_rounds: dict[int, tuple[int, int]] = {}
        """The (updates, examples) that the current job's history has shown for each round."""
        self._changed_rounds: list[str] = []

    def run_case(self, case: Case) -> Outcome:
        """Submit a job, apply the schedule from its third round on, check the result, and repair the fleet."""
        fleet, client = self.fleet, self.client
        self._job_count += 1
        name = f"chaos-{self._job_count}"
        sections, root = JOBS[case.job]
        spec = {"name": name, "model": {"name": "mlp", "hidden": [8, 8]}, "train": {"rounds": case.rounds}, **sections}
        if case.seed % 2 and case.job == "star":
            spec["stragglers"] = {"deadline_s": 600.0}
        job = str(self._request_with_retry("job.submit", spec=spec, token=name)["job"])
        started_at = time.monotonic()
        self._reported_rounds, self._changed_rounds = {}, []
        with CheckpointWatcher(fleet.checkpoint_folders(job, root)) as watcher:
            status = self._wait_for_round(job, watcher, 3)
            fault_at = time.monotonic() + min((fault.at for fault in case.schedule.faults), default=0.0)
            status = self._run_schedule(case.schedule, job, status)
        ended_at = time.monotonic()
        violations: list[str] = []
        if status["state"] != "finished":
            violations.append(
                f"{status['state']} {RECOVERY_TIMEOUT_S:.0f} s after the last fault: {status['line']}; "
                f"{status['problems']}"
            )
            log_tail = [event["text"] for event in self._request_with_retry("job.logs", job=job)["events"]][-12:]
            violations.append(f"its log: {log_tail}")
            violations += [
                f"worker on {node}: {text}"
                for node in (CLOUD_NODE, *fleet.agents)
                if (text := fleet.worker_log(node, job)[-LOG_TAIL_CHARS:])
            ]
            with contextlib.suppress(FogError):
                client.request("job.cancel", job=job)
        elif case.job == "team":
            # A learning agent that moves to another node loses its replay buffer, which changes the metrics.
            agent_moves = any(fault.kind == "drain" and fault.node != CLOUD_NODE for fault in case.schedule.faults)
            violations += truth.team_violations(status, case.rounds)
            if not violations and not agent_moves:
                violations += truth.team_mismatches(status["history"], spec)
        elif case.job == "joined":
            violations += truth.multi_source_violations(status, case.rounds, MULTI_SOURCE_JOB["method"], SLOTS)
        else:
            violations += truth.star_violations(status, case.rounds, SLOTS)
        violations += self._changed_rounds
        if status["state"] != "finished":
            has_all_updates = False
        elif case.job == "team":
            has_all_updates = not truth.team_mismatches(status["history"], spec)
        else:
            has_all_updates = truth.has_all_updates(status, SLOTS)
        try:
            fleet.heal_all(client)
            self._wait_for_workers_to_exit()
        except FogError as error:
            violations.append(f"the fleet did not come back: {error}")
        if not case.schedule.faults:  # measure the control case as if a fault had hit it halfway
            fault_at = _middle_round_time(watcher)
        recovery = recovery_metrics(watcher.closed_rounds, fault_at, ended_at)
        return Outcome(
            case.name,
            case.seed,
            case.schedule,
            status["state"],
            status["line"],
            has_all_updates,
            ended_at - started_at,
            recovery,
            tuple(violations),
        )

    # -- parts -----------------------------------------------------------------------------------

    def _run_schedule(self, schedule: Schedule, job: str, status: dict[str, Any]) -> dict[str, Any]:
        """Inject and heal the faults on time, wait for the job to end or time out, and return its last status."""
        order = itertools.count()
        started_at = time.monotonic()
        # A heap of (due time, tie-breaker, function, fault).
        actions = [(started_at + fault.at, next(order), self.fleet.inject, fault) for fault in schedule.faults]
        actions += [
            (started_at + fault.at + fault.seconds, next(order), self.fleet.heal, fault) for fault in schedule.faults
        ]
        heapq.heapify(actions)
        deadline = max((due_at for due_at, *_ in actions), default=started_at) + RECOVERY_TIMEOUT_S
        while time.monotonic() < deadline:
            while actions and actions[0][0] <= time.monotonic():
                _, _, action, fault = heapq.heappop(actions)
                action(fault, self.client)
            if not actions and status["state"] in ENDED_STATES:
                break
            remaining_s = (actions[0][0] if actions else deadline) - time.monotonic()
            if remaining_s <= 0.3:
                # A status request could delay the next action, which must happen on time.
                time.sleep(max(0.0, remaining_s))
                continue
            with contextlib.suppress(Unreachable):  # a fault may have hit the coordinator or the broker
                self.client.timeout_s = min(3.0, remaining_s - 0.05)
                status = self.client.request("job.status", job=job)
                self._check_history_is_stable(status)
            self.client.timeout_s = 3.0
            remaining_s = (actions[0][0] if actions else deadline) - time.monotonic()
            time.sleep(min(0.2, max(0.0, remaining_s - 0.1)))
        return status

    def _check_history_is_stable(self, status: dict[str, Any]) -> None:
        """Record a violation if a round that was reported earlier has changed, which not even a recovery may cause."""
        current = {record["round"]: (record["updates"], record["examples"]) for record in status["history"]}
        self._changed_rounds += [
            f"round {round_number} was shown with {earlier}, then with {current.get(round_number)}"
            for round_number, earlier in self._reported_rounds.items()
            if current.get(round_number) != earlier
        ]
        self._reported_rounds |= current

    def _wait_for_round(self, job: str, watcher: CheckpointWatcher, round_number: int) -> dict[str, Any]:
        deadline = time.monotonic() + RECOVERY_TIMEOUT_S
        status = self._request_with_retry("job.status", job=job)
        while watcher.round < round_number and time.monotonic() < deadline:
            time.sleep(0.02)
            if watcher.round == 0:
                status = self._request_with_retry("job.status", job=job)
                if status["state"] in ENDED_STATES:
                    break
        return status

    def _request_with_retry(self, command_name: str, **arguments: Any) -> dict[str, Any]:
        """Send a request to the coordinator, and repeat it for up to a minute while there is no answer."""
        deadline = time.monotonic() + 60.0
        while True:
            try:
                return self.client.request(command_name, **arguments)
            except Unreachable:
                if time.monotonic() > deadline:
                    raise

    def _wait_for_workers_to_exit(self) -> None:
        """Wait until no worker is left. Raise FogError, naming the remaining ones, after 30 s."""
        deadline = time.monotonic() + 30.0
        while remaining := {
            node: pids for node in (CLOUD_NODE, *self.fleet.agents) if (pids := self.fleet.workers_of(node))
        }:
            if time.monotonic() > deadline:
                raise FogError(f"workers of ended jobs still run: {remaining}")
            time.sleep(0.05)


def _middle_round_time(watcher: CheckpointWatcher) -> float:
    return watcher.closed_rounds[len(watcher.closed_rounds) // 2].seen_at if watcher.closed_rounds else time.monotonic()


def campaign_cases(first_seed: int, singles: int, mixed: int, only: set[str], team: bool = False) -> Iterator[Case]:
    """Yield every single-fault case for each of `singles` seeds, and then `mixed` random schedules.

    With `team`, the cases are those of TEAM_JOB, which has no mixed ones.
    """
    for seed in range(first_seed, first_seed + singles):
        yield from (case for case in (team_cases if team else cases)(seed) if not only or case.name in only)
    if team:
        return
    nodes = [CLOUD_NODE, *(f"agent-{index}" for index in range(1, AGENTS + 1))]
    for seed in range(first_seed, first_seed + mixed):
        schedule = random_schedule(
            seed, nodes, horizon_s=6.0, faults=2 + seed % 3, max_duration_s=8.0, kinds=MIXED_FAULT_KINDS
        )
        yield Case("mixed", seed, ROUNDS_BY_LENGTH["mixed"], schedule)


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.chaos", description=str(__doc__).splitlines()[0])
    parser.add_argument("--minutes", type=float, default=20.0, help="no schedule begins after this time")
    parser.add_argument("--first", type=int, default=0, help="seed of the first schedules")
    parser.add_argument("--singles", type=int, default=2, help="times that each kind of fault is played and measured")
    parser.add_argument("--mixed", type=int, default=12, help="seeded schedules of two to four faults")
    parser.add_argument("--only", default="", help="kinds, separated by commas")
    parser.add_argument(
        "--team", action="store_true", help="the faults of a team, whose workers need torch, in place of the others"
    )
    parser.add_argument("--out", type=Path, help="default: results/chaos.json, or results/chaos-team.json")
    parser.add_argument("--keep", type=Path, default=None, help="folder for the fleet's state and logs; kept")
    options = parser.parse_args(arguments)
    options.out = options.out or RESULTS / ("chaos-team.json" if options.team else "chaos.json")
    logging.basicConfig(level="WARNING", format="%(levelname)s %(message)s")
    started_at = time.monotonic()
    outcomes: list[Outcome] = []
    cut_short = False
    with contextlib.ExitStack() as stack:
        folder = options.keep or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="foglearn-chaos-")))
        fleet = stack.enter_context(ChaosFleet(folder, AGENTS, backend="torch" if options.team else "standin"))
        client = stack.enter_context(fleet.client(timeout_s=3.0))
        fleet.heal_all(client)
        runner = CaseRunner(fleet, client)
        memory_before = resident_mb_by_process(fleet)
        only = {kind for kind in options.only.split(",") if kind}
        for case in campaign_cases(options.first, options.singles, options.mixed, only, options.team):
            if time.monotonic() - started_at > 60 * options.minutes:
                cut_short = True
                break
            outcomes.append(runner.run_case(case))
            sys.stdout.write(report.format_line(outcomes[-1], time.monotonic() - started_at) + "\n")
            sys.stdout.flush()
        small_disks = fleet.small_disks
        memory_after = resident_mb_by_process(fleet)
    real_s = time.monotonic() - started_at
    options.out.parent.mkdir(parents=True, exist_ok=True)
    options.out.write_text(
        json.dumps({"real_s": real_s, "outcomes": [to_builtins(outcome) for outcome in outcomes]}, indent=1) + "\n"
    )
    sys.stdout.write(
        report.format_table(outcomes, real_s, small_disks) + report.format_memory(memory_before, memory_after)
    )
    oversized = [name for name, megabytes in memory_after.items() if megabytes > MAX_DAEMON_MB and name != "spawner"]
    if oversized:
        sys.stdout.write(f"VIOLATION more than {MAX_DAEMON_MB:g} MB resident: {', '.join(oversized)}\n")
    if cut_short:
        sys.stdout.write(f"cut short after {options.minutes:g} minutes and {len(outcomes)} schedules\n")
    too_few_schedules = cut_short and len(outcomes) < MIN_SCHEDULES
    has_violations = any(outcome.violations for outcome in outcomes)
    return 1 if oversized or too_few_schedules or has_violations else 0


if __name__ == "__main__":
    sys.exit(main())
