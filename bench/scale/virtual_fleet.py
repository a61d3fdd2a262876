"""Runs the coordinator and thousands of stand-in agents in one process, in virtual time, to measure how it scales.

It uses the coordinator's real logic (`Core`) and message encoding (`Exchange`), but no broker and no disk. Both only
return effects, which are requests to send a message or to write to the journal (the coordinator's durable state). A
stand-in agent behaves like a real one, but does not train.
"""

from __future__ import annotations

import heapq
import itertools
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from bench.scale.agents import FLEET, JOB, StandInAgent, job_file, make_stand_in_agents
from fog_common.bus.base import BusEvent, Connected, Received
from fog_common.wire.control.messages import Desired, Request
from fog_coordinator.core import Core
from fog_coordinator.messaging import request_dispatch
from fog_coordinator.messaging.exchange import Exchange
from fog_coordinator.state.effects import JournalRecord, SendReply, SendToNode

LATENCY_S: Final = 0.01
TIMEOUT_S: Final = 120.0
"""The longest wait for a condition, in virtual seconds."""


class VirtualTimeFleet:
    """A discrete-event simulation of a fleet, which counts the coordinator's work and messages."""

    def __init__(self, nodes: int, meter: Callable[[], float] = time.process_time) -> None:
        """`meter` returns the work that this process has done so far, by default in CPU seconds."""
        self.now = 1.0
        self.core = Core("bench")
        self.agents = {agent.core.node: agent for agent in make_stand_in_agents(nodes, self.now)}
        self.coordinator_work = 0.0
        """The work of the coordinator alone, in the unit of `meter`."""
        self.counts = Counter[str]()
        """Totals by name. `tables` counts the `Desired` messages, which tell a node what to run, and `desired` their
        bytes. `journal` counts the bytes for the journal, and `heartbeats` the agents' heartbeats.
        """
        self._meter = meter
        self._exchange = Exchange(FLEET, self.core, 1, lambda topic, payload: None)
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._sequence = itertools.count()
        self._timers: dict[StandInAgent, float | None] = {}
        self._due_at = 0.0
        """The time of the coordinator's next timer."""
        self._deliver_to_coordinator(Connected())
        for name in self.agents:
            self.deliver_to_agent(name, Connected())
        self.run(1.0)

    def ask(self, command_name: str, **arguments: Any) -> None:
        """Give the coordinator an operator's request. Raise RuntimeError if it refuses."""
        with self._metered_coordinator():
            request_dispatch.handle_request(
                self.core, self.now, "operator", "bench", Request(f"r{next(self._sequence)}", command_name, arguments)
            )

    def submit(self, method: str, **sections: Any) -> None:
        self.ask("job.submit", spec=job_file(method, **sections))

    def finish(self) -> None:
        """Give the coordinator the job's result, and run until all workers have ended."""
        with self._metered_coordinator():
            self.core.on_result(self.now, JOB, {}, "")
        self.run_until(lambda: JOB not in self.core.ending_jobs)

    def run_until_training(self) -> None:
        self.run_until(lambda: all(agent.training for agent in self.agents.values()))

    def leave_and_return(self, name: str) -> None:
        """Let a node die, run until the job goes on without it, and then let it rejoin the job."""
        departed = self.agents.pop(name)
        del self._timers[departed]
        self._deliver_to_coordinator(Received(departed.exchange.last_will.topic, departed.exchange.last_will.payload))

        def has_no_worker_there() -> bool:
            assignments = self.core.job_table[JOB].job.assignments
            # An assignment's incarnation numbers the worker process that runs its task, and is 0 without one.
            return not any(assignment.incarnation for assignment in assignments if assignment.node == name)

        self.run_until(has_no_worker_there)
        self.agents[name] = StandInAgent(
            departed.number, name, departed.core.profile.tier, departed.core.profile.site, self.now
        )
        self.deliver_to_agent(name, Connected())
        self.run_until_training()

    def run_until(self, condition: Callable[[], bool]) -> None:
        """Run until the condition holds. Raise TimeoutError after TIMEOUT_S."""
        end = self.now + TIMEOUT_S
        while not condition():
            if self.now > end:
                raise TimeoutError(
                    f"not within {TIMEOUT_S:.0f} s: {[(job.state, job.reason) for job in self.core.job_table.jobs]}"
                )
            self.run(0.2)
        self.run(0.2)  # lets the agents' confirmations arrive

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while (due_at := min(self._due_at, self._events[0][0])) <= end:
            self.now = max(self.now, due_at)
            if due_at == self._due_at:
                with self._metered_coordinator():
                    self._exchange.on_timer(self.now)
            else:
                _, _, action = heapq.heappop(self._events)
                action()
        self.now = end

    def deliver_to_agent(self, name: str, event: BusEvent) -> None:
        if (agent := self.agents.get(name)) is not None:
            agent.exchange.on_bus_event(self.now, event)
            self._flush_agent(agent)

    def _deliver_to_coordinator(self, event: BusEvent) -> None:
        with self._metered_coordinator():
            self._exchange.on_bus(self.now, event)

    def _schedule(self, when: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._events, (when, next(self._sequence), action))

    def _fire_timer(self, agent: StandInAgent, due_at: float) -> None:
        if self._timers.get(agent) == due_at:
            agent.on_timer(self.now)
            self._flush_agent(agent)

    def _flush_agent(self, agent: StandInAgent) -> None:
        """Send an agent's pending messages, and schedule its next timer."""
        before = agent.heartbeats
        for message in agent.take_outgoing(self.now):
            self._schedule(
                self.now + LATENCY_S, partial(self._deliver_to_coordinator, Received(message.topic, message.payload))
            )
        self.counts["heartbeats"] += agent.heartbeats - before
        due_at = agent.core.next_timer()
        if due_at is not None and due_at != self._timers.get(agent):
            self._schedule(due_at, partial(self._fire_timer, agent, due_at))
        self._timers[agent] = due_at

    @contextmanager
    def _metered_coordinator(self) -> Iterator[None]:
        """Measure a call into the coordinator, including the encoding of its messages, then carry out its effects."""
        work_before = self._meter()
        yield
        outgoing = []
        for effect in self._exchange.take_effects():
            frames = (
                self._exchange.encode_frames(self.now, effect) if isinstance(effect, SendToNode | SendReply) else []
            )
            outgoing.append((effect, frames))
        self._due_at = self._exchange.next_timer() or float("inf")
        self.coordinator_work += self._meter() - work_before
        for effect, frames in outgoing:
            match effect:
                case JournalRecord(rows):
                    self.counts["journal"] += sum(len(row.body or b"") for row in rows)
                case SendReply(_, _, reply) if reply.exit_code:
                    raise RuntimeError(reply.error)
                case SendToNode(node, _, message):
                    if isinstance(message, Desired):
                        self.counts.update(tables=1, desired=sum(len(payload) for _, payload in frames))
                    for frame in frames:
                        self._schedule(self.now + LATENCY_S, partial(self.deliver_to_agent, node, Received(*frame)))
