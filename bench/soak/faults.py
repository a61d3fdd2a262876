"""Kills processes and cuts links at random, one fault at a time.

The seed decides the faults' order and lengths. Their exact times also depend on when jobs run, because half of them
wait for one.
"""

from __future__ import annotations

import contextlib
import math
import random
import time
from collections.abc import Callable, Iterator
from typing import Final

import psutil

from bench.soak.fleet import CLOUD_NODE, DAEMONS, KILLED_NODE, STEADY_NODE, SoakFleet
from bench.soak.jobs import Operator
from bench.soak.records import Fault, Problem, Recorder, log

NODE_FAULTS: Final = (
    ("kill", KILLED_NODE),
    ("kill workers", KILLED_NODE),
    ("kill training workers", STEADY_NODE),
    ("kill training workers", CLOUD_NODE),
    ("outage", STEADY_NODE),
    ("outage", KILLED_NODE),
    ("kill in an outage", KILLED_NODE),
    ("LAN outage", STEADY_NODE),
    ("LAN outage", KILLED_NODE),
)
SERVER_FAULTS: Final = (("kill", "coordinator"), ("kill", "broker"), ("kill", CLOUD_NODE)) * 2
"""These come only in the first half of a run, so that a leak in these processes can show in the second."""
PAUSE_S: Final = (40.0, 90.0)
DOWN_S: Final = (2.0, 15.0)
OUTAGE_S: Final = (10.0, 70.0)
MAX_WAIT_FOR_JOB_S: Final = 200.0
RECOVERY_S: Final = 20.0
"""For this long after a fault, the fleet does not count as quiet."""


class Faults:
    """Injects faults until `is_over`. Meanwhile it restarts, and records as a problem, any daemon that exits unasked."""

    def __init__(
        self, fleet: SoakFleet, operator: Operator, recorder: Recorder, seed: int, is_over: Callable[[], bool]
    ) -> None:
        self._fleet = fleet
        self._operator = operator
        self._recorder = recorder
        self._rng = random.Random(seed)
        self._is_over = is_over
        self._killed_daemon = ""
        self.quiet_from = 0.0
        """The monotonic time from which the last fault is no longer recent."""

    def run(self, halfway_at: float) -> None:
        for kind, target in self._schedule():
            if (kind, target) in SERVER_FAULTS and time.monotonic() > halfway_at:
                continue
            self._wait(self._rng.uniform(*PAUSE_S))
            if self._rng.random() < 0.5 or kind == "kill training workers":
                self._wait(MAX_WAIT_FOR_JOB_S, until=lambda: self._operator.is_training)
                self._wait(self._rng.uniform(0, 2))
            if self._is_over():
                return
            self.quiet_from = math.inf
            self._inject(kind, target)
            self.quiet_from = time.monotonic() + RECOVERY_S

    def _schedule(self) -> Iterator[tuple[str, str]]:
        faults = [*NODE_FAULTS, *SERVER_FAULTS]
        while True:
            yield from self._rng.sample(faults, len(faults))

    def _inject(self, kind: str, target: str) -> None:
        log(f"begins: {kind}, {target}")
        if kind == "kill":
            self._kill_daemon(target)
        elif kind.endswith("workers"):
            self._kill_workers(target, serving_too=kind == "kill workers")
        else:
            started_at, during_training = time.time(), self._operator.is_training
            name, switch = (kind, self._fleet.set_lan) if kind == "LAN outage" else ("outage", self._fleet.set_link)
            switch(target, is_up=False)
            self._wait(self._rng.uniform(*OUTAGE_S))
            if kind == "kill in an outage":
                self._kill_daemon(target)
            switch(target, is_up=True)
            self._recorder.add(Fault(started_at, time.time(), name, target, False, during_training))

    def _kill_daemon(self, name: str) -> None:
        killed_at, during_training = time.time(), self._operator.is_training
        self._killed_daemon = name
        self._fleet.kill(name)
        self._wait(self._rng.uniform(*DOWN_S))
        self._fleet.restart(name)
        self._killed_daemon = ""
        self._recorder.add(Fault(killed_at, time.time(), "kill", name, name == KILLED_NODE, during_training))

    def _kill_workers(self, node: str, *, serving_too: bool) -> None:
        serving, victims = self._fleet.workers(node)
        if serving_too:
            victims += serving
        killed_at = time.time()
        for worker in victims:
            with contextlib.suppress(psutil.NoSuchProcess):
                worker.kill()
        if victims:
            self._recorder.add(
                Fault(killed_at, time.time(), "kill workers", node, serving_too, self._operator.is_training)
            )

    def _wait(self, seconds: float, until: Callable[[], bool] = lambda: False) -> None:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and not until() and not self._is_over():
            time.sleep(0.5)
            for name in DAEMONS.keys() - {self._killed_daemon}:
                if (code := self._fleet.daemon(name).poll()) is not None:
                    self._recorder.add(Problem(time.time(), f"{name} has exited with code {code}"))
                    self._fleet.restart(name)
