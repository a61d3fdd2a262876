"""The gate of anomaly models: a new version must catch the confirmed faults that the old one catches."""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence

from msgspec import Struct

from fog_common.ids import Id
from fog_common.wire.serving.monitoring import FaultTest
from fog_common.wire.types import MAX_FLEET_ITEMS, FleetItems, NonNegativeInt, Text

ConfirmedFaults = Mapping[tuple[str, int], str]
"""The machine of each, by its node and its alarm."""


class Obstacle(Struct, frozen=True):
    """A fault that has not passed. Its test stays `pending` while it is out of reach."""

    node: Id
    machine: Text
    """It is empty if the coordinator knows no such fault of this node."""
    test: FaultTest


Obstacles = FleetItems[Obstacle]


class FaultGate(Struct, omit_defaults=True):
    passed: NonNegativeInt = 0
    untested_nodes: FleetItems[Id] = ()
    obstacles: Obstacles = ()
    """It is empty until all canaries have finished."""
    held: Obstacles = ()
    """The faults for whose sake a machine keeps its baseline."""
    requested_version: NonNegativeInt = 0
    """The version that has lost those. The rollout goes on with a copy of it."""
    holding_problem: Text = ""
    """Why no machine can be held back alone."""

    @property
    def lost(self) -> list[Obstacle]:
        return [each for each in self.obstacles if each.test.result == "lost"]

    @property
    def needs_person(self) -> bool:
        return bool(self.holding_problem if self.lost else self.obstacles)

    def follow(
        self, canaries: Mapping[str, Sequence[FaultTest] | None], confirmed: ConfirmedFaults, waived: Container[int]
    ) -> bool:
        """Take each canary's tests, or None if it has not begun. Return whether the version has passed."""
        tests = {(node, alarm): FaultTest(alarm, "pending") for node, alarm in confirmed}
        tests |= {(node, test.alarm): test for node, own in canaries.items() for test in own or ()}
        self.passed = sum(test.result == "passed" for test in tests.values())
        self.untested_nodes = tuple(
            node for node, own in canaries.items() if own is None or any(test.result == "pending" for test in own)
        )
        obstacles = (
            Obstacle(node, confirmed.get((node, alarm), ""), test)
            for (node, alarm), test in sorted(tests.items())
            if test.result == "lost" or (test.result != "passed" and alarm not in waived)
        )
        self.obstacles = () if self.untested_nodes else tuple(obstacles)[:MAX_FLEET_ITEMS]
        return not (self.untested_nodes or self.obstacles)
