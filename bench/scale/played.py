"""The coordinator's core and exchange among stand-in agents, in virtual time. Messages are encoded; there is no broker and no disk."""

from __future__ import annotations

import heapq
import itertools
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from bench.scale.agents import FLEET, JOB, StandInAgent, job_file, stand_ins
from fog_common.bus.base import BusEvent, Connected, Received
from fog_common.wire.control.messages import Desired, Request
from fog_coordinator.core import Core
from fog_coordinator.messaging import request_dispatch
from fog_coordinator.messaging.exchange import Exchange
from fog_coordinator.state.effects import Answer, JournalRecord, Tell

LATENCY_S: Final = 0.01
PATIENCE_S: Final = 120.0
"""Of virtual time."""


class PlayedFleet:
    def __init__(self, nodes: int, meter: Callable[[], float] = time.process_time) -> None:
        """meter: the work done so far, by default in CPU seconds."""
        self.now = 1.0
        self.core = Core("bench")
        self.agents = {agent.core.node: agent for agent in stand_ins(nodes, self.now)}
        self.work = 0.0
        """Of the coordinator alone, by the meter."""
        self.counts = Counter[str]()
        """`desired` and `journal` bytes, `tables` sent, `heartbeats`."""
        self._meter = meter
        self._exchange = Exchange(FLEET, self.core, 1, lambda topic, payload: None)
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = itertools.count()
        self._timers: dict[StandInAgent, float | None] = {}
        self._due_at = 0.0
        self._to_coordinator(Connected())
        for name in self.agents:
            self.to_agent(name, Connected())
        self.run(1.0)

    def ask(self, verb: str, **arguments: Any) -> None:
        """RuntimeError if the coordinator refuses."""
        with self._coordinator():
            request_dispatch.answer(self.core, self.now, "operator", "bench", Request(f"r{next(self._numbers)}", verb, arguments))

    def submit(self, method: str, **sections: Any) -> None:
        self.ask("job.submit", spec=job_file(method, **sections))

    def finish(self) -> None:
        """The job's result comes, and all workers end."""
        with self._coordinator():
            self.core.on_result(self.now, JOB, {}, "")
        self.until(lambda: JOB not in self.core.ending)

    def until_training(self) -> None:
        self.until(lambda: all(agent.training for agent in self.agents.values()))

    def leave_and_return(self, name: str) -> None:
        """A node dies, the job goes on without it, and it comes back."""
        gone = self.agents.pop(name)
        del self._timers[gone]
        self._to_coordinator(Received(gone.exchange.farewell.topic, gone.exchange.farewell.payload))
        self.until(lambda: not any(seat.incarnation for seat in self.core.book[JOB].job.seats if seat.node == name))
        self.agents[name] = StandInAgent(gone.number, name, gone.core.profile.tier, gone.core.profile.site, self.now)
        self.to_agent(name, Connected())
        self.until_training()

    def until(self, done: Callable[[], bool]) -> None:
        """TimeoutError after PATIENCE_S."""
        end = self.now + PATIENCE_S
        while not done():
            if self.now > end:
                raise TimeoutError(f"not within {PATIENCE_S:.0f} s: {[(job.state, job.why) for job in self.core.book.jobs]}")
            self.run(0.2)
        self.run(0.2)  # the agents confirm

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while (at := min(self._due_at, self._events[0][0])) <= end:
            self.now = max(self.now, at)
            if at == self._due_at:
                with self._coordinator():
                    self._exchange.on_timer(self.now)
            else:
                heapq.heappop(self._events)[2]()
        self.now = end

    def to_agent(self, name: str, event: BusEvent) -> None:
        if (agent := self.agents.get(name)) is not None:
            agent.exchange.on_bus(self.now, event)
            self._perform(agent)

    def _to_coordinator(self, event: BusEvent) -> None:
        with self._coordinator():
            self._exchange.on_bus(self.now, event)

    def _at(self, when: float, act: Callable[[], None]) -> None:
        heapq.heappush(self._events, (when, next(self._numbers), act))

    def _wake(self, agent: StandInAgent, at: float) -> None:
        if self._timers.get(agent) == at:
            agent.on_timer(self.now)
            self._perform(agent)

    def _perform(self, agent: StandInAgent) -> None:
        before = agent.heartbeats
        for message in agent.take(self.now):
            self._at(self.now + LATENCY_S, partial(self._to_coordinator, Received(message.topic, message.payload)))
        self.counts["heartbeats"] += agent.heartbeats - before
        if (at := agent.core.next_timer()) is not None and at != self._timers.get(agent):
            self._at(at, partial(self._wake, agent, at))
        self._timers[agent] = at

    @contextmanager
    def _coordinator(self) -> Iterator[None]:
        """Measure a call of the coordinator, with the encoding of what it says."""
        began = self._meter()
        yield
        said = [(effect, self._exchange.frames(self.now, effect) if isinstance(effect, Tell | Answer) else []) for effect in self._exchange.take()]
        self._due_at = self._exchange.next_timer() or float("inf")
        self.work += self._meter() - began
        for effect, frames in said:
            match effect:
                case JournalRecord(rows):
                    self.counts["journal"] += sum(len(row.body or b"") for row in rows)
                case Answer(_, _, reply) if reply.exit_code:
                    raise RuntimeError(reply.error)
                case Tell(node, _, message):
                    if isinstance(message, Desired):
                        self.counts.update(tables=1, desired=sum(len(payload) for _, payload in frames))
                    for frame in frames:
                        self._at(self.now + LATENCY_S, partial(self.to_agent, node, Received(*frame)))
