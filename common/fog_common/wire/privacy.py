"""What nodes and jobs report of differential privacy."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from fog_common.wire.types import FEW, Amount, IdOrNone, Ratio, Text, Whole

Unit = Literal["row", "node"]
EPSILON_SPENT: Final = "epsilon_spent"
"""Among the numbers of a private training op: what its job has spent on this node so far."""


class LedgerState(Struct, frozen=True):
    """What all private jobs together have spent of one data set on one node."""

    data: Text
    unit: Unit
    epsilon_spent: Amount
    delta: Ratio
    jobs: Whole = 0
    budget: Amount | None = None
    """The limit on ε in the node's policy."""
    problem: Text = ""
    """Not '': the ledger cannot be read, so the figures mean nothing."""

    @property
    def text(self) -> str:
        limit = "" if self.budget is None else f" of {self.budget:g}"
        return self.problem or f"{self.data}: ε {self.epsilon_spent:.3g}{limit} spent per {self.unit} (δ {self.delta:g}), by {self.jobs} job(s)"


LedgerStates = Annotated[tuple[LedgerState, ...], Meta(max_length=FEW)]


class JobPrivacy(Struct, frozen=True):
    """How a job protects the nodes' data."""

    secure_aggregation: bool = False
    unit: Unit | None = None
    """What differential privacy protects. It is null without `privacy.dp`, as are the next three fields."""
    epsilon: Amount | None = None
    """The job's limit, which each node enforces."""
    epsilon_spent: Amount | None = None
    """The most that any node has reported."""
    delta: Ratio | None = None
    data: IdOrNone = ""
    """The protected data set, if each node has its own."""
    simulated: bool = False
    """The secrets followed from a seed, so they protect nothing."""

    @property
    def text(self) -> str:
        dp = [f"ε {self.epsilon_spent or 0:.3g} of {self.epsilon or 0:g} spent per {self.unit} (δ {self.delta or 0:g})"] if self.unit else []
        return "; ".join(
            [*["secure aggregation"] * self.secure_aggregation, *dp, *["simulated from the seed, which protects nothing"] * self.simulated]
        )
