"""`contributions` at a root: the op that values a round's updates, and the numbers for the round's record. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import UNSET, Struct, UnsetType, field
from msgspec.structs import replace

from fog_common.runtime.machine import Command, Numbers, Ref
from fog_learning.core.source_contributions import GAIN, MOST, POOLED
from fog_learning.job.aggregation import Aggregation
from fog_learning.job.contributions import Contributions
from fog_learning.job.sections import JobFile
from fog_learning.strategies.commands import merge


class Valuation(Struct):
    section: Contributions
    rules: Aggregation
    rows: list[dict[int, int]] = field(default_factory=list)
    """Slot -> examples, of each update that is being valued."""
    values: Numbers = field(default_factory=dict)
    """The numbers of the op."""

    @classmethod
    def of(cls, job: JobFile) -> Valuation | UnsetType:
        return cls(job.valuation, job.root_averaging) if job.valuation else UNSET

    def begin(self, number: int, weights: Ref, updates: Sequence[tuple[Ref, dict[int, int]]], examples: Sequence[int] = ()) -> list[Command]:
        """Return the op, with the tag ("valued", number), if this round is due.

        weights: with which it began. updates: (model, examples by slot). examples: the weight of each update, if not that of its slots.
        """
        self.rows, self.values = [], {}
        if (number - 1) % self.section.every or not 0 < sum(len(rows) for _, rows in updates) <= MOST:
            return []
        self.rows = [rows for _, rows in updates]
        weighted = zip((model for model, _ in updates), examples or [sum(rows.values()) for rows in self.rows], strict=True)
        run = merge(self.rules, list(weighted), weights, None, ("valued", number))
        return [replace(run, op="value_updates", numbers={**run.numbers, "round": number, "evaluations": self.section.evaluations(len(updates))})]

    def take(self) -> Numbers:
        """Return the slots' gains. Those of one cluster share its value by their examples."""
        numbers: Numbers = {}
        for index, rows in enumerate(self.rows):
            if (value := self.values.get(f"value{index}")) is not None:
                numbers |= {f"{GAIN}{slot}": value * count / sum(rows.values()) for slot, count in rows.items()}
                numbers |= {f"{POOLED}{slot}": 1.0 for slot in rows if len(rows) > 1}
        self.rows, self.values = [], {}
        return numbers
