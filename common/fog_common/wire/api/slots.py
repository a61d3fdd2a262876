"""The data slots of a job in its status. A value is null or empty where it is unknown, or its node withholds it."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from fog_common.ids import Id
from fog_common.wire.control.personalised_models import MissingModelReason

PeerModelOutcome = Literal["averaged", "away", "silent", "refused", "untrained"]
"""What became of a peer's last model: it is in the result; its node was offline; it did not come in time; it did not fit the job's model or was not
finite; the peer had no model that it had trained."""


class SlotRounds(Struct, frozen=True, kw_only=True):
    """The closed rounds of a job by the part that one slot had in them."""

    counted: int
    """The round's model has its data."""
    unchosen: int
    """Client sampling left it out."""
    missed: int
    """It was away, late, failed or was refused."""
    share: float
    """`counted` as a part of all three, 0 to 1."""


class AdaptedEvaluation(Struct, frozen=True):
    """The job's first headline number on a slot's held-out rows, after so many steps on its training rows."""

    steps: int
    rating: float


class PairMatrixInfo(Struct, frozen=True, kw_only=True):
    """A number from -1 to 1 for each pair of nodes with data, as of one round."""

    title: str
    round: int
    nodes: tuple[str, ...]
    """In the order of their slots."""
    values: tuple[tuple[float, ...], ...]
    """A symmetric matrix in that order, rounded to hundredths."""


class SlotInfo(Struct, frozen=True, kw_only=True):
    slot: int
    node: str
    """The node that has the slot now."""
    rows: int | None = None
    """Training rows when it began."""
    classes: dict[str, int] = {}
    """Class -> its part of `rows`, without classes that have none."""
    rounds: SlotRounds | None = None
    rating: float | None = None
    """The job's first headline number on the slot's held-out rows, for the model of `rated_round`."""
    rated_round: int | None = None
    held_out: bool = False
    """`adaptation.held_out` keeps it from training."""
    adapted: tuple[AdaptedEvaluation, ...] = ()
    """Of the last round's model, in a job with `adaptation`."""
    model: str = ""
    """Its group in the job's section `models`; '' for the job's model."""


class NodeEvaluations(Struct, frozen=True, kw_only=True):
    """The job's first headline number on each node's own held-out rows, by its newest rating."""

    name: str
    worst: float
    worst_node: str
    median: float
    best: float
    best_node: str
    nodes: dict[str, float]
    """By name, the worst first."""


class EvaluatedPeer(Struct, frozen=True, kw_only=True):
    """The one peer whose model a round has evaluated."""

    slot: int
    node: str
    """The node that has the slot now."""
    round: int
    """The last round in which the peer had trained that model."""


class PeerModelInfo(Struct, frozen=True, kw_only=True):
    """A peer's part in a result that is the mean of the peers' last models."""

    slot: int
    node: str
    part: PeerModelOutcome


class PersonalisedModelInfo(Struct, frozen=True, kw_only=True):
    slot: int
    node: Id
    digest: str = ""
    """Of the stored file with the node's own tensors; '' if the result lacks them …"""
    lack: MissingModelReason | None = None
    """… and why."""
