"""The book of a job with asynchronous rounds: the real plain ops on a small model, and a training that depends on slot, turn and weights."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import numpy as np

from fog_learning.backend.arrays import run_plain
from fog_learning.backend.standin import StandinBackend, examples
from fog_learning.job.asynchrony import Asynchrony
from fog_learning.methods import method_of
from fog_learning.ops.arrays import Arrays
from fog_sim.campaign.books import Verdict
from fog_sim.replay import replay

VALUES: Final = 256


class BufferBook(StandinBackend):
    violations: tuple[str, ...] = ()
    untrained: frozenset[str] = frozenset()

    def first_arrays(self) -> Arrays:
        return Arrays({"w": np.zeros(VALUES, np.float32)})

    def dtype_of(self, name: str) -> np.dtype[Any]:
        return np.dtype(np.float32)

    def count_rows(self, slot: int) -> int:
        return examples(slot)

    def run(self, op: str, task: str, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, float]]:
        if op == "evaluate":
            return {}, {"accuracy": 0.5, "loss": 1.0, "examples": 100.0}
        if op != "train":
            return run_plain(self, method_of(self.job).op(op), task, inputs, numbers)
        slot, old = int(numbers["slot"]), inputs["weights"]["w"]
        goal = np.random.default_rng([slot, int(numbers["round"])]).standard_normal(VALUES, np.float32)
        return {"weights": Arrays({"w": old + (goal - old) / 16})}, {"examples": float(examples(slot)), "loss": 1.0}

    @staticmethod
    def encode(value: Any) -> bytearray:
        return Arrays.encode(value)

    def decode(self, content: bytes | bytearray | memoryview) -> Any:
        return Arrays.decode(content)

    def verify(self, status: Mapping[str, Any], weights: bytes, slots: Iterable[int]) -> Verdict:
        """Compare a finished job with the replay of its history. status: as fogctl prints it."""
        assert self.job.rounds is not None
        orders = [record["order"] for record in status["history"]]
        violations = list(miscounted(self.job.rounds, orders))
        if not violations and self.encode(replay(self.job, self, orders)) != weights:
            violations.append("the final weights are not those of the order that the history names")
        return Verdict(violations, all(len(order) == self.job.rounds.buffer for order in orders), frozenset())


def miscounted(settings: Asynchrony, orders: Sequence[Sequence[Sequence[int]]]) -> Iterator[str]:
    """Violations of: a slot's turns count in order and once, each from a model that holds the one before; a turn is left out only if it can have
    been too stale; no update is. orders: of round 1, 2 …"""
    last: dict[int, tuple[int, int]] = {}  # slot -> (turn, round in which it counted)
    most = len(orders) if settings.max_staleness is None else settings.max_staleness
    for number, order in enumerate(orders, 1):
        if not 0 < len(order) <= settings.buffer:
            yield f"round {number} has {len(order)} updates"
        for slot, turn, base in order:
            before, counted_in = last.get(slot, (0, 0))
            if turn <= before or base < counted_in:
                yield f"round {number}: turn {turn} of slot {slot} from version {base} counts after turn {before} in round {counted_in}"
            elif base - counted_in < (turn - before - 1) * (most + 1):
                yield f"round {number}: slot {slot} has lost an update between its turns {before} and {turn}"
            if not 0 <= number - 1 - base <= most:
                yield f"round {number}: the update of slot {slot} is of version {base}"
            last[slot] = (turn, number)
