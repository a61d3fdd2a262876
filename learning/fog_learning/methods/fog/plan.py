"""The settings of the method `fog` (the `method` section of a job file), and which blocks each round averages.

The members average through the head (`vertical`), or among themselves in several iterations, called turns (`d2d`,
device-to-device). A *block* is a named group of the model's layers, whereas a *layer* here is a level of the tree.
`theorem3` is the greedy rule of Tu et al. 2020 for moving examples between nodes.
"""

from __future__ import annotations

from typing import Literal

from msgspec import Struct, field

from fog_common.wire.types import PositiveRatio
from fog_learning.core.round_settings import INITIAL_AUTO_STEPS, OptimizerSettings
from fog_learning.job.sections import MAX_NODES, BlockName, Count, NonNegative
from fog_learning.protocols.consensus.settings import Consensus
from fog_learning.protocols.offload.movement.descriptor import Movement, PlanningMethod
from fog_learning.protocols.tree.mode_choice import LinkCosts, Objective


class Plan(OptimizerSettings, omit_defaults=True):
    mode: Literal["vertical", "d2d", "auto"] = "auto"
    """How a cluster averages. With `vertical`, every member sends its update to the cluster head. With `d2d`, the
    members average among themselves by consensus, and the head fetches one result. `auto` chooses for each cluster and
    round, using `objective` and `costs`. With `topology: auto` it means `vertical`, for which the tree is chosen.
    """
    local_steps: Count | Literal["auto"] = 10
    """The number of optimiser steps that each trainer takes in a round. With `movement`, this is the number of time
    intervals in a round, in each of which new examples arrive. With `auto`, the root chooses the number for each round.
    """
    prox_mu: NonNegative = 0.0
    """The weight of FedProx's proximal term in the local loss. 0 turns it off."""
    consensus: Consensus = Consensus()
    """How the members of a cluster average among themselves in `d2d` mode: the graph of their links, and the number of
    turns.
    """
    uplink: Literal["sample", "diversity"] = "sample"
    """How the result of a consensus reaches the head. With `sample`, one member, chosen at random, sends all of it.
    With `diversity`, each member sends a different slice.
    """
    downlink: Literal["relay", "direct"] = "relay"
    """How new weights reach the members. With `direct`, the head sends them to each member. With `relay`, members get
    them from a neighbour where possible: in `d2d` mode all members but one do, and in `vertical` mode those that join
    during a round.
    """
    clusters: PositiveRatio = 1.0
    """The fraction of the clusters under each parent that take part in a round. Trainers directly under the parent
    always take part.
    """
    period: Count | list[Count] = 1
    """The number of sub-rounds, which are rounds within one cluster, that its head runs for each round of its parent.
    Give one number for all layers, or a list that starts with the lowest layer. Layers beyond its end use 1.
    """
    deep: list[BlockName] = []  # noqa: RUF012 - msgspec copies it
    """Blocks that are averaged only every `deep_every` rounds of the root, and in the last round. In between, they stay
    on the trainers and are not sent.
    """
    deep_every: Count = 1
    """The number of the root's rounds between averages of the `deep` blocks."""
    movement: PlanningMethod | Movement | None = None
    """With `data.arrive`, moves examples within each of the lowest clusters to the nodes where processing them costs
    least. Give `none`, `theorem3` or `optimal`, or a section with `way` and its parameters.
    """
    absent_s: NonNegative = 30.0
    """How many seconds a round waits for a lost cluster head to be replaced, before it closes without that cluster."""
    costs: LinkCosts = LinkCosts()
    """For `mode: auto` and `topology: auto`, the rates, latencies and energy of the links. The defaults describe an LTE
    uplink and WiFi between neighbours. Where the members' uplinks are measured or configured, those figures replace the
    `up_` keys. Links between neighbours are never measured, so set the `d2d_` keys if yours are not WiFi.
    """
    objective: Objective = "energy"
    """For `mode: auto`, the cost of a round to minimise: the members' `energy`, the `latency`, or the bytes on the
    `uplink`.
    """
    compressed: Literal["all", "upper", "root"] = "all"
    """With `compression`, the clusters whose links are compressed: `all` of them, the `upper` ones above the lowest
    layer, or only the cluster of the `root`. A compressed cluster always averages in `vertical` mode.
    """

    @property
    def initial_local_steps(self) -> int:
        """The value of `local_steps` or, with `auto`, the number of steps in the first round."""
        return INITIAL_AUTO_STEPS if self.local_steps == "auto" else self.local_steps

    @property
    def uncompressed_layers(self) -> int:
        """The number of layers of inner nodes, counted from the lowest, whose clusters are not compressed."""
        # MAX_NODES stands for all layers, since no tree is deeper than that.
        return {"all": 0, "upper": 1, "root": MAX_NODES}[self.compressed]

    @property
    def movement_settings(self) -> Movement | None:
        return None if self.movement is None else Movement.from_setting(self.movement)

    def period_of_layer(self, layer: int) -> int:
        """Return how many sub-rounds a head in this layer runs for each round of its parent. Layer 1 is the lowest."""
        if isinstance(self.period, int):
            return self.period
        return self.period[layer - 1] if layer <= len(self.period) else 1

    @property
    def has_subrounds(self) -> bool:
        """Whether some layer runs more than one sub-round for each round of its parent."""
        return self.period > 1 if isinstance(self.period, int) else any(period > 1 for period in self.period)


class BlockSchedule(Struct, frozen=True):
    """Says which blocks of the model a round averages.

    This depends only on the root's round, so it is the same in every layer and every sub-round. A *full round* averages
    all blocks, and the other rounds leave out the `deep` ones.
    """

    deep: tuple[str, ...] = ()
    deep_every: int = field(default=1, name="every")
    rounds: int = 1

    def is_full_round(self, root_round: int) -> bool:
        """Whether this round of the root averages all blocks."""
        return not self.deep or root_round % self.deep_every == 0 or root_round >= self.rounds

    def last_full_round_before(self, root_round: int) -> int:
        """Return the last full round before this one, or 0 if there is none. It last averaged the deep blocks."""
        previous_round = root_round - 1
        if not self.deep:
            return previous_round
        return previous_round // self.deep_every * self.deep_every

    def excluded_blocks(self, root_round: int) -> str:
        """Return the comma-separated names of the blocks that this round leaves out."""
        return "" if self.is_full_round(root_round) else ",".join(self.deep)
