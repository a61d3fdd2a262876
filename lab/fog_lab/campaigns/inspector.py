"""What is observed while a schedule of a campaign runs, and its outcome."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from msgspec import Struct

from fog_common.runtime.checkpoints.record import Record, decoder_of
from fog_common.runtime.machine import Machine
from fog_common.wire.control.messages import Placement
from fog_learning.core.registry import method_of
from fog_sim.faults import Fault
from fog_sim.world import Simulation

MAX_BACKLOG: Final = 128
"""Letters and events that wait in one host."""
STORY_LINES: Final = 20
"""Of each host."""
CORE_LINES: Final = 60
"""Of the coordinator."""


class Played(Struct, frozen=True):
    """One schedule's run."""

    seed: int
    scenario: str
    faults: tuple[Fault, ...]
    state: str
    line: str
    wall_s: float
    """Virtual seconds."""
    whole: bool
    """Every round held every slot's update; with client sampling, of every slot that the seed chooses."""
    violations: tuple[str, ...]
    story: tuple[str, ...] = ()
    """Last stimuli of the coordinator and of the hosts, if there was a violation."""
    requests: tuple[int, int] = (0, 0)
    """(asked, answered) of a job that serves."""
    new_trees: int = 0
    """Times that an automatic tree has changed."""


class Inspector:
    """Observations while a job runs: the most that a host held, which updates were made durable and when, which rounds were shown as closed, and
    which invariants were broken."""

    def __init__(self, world: Simulation, job: str, max_bytes: int) -> None:
        self.world, self.job, self.max_bytes = world, job, max_bytes
        self.shown: dict[int, tuple[int, int]] = {}  # round -> (updates, examples)
        self.taken_back: dict[int, str] = {}
        self.durable: dict[tuple[int, int], float] = {}  # (slot, round) -> virtual seconds
        self.too_much: dict[str, str] = {}
        self.unsound: dict[str, str] = {}  # violation -> its text with the time
        self.given_up: dict[str, list[float]] = {}
        """Task -> times at which a node's table had it as gone, if the nodes move."""
        self.closed_at: dict[int, list[float]] = {0: [0.0]}
        """Round -> times of the server's checkpoints after it."""
        self.trees: set[object] = set()
        self.all_live = True
        """No table of the running job has lacked a task below the root."""
        self.on_machine: Callable[[str, Machine, Mapping[str, memoryview]], None] | None = None
        """Called for each Save that is not a copy: (task, its machine, the blobs on that disk)."""
        world.on_saved = self.saved
        for node in world.nodes.values():
            node.on_table = self.table

    def table(self, placement: Placement) -> None:
        if any(peer.live for peer in placement.tasks):
            self.all_live &= all(peer.live for peer in placement.tasks if peer.task != placement.root)
            self._note_gone(placement)

    def _note_gone(self, placement: Placement) -> None:
        if self.world.links.mobility is not None and any(peer.live for peer in placement.tasks):
            self.trees.add(placement.tree)
            for peer in placement.tasks:
                if not peer.live:
                    self.given_up.setdefault(peer.task, []).append(self.world.kernel.now)

    def left_out(self, history: Iterable[Mapping[str, Any]]) -> list[str]:
        """Updates that a round lacks, although their trainer was never given up while it was open."""
        return [
            f"round {number} lacks slot {slot}, whose trainer was live"
            for number, absent in ((record["round"], record["absent"]) for record in history)
            for slot in absent
            if not any(min(self.closed_at[number - 1]) - 1.0 <= at <= max(self.closed_at[number]) for at in self.given_up.get(f"trainer-{slot}", ()))
        ]

    def saved(self, node: str, record: Record, replica: bool) -> None:
        role, _, slot = record.task.partition("-")
        if role == "trainer" and not replica and record.label > 0:
            self.durable.setdefault((int(slot), record.label), self.world.kernel.now)
        if role == "server" and not replica:
            self.closed_at.setdefault(record.label, []).append(self.world.kernel.now)
        if self.on_machine is not None and not replica and record.machine:
            home = self.world.nodes[node]
            desired = home.workers[self.job].core.desired
            assert desired is not None
            kind = next(each.machine for each in method_of(self.world.prepared(desired).job).roles if each.name == record.role)
            self.on_machine(record.task, decoder_of(kind).decode(record.machine), home.disk.blobs[self.job])

    def second(self) -> None:
        core = self.world.coordinator.core
        for wrong in core.validate_state() if core is not None else ():
            self.unsound.setdefault(wrong, f"coordinator at {self.world.kernel.now:.1f} s: {wrong}")
        rounds = core.book[self.job].history.rounds if core is not None and self.job in core.book else {}
        for number, item in rounds.items():
            now = (item.record.updates, item.record.examples)
            if self.shown.setdefault(number, now) != now:
                self.taken_back[number] = f"round {number} was shown with (updates, examples) {self.shown[number]}, then with {now}"
        for node in self.world.nodes.values():
            for worker in node.workers.values():
                if worker.core.host is None:
                    continue
                host = worker.core.host
                self._note_gone(host.table.placement)
                held, waiting = host.refs.blobs.size_bytes, host.backlog
                for wrong in host.validate():
                    self.too_much[wrong] = f"{node.name}: {wrong}"
                if held > self.max_bytes or waiting > MAX_BACKLOG:
                    self.too_much[node.name] = f"{node.name} holds {held} B of blobs, {waiting} messages and events"

    def story(self) -> tuple[str, ...]:
        core = self.world.coordinator.core
        lines = core.story(self.job)[-CORE_LINES:] if core is not None and self.job in core.book else []
        hosts = [(node.name, worker.core.host) for node in self.world.nodes.values() for worker in node.workers.values()]
        heard = [f"{name} {line}" for name, host in hosts if host is not None for line in list(host.story())[-STORY_LINES:]]
        return (*(f"coordinator {line}" for line in lines), *heard)
