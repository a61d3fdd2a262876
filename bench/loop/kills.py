"""Three cycles in a row for each kind of process, which is killed in every phase while a client asks all nodes."""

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

from bench.cluster.engines import wait_until
from fog_common.system.ports import free_port
from fog_common.wire.api.requests import ListJobs, ListModels, ReadJob, ReadLoops, ReadRollout
from fog_common.wire.api.retraining import UNDER_WAY
from foglearn.demo.retraining_loop import LABELS, ShiftScenario, capturing, demo_data
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet
from foglearn.job_polling import insist

VICTIMS: Final = ("coordinator", "broker", "agent", "workers", "root")
SHIFTS: Final = ((1, 0), (0, 1), (-1, 0))
PATIENCE_S: Final = 600.0


def measure(folder: Path) -> Iterator[dict[str, Any]]:
    for victim in VICTIMS:
        yield three_cycles(folder / victim, [victim])


def three_cycles(folder: Path, victims: Sequence[str]) -> dict[str, Any]:
    """The victims take turns."""
    data = demo_data()
    with LocalFleet(folder, 2, agent_options=capturing(data.name), start_agents=False) as fleet, fleet.client(120.0) as client:
        run = _Run(fleet, scenario := ShiftScenario(client, data), victims)
        asker = threading.Thread(target=run.ask, daemon=True)
        asker.start()
        try:
            for number, shift in enumerate(SHIFTS, 1):
                run.label(*(scenario.pixels * each for each in shift))
                wait_until(partial(run.has_ended, number), f"the end of cycle {number}", PATIENCE_S)
        finally:
            run.done.set()
            asker.join()
        expected = {version: scenario.scores(version, run.images) for version in {version for version, _, _ in run.answers}}
        return {
            "victims": victims,
            "kills": Counter(phase for _, phase in run.killed),
            "cycles": [(each.parent, each.version, each.phase) for each in client.ask(ReadLoops()).loops[0].cycles],
            "versions": len(client.ask(ListModels()).versions),
            "trainings": sum(job.job != scenario.job for job in client.ask(ListJobs()).jobs),
            "labels": sum(each.capture.labels_total for each in scenario.servers()),
            "answers": len(run.answers),
            "wrong": sum(not np.allclose(scores, expected[version][at], atol=1e-3) for version, at, scores in run.answers),
            "unanswered": run.unanswered,
        }


class _Run:
    def __init__(self, fleet: LocalFleet, scenario: ShiftScenario, victims: Sequence[str]) -> None:
        self.fleet, self.scenario, self.victims = fleet, scenario, itertools.cycle(victims)
        self.ports = {node: free_port() for node in (*fleet.agents, CLOUD_NODE)}
        self.images, self.done = scenario.data.test_x[:100], threading.Event()
        self.answers, self.unanswered, self.killed = [], 0, []
        for node, port in self.ports.items():
            fleet.start_agent(node, http={"port": port})
        fleet.wait_for_nodes(scenario.client, len(self.ports), PATIENCE_S)
        scenario.train_and_serve()
        scenario.start_loop()
        self.urls = [each.url for each in scenario.servers()]

    def ask(self) -> None:
        for at, url in itertools.cycle(itertools.product(range(len(self.images)), self.urls)):
            if self.done.wait(0.03):
                return
            try:
                version, scores = self.scenario.ask(url, self.images[at : at + 1])
                self.answers.append((version, at, scores[0]))
            except OSError:
                self.unanswered += 1

    def label(self, right: int, down: int) -> None:
        """The kill comes between two halves of a node's labels, and the client then sends all of them again."""
        scenario, count = self.scenario, LABELS // len(self.urls)
        feedback = {url: _patiently(partial(scenario.stream, url, count, right, down)) for url in self.urls}
        for url, own in feedback.items():
            scenario.label(url, own[: count // 2])
        self.kill(len(self.killed), "labelling")
        for url, own in feedback.items():
            assert _patiently(partial(scenario.label, url, own)) == count

    def has_ended(self, number: int) -> bool:
        client = self.scenario.client
        if not (cycles := insist(client, ReadLoops()).loops[0].cycles[number - 1 :]):
            return False
        if (phase := cycles[0].phase) == "training":
            phase = "training" if insist(client, ReadJob(cycles[0].job)).round else "preparing"
        elif phase == "gating":
            phase = "gating" if insist(client, ReadRollout()).phase == "canary" else "switching"
        elif phase not in UNDER_WAY:
            return True
        if (number, phase) not in self.killed:
            self.kill(number, phase)
        return False

    def kill(self, number: int, phase: str) -> None:
        fleet, victim = self.fleet, next(self.victims)
        node = CLOUD_NODE if victim == "root" else fleet.agents[len(self.killed) % 2]
        self.killed.append((number, phase))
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


def _patiently(call: Callable[[], Any]) -> Any:
    results = []

    def tried() -> bool:
        with contextlib.suppress(OSError):
            results.append(call())
        return bool(results)

    wait_until(tried, "an answer", PATIENCE_S)
    return results[0]
