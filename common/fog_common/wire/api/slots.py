"""The part of a job's status that describes its slots.

A value is null or empty if it is unknown, or if the node withholds it. In field names, `rating` means an evaluation.
The primary metrics are those by which the job is judged. A peer is a node of a job without a server, such as gossip, in
which each node trains a model of its own.
"""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from fog_common.ids import Id
from fog_common.wire.control.personalised_models import MissingModelReason

PeerModelOutcome = Literal["averaged", "away", "silent", "refused", "untrained"]
"""What became of a peer's last model. `averaged` means that it is in the result, `away` that its node was offline, and
`silent` that it did not arrive in time. `refused` means that it did not fit the job's model or was not finite, and
`untrained` that the peer had not trained one.
"""


class SlotRounds(Struct, frozen=True, kw_only=True):
    """Counts of a job's closed rounds, by how one slot took part in them."""

    counted: int
    """The rounds whose model includes the slot's data."""
    unchosen: int
    """The rounds in which client sampling left the slot out."""
    missed: int
    """The rounds in which the slot was offline or late, failed, or was refused."""
    share: float
    """`counted` as a fraction of all three counts."""


class AdaptedEvaluation(Struct, frozen=True):
    """The job's first primary metric on a slot's held-out rows, after `steps` steps on its training rows."""

    steps: int
    rating: float


class PairMatrixInfo(Struct, frozen=True, kw_only=True):
    """A number from -1 to 1, such as a similarity, for each pair of nodes with data, as of one round."""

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
    """The number of training rows when the job began."""
    classes: dict[str, int] = {}
    """How many of `rows` each class has. Classes without rows are left out."""
    rounds: SlotRounds | None = None
    rating: float | None = None
    """The job's first primary metric on the slot's held-out rows, for the model of `rated_round`."""
    rated_round: int | None = None
    held_out: bool = False
    """Whether the job's key `adaptation.held_out` keeps the whole slot out of training, not just some of its rows."""
    adapted: tuple[AdaptedEvaluation, ...] = ()
    """The evaluations of the last round's model after local fine-tuning, in a job with `adaptation`."""
    model: str = ""
    """In a job whose nodes train different architectures, the slot's entry in the job's section `models`; '' for the
    job's main model.
    """


class NodeEvaluations(Struct, frozen=True, kw_only=True):
    """The latest value of the job's first primary metric on each node's own held-out rows."""

    name: str
    worst: float
    worst_node: str
    median: float
    best: float
    best_node: str
    nodes: dict[str, float]
    """The value of each node, the worst first."""


class EvaluatedPeer(Struct, frozen=True, kw_only=True):
    """The one peer whose model a round has evaluated."""

    slot: int
    node: str
    """The node that has the slot now."""
    round: int
    """The last round in which the peer had trained that model."""


class PeerModelInfo(Struct, frozen=True, kw_only=True):
    """For a result that is the mean of the peers' last models, `part` says what became of one peer's model."""

    slot: int
    node: str
    part: PeerModelOutcome


class PersonalisedModelInfo(Struct, frozen=True, kw_only=True):
    slot: int
    node: Id
    digest: str = ""
    """The digest of the stored file with the node's personalised tensors. It is empty if the result lacks them."""
    lack: MissingModelReason | None = None
    """Why the result lacks the node's model."""
