"""Small updates of a large round are added in batches, because the fixed cost of an op exceeds that of adding one of them. Pure.

A batch is added whole or not at all. If it fails, its updates are added one by one, so that only the bad ones are refused, each with its reason.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from msgspec import Struct, field

from fog_common.runtime.machine import Blob, Command, Run

BATCH: Final = 32
"""Updates of a batch. A round of at most twice as many has no batches."""
SMALL_BYTES: Final = 256 * 1024
"""Size of the largest update that waits for others."""


class UpdateBatches(Struct):
    """Takes the Runs of `commands.take`, whose tags are (name, round, index of the update, …). A batch has these three of its first update."""

    held: list[Run] = field(default_factory=list)
    running: dict[int, list[Run]] = field(default_factory=dict)
    """Index in the tag of a running op -> the Runs that it stands for."""

    @property
    def busy(self) -> bool:
        """Some updates are neither added nor refused, so that the round cannot close."""
        return bool(self.held or self.running)

    def add(self, run: Run, members: int) -> list[Command]:
        """The ops to be run now. members: tasks that take part in the round."""
        update = run.refs["add"]
        if members <= 2 * BATCH or run.op != "accumulate" or not isinstance(update, Blob) or update.size > SMALL_BYTES:
            return [run]
        self.held.append(run)
        return self._begin() if len(self.held) >= BATCH else []

    def flush(self) -> list[Command]:
        """The round is due to close: add the rest, once the running ops have ended."""
        return self._begin() if self.held and not self.running else []

    def ended(self, index: int) -> bool:
        """The op with this index has ended; returns whether it was the last one running."""
        return self.running.pop(index, None) is not None and not self.running

    def singly(self, index: int) -> list[Command]:
        """The batch with this index has failed."""
        runs = self.running.pop(index, [])
        self.running |= {int(run.tag[2]): [run] for run in runs}
        return [*runs]

    def _begin(self) -> list[Command]:
        runs, self.held = self.held, []
        first = runs[0]
        self.running[int(first.tag[2])] = runs
        refs = {"sum": first.refs["sum"], "like": first.refs["like"], **{f"add{i}": run.refs["add"] for i, run in enumerate(runs)}}
        numbers = {"updates": len(runs), "without": first.numbers["without"], **{f"n{i}": run.numbers["n"] for i, run in enumerate(runs)}}
        return [Run("accumulate_all", refs, first.tag[:3], numbers, first.into)]


def add_each(accumulate: Callable[..., tuple[Mapping[str, Any], Any]], total: Any, inputs: Mapping[str, Any], numbers: Mapping[str, Any]) -> Any:
    """For a backend: `total` with the updates of a batch. accumulate: that op, as a function of inputs and numbers."""
    for i in range(int(numbers["updates"])):
        one = {"sum": total, "add": inputs[f"add{i}"], "like": inputs["like"]}
        total = accumulate(one, {"n": numbers[f"n{i}"], "without": numbers["without"]})[0]["sum"]
    return total
