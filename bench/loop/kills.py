"""Checks that automatic retraining survives the kill of a process in each of its phases.

A cycle is one retraining: clients send labels, a job trains a new version, the version is exported, a few nodes (the
canaries) try it while it is "gating", and then all nodes switch to it. For each kind of victim, three cycles run on a
local fleet, and the victim is killed once in every phase that is observed. Meanwhile a client queries all serving
nodes, and each answer is checked against the version that it names.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np

from fog_common.system.ports import free_port
from fog_common.wire.api.requests import ListJobs, ListModels, ReadJob, ReadLoops, ReadRollout
from fog_common.wire.api.retraining import ACTIVE_CYCLE_PHASES
from fog_testkit.fleets.engines import wait_until
from foglearn.demo.retraining_loop import LABELS_PER_CYCLE, ShiftScenario, capture_options, demo_data
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet
from foglearn.job_polling import ask_with_retry

VICTIMS: Final = ("coordinator", "broker", "agent", "workers", "root")
"""What is killed. `agent` and `workers` are those of a serving node, and `root` is the agent of the cloud node, which
aggregates the training.
"""
SHIFTS: Final = ((1, 0), (0, 1), (-1, 0))
"""The direction (right, down) in which each cycle's images are shifted, so that there is something new to learn."""
TIMEOUT_S: Final = 600.0


def measure(folder: Path) -> Iterator[dict[str, Any]]:
    for victim in VICTIMS:
        yield run_three_cycles(folder / victim, [victim])


def run_three_cycles(folder: Path, victims: Sequence[str]) -> dict[str, Any]:
    """Run three cycles, in which the victims take turns at being killed, and return what was counted."""
    data = demo_data()
    with (
        LocalFleet(folder, 2, agent_options=capture_options(data.name), start_agents=False) as fleet,
        fleet.client(120.0) as client,
    ):
        scenario = ShiftScenario(client, data)
        run = _KillRun(fleet, scenario, victims)
        client_thread = threading.Thread(target=run.send_requests, daemon=True)
        client_thread.start()
        try:
            for cycle_number, (right, down) in enumerate(SHIFTS, 1):
                run.label(scenario.shift_pixels * right, scenario.shift_pixels * down)
                wait_until(partial(run.has_ended, cycle_number), f"the end of cycle {cycle_number}", TIMEOUT_S)
        finally:
            run.done.set()
            client_thread.join()
        versions = {version for version, _, _ in run.answers}
        expected = {version: scenario.scores(version, run.images) for version in versions}
        return {
            "victims": victims,
            "kills": Counter(phase for _, phase in run.killed),
            "cycles": [(cycle.parent, cycle.version, cycle.phase) for cycle in client.ask(ReadLoops()).loops[0].cycles],
            "versions": len(client.ask(ListModels()).versions),
            "trainings": sum(job.job != scenario.job for job in client.ask(ListJobs()).jobs),
            "labels": sum(server.capture.labels_total for server in scenario.wait_for_servers()),
            "answers": len(run.answers),
            "wrong": sum(
                not np.allclose(scores, expected[version][image_index], atol=1e-3)
                for version, image_index, scores in run.answers
            ),
            "unanswered": run.unanswered,
        }


class _KillRun:
    """Starts the agents, the served model and its retraining, and then sends requests, labels and kills."""

    def __init__(self, fleet: LocalFleet, scenario: ShiftScenario, victims: Sequence[str]) -> None:
        self.fleet = fleet
        self.scenario = scenario
        self.victims = itertools.cycle(victims)
        self.ports = {node: free_port() for node in (*fleet.agents, CLOUD_NODE)}
        self.images = scenario.data.test_x[:100]
        self.done = threading.Event()
        self.answers: list[tuple[int, int, Any]] = []
        """The model version, the index of the image and the scores of each answer."""
        self.unanswered = 0
        self.killed: list[tuple[int, str]] = []
        """The cycle number and the phase of each kill. For the phase "labelling", the number is only a counter."""
        for node, port in self.ports.items():
            fleet.start_agent(node, http={"port": port})
        fleet.wait_for_nodes(scenario.client, len(self.ports), TIMEOUT_S)
        scenario.train_and_serve()
        scenario.start_loop()
        self.urls = [server.url for server in scenario.wait_for_servers()]

    def send_requests(self) -> None:
        for image_index, url in itertools.cycle(itertools.product(range(len(self.images)), self.urls)):
            if self.done.wait(0.03):
                return
            try:
                version, scores = self.scenario.infer(url, self.images[image_index : image_index + 1])
                self.answers.append((version, image_index, scores[0]))
            except OSError:
                self.unanswered += 1

    def label(self, right: int, down: int) -> None:
        """Send shifted images and their labels to every node, which triggers a cycle.

        A victim is killed after half of each node's labels, and the client then sends all of them again.
        """
        scenario = self.scenario
        count = LABELS_PER_CYCLE // len(self.urls)
        feedback = {
            url: _retry_until_answered(partial(scenario.send_images, url, count, right, down)) for url in self.urls
        }
        for url, node_labels in feedback.items():
            scenario.send_labels(url, node_labels[: count // 2])
        self.kill(len(self.killed), "labelling")
        for url, node_labels in feedback.items():
            assert _retry_until_answered(partial(scenario.send_labels, url, node_labels)) == count

    def has_ended(self, cycle_number: int) -> bool:
        """Return whether a cycle has ended. If it is in a phase that has had no kill yet, kill the next victim."""
        client = self.scenario.client
        cycles = ask_with_retry(client, ReadLoops()).loops[0].cycles[cycle_number - 1 :]
        if not cycles:
            return False
        phase: str = cycles[0].phase
        if phase == "training":
            phase = "training" if ask_with_retry(client, ReadJob(cycles[0].job)).round else "preparing"
        elif phase == "gating":
            phase = "gating" if ask_with_retry(client, ReadRollout()).phase == "canary" else "switching"
        elif phase not in ACTIVE_CYCLE_PHASES:
            return True
        if (cycle_number, phase) not in self.killed:
            self.kill(cycle_number, phase)
        return False

    def kill(self, cycle_number: int, phase: str) -> None:
        """Kill the next victim, and start it again. Workers are restarted by their agent."""
        fleet = self.fleet
        victim = next(self.victims)
        node = CLOUD_NODE if victim == "root" else fleet.agents[len(self.killed) % 2]
        self.killed.append((cycle_number, phase))
        if victim == "coordinator":
            fleet.kill(victim)
            fleet.start_coordinator()
        elif victim == "broker":
            fleet.restart_broker()
        elif victim == "workers":
            for pid in fleet.workers_of(node):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        else:
            fleet.kill(node)
            fleet.start_agent(node, http={"port": self.ports[node]})


def _retry_until_answered(call: Callable[[], Any]) -> Any:
    results = []

    def try_call() -> bool:
        with contextlib.suppress(OSError):
            results.append(call())
        return bool(results)

    wait_until(try_call, "an answer", TIMEOUT_S)
    return results[0]
