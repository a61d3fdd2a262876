"""What nodes and jobs report about differential privacy, and how that is worded for the user.

Each node keeps a ledger of the ε that its data sets have spent. A model's *lineage* is the model together with all
models from which it was trained further.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from fog_common.wire.types import (
    IdOrNone,
    Items,
    NonNegativeFloat,
    NonNegativeInt,
    PositiveRatio,
    Ratio,
    ShortStr,
    Text,
)

Unit = Literal["row", "node"]
"""What the guarantee protects: a single row of data, or all the data of one node."""
EPSILON_SPENT: Final = "epsilon_spent"
"""The name of the metric in which private training reports the ε that its job has spent on this node so far."""


class PrivacyLedgerState(Struct, frozen=True):
    """The privacy budget that all jobs together have spent on one data set of one node."""

    data: Text
    """The name of the data set."""
    unit: Unit
    epsilon_spent: NonNegativeFloat
    delta: Ratio
    jobs: NonNegativeInt = 0
    budget: NonNegativeFloat | None = None
    """The limit on ε in the node's policy."""
    problem: Text = ""
    """If not empty, why the ledger cannot be read. The other values then mean nothing."""

    @property
    def text(self) -> str:
        limit = "" if self.budget is None else f" of {self.budget:g}"
        if self.problem:
            return self.problem
        return (
            f"{self.data}: ε {self.epsilon_spent:.3g}{limit} spent per {self.unit} (δ {self.delta:g}), "
            f"by {self.jobs} job(s)"
        )


PrivacyLedgerStates = Items[PrivacyLedgerState]


NoiseSetting = tuple[Annotated[float, Meta(ge=1e-3, le=1e9)], PositiveRatio]
"""The (noise multiplier σ, sampling rate) of a training step with differential privacy."""
LINEAGE_ORDERS: Final = (*range(2, 17), 20, 24, 28, 32, 40, 48, 64, 96, 128, 192, 256)
"""The orders at which Rényi differential privacy (RDP) is tracked. A curve has one value for each. Model cards store
such curves, so the orders must not change.
"""
RdpCurve = Annotated[tuple[NonNegativeFloat, ...], Meta(min_length=len(LINEAGE_ORDERS), max_length=len(LINEAGE_ORDERS))]
ZERO_RDP: Final = (0.0,) * len(LINEAGE_ORDERS)
MAX_ANCESTORS: Final = 4
Ancestors = Annotated[tuple[ShortStr, ...], Meta(max_length=MAX_ANCESTORS)]


class LineageAccount(Struct, frozen=True, kw_only=True):
    """The privacy totals of a model's lineage, to which a job that starts from the model adds.

    `Lineage` is the guarantee that follows from them.
    """

    jobs: NonNegativeInt = 0
    """The number of jobs with differential privacy."""
    units: Annotated[tuple[Unit, ...], Meta(max_length=2)] = ()
    rdp: RdpCurve = ZERO_RDP
    """The Rényi curve of the jobs whose noise is known."""
    other_epsilon: NonNegativeFloat = 0.0
    """The sum of the ε limits of the jobs whose noise is unknown. `other_delta` is the sum of their δ."""
    other_delta: Ratio = 0.0
    unprotected: Ancestors = ()
    public: Ancestors = ()
    """`unprotected` and `public` are as in `Lineage`."""


class Lineage(Struct, frozen=True, kw_only=True):
    """The guarantee of a model together with all models from which it descends."""

    epsilon: NonNegativeFloat | None
    """An upper bound, in which each job counts with its whole limit. It is null if the jobs protect different units, as
    is `delta`.
    """
    delta: Ratio | None
    jobs: NonNegativeInt
    """The number of jobs with differential privacy, including this one."""
    unprotected: Ancestors = ()
    """The first four ancestors for whose rows there is no guarantee, each with the reason."""
    public: Ancestors = ()
    """The first four initial weights without a known history. The guarantee assumes that they have seen no protected
    rows.
    """

    def caveats(self, unit: Unit) -> list[str]:
        """Return the caveats that the user must read before the last job's own ε."""
        caveats: list[str] = []
        if self.unprotected:
            caveats.append(f"no guarantee for the rows seen by {_format_ancestors(self.unprotected)}")
        if self.epsilon is None:
            caveats.append(f"no ε for the {self.jobs} jobs of its lineage, since some protect rows and others nodes")
        elif self.jobs > 1:
            bound_text = (
                f"ε at most {self.epsilon:g} per {unit} (δ {self.delta or 0:g}) over the {self.jobs} "
                "private jobs of its lineage"
            )
            caveats.append(f"otherwise {bound_text}" if self.unprotected else bound_text)
        return caveats


def _format_ancestors(names: Ancestors) -> str:
    return ", ".join(names) + (" and maybe others" if len(names) == MAX_ANCESTORS else "")


class JobPrivacy(Struct, frozen=True):
    """How a job protects the nodes' data."""

    secure_aggregation: bool = False
    unit: Unit | None = None
    """What differential privacy protects. It is null without `privacy.dp`, as are the next three fields."""
    epsilon: NonNegativeFloat | None = None
    """The job's limit, which each node enforces."""
    epsilon_spent: NonNegativeFloat | None = None
    """The most that any node has reported."""
    delta: Ratio | None = None
    data: IdOrNone = ""
    """The protected data set, if each node has its own."""
    simulated: bool = False
    """The secrets behind the noise and the masks were derived from a seed, so they protect nothing."""
    lineage: Lineage | UnsetType = UNSET
    """The overall guarantee, for a job with differential privacy that starts from given weights. The other fields
    describe this job alone.
    """

    @property
    def text(self) -> str:
        parts: list[str] = []
        if self.secure_aggregation:
            parts.append("secure aggregation")
        if self.unit:
            parts.append(
                f"ε {self.epsilon_spent or 0:.3g} of {self.epsilon or 0:g} spent per {self.unit} (δ "
                f"{self.delta or 0:g})"
            )
        if self.simulated:
            parts.append("simulated from the seed, which protects nothing")
        job_text = "; ".join(parts)
        if not (self.lineage and self.unit):
            return job_text
        caveats = self.lineage.caveats(self.unit)
        clauses = [*caveats, f"this job: {job_text}" if caveats else job_text]
        if self.lineage.public:
            clauses.append(f"the weights {_format_ancestors(self.lineage.public)} count as public")
        return "; ".join(clauses)
