"""A canary's comparison of two versions on requests that have had their answer, within a share of the time."""

from __future__ import annotations

import math
from typing import Final

from msgspec import Struct, field

from fog_common.runtime.machine import RunOn
from fog_common.wire.serving import ShadowCounts
from fog_learning.methods.serve.backlog import Admitted, RequestQueue
from fog_learning.methods.serve.plan import Plan
from fog_learning.methods.serve.versions import RunningVersion
from fog_learning.serving.inference.ops import ShadowResult, ShadowTrial

COPIES: Final = 256
COPIES_BYTES: Final = 4 << 20
"""Of requests that wait for the budget, so that a burst counts, too. A single one may be larger."""
TIMES: Final = 1000
"""The p95s are of so many newest requests."""


class Shadowing(Struct):
    """Of one attempt."""

    attempt: int = 0
    pair: tuple[RunningVersion, RunningVersion] | None = None
    """(active, standby); None: nothing is shadowed now."""
    copies: RequestQueue = field(default_factory=RequestQueue)
    requests: int = 0
    agreed: float = 0.0
    """A request counts by the share of its rows, or long requests would hardly ever agree."""
    active_errors: int = 0
    standby_errors: int = 0
    skipped: int = 0
    active_s: list[float] = []
    standby_s: list[float] = []

    def compare(self, pair: tuple[RunningVersion, RunningVersion] | None) -> None:
        if pair != self.pair:
            self.pair, self.copies = pair, RequestQueue()

    def offer(self, admitted: Admitted) -> None:
        if self.pair is None or admitted.runner != self.pair[0]:
            return
        copies = self.copies
        if copies.waiting and (len(copies.waiting) >= COPIES or copies.size_bytes + admitted.size_bytes > COPIES_BYTES):
            self.skipped += 1
        else:
            copies.add(admitted)

    def begin(self, plan: Plan) -> RunOn:
        """The op for the oldest copy."""
        assert self.pair is not None
        (active, standby), (copy,) = self.pair, self.copies.take([0])
        assert active.session is not None and standby.session is not None
        return RunOn(
            "shadow",
            {"active": active.session, "standby": standby.session},
            ("shadow", self.attempt),
            {"flops": 2 * copy.rows * (active.flops + standby.flops)},
            argument=ShadowTrial(copy.request.inputs, plan.agree_by, plan.rtol, plan.atol, standby_first=self.requests % 2 == 1),
            aside=True,
        )

    def count(self, result: ShadowResult) -> None:
        self.requests += 1
        self.agreed += result.agreed
        self.active_errors += result.active_s is None
        self.standby_errors += result.standby_s is None
        if result.active_s is not None and result.standby_s is not None:
            self.active_s.append(result.active_s)
            self.standby_s.append(result.standby_s)
            del self.active_s[:-TIMES], self.standby_s[:-TIMES]

    def counts(self) -> ShadowCounts:
        return ShadowCounts(
            self.requests, int(self.agreed), self.active_errors, self.standby_errors, _p95(self.active_s), _p95(self.standby_s), self.skipped
        )


def _p95(seconds: list[float]) -> float:
    return sorted(seconds)[math.ceil(0.95 * len(seconds)) - 1] if seconds else 0.0
