"""Defines the method `fpl`: flexible parallel learning (Malandrino and Chiasserini 2021).

It is a form of vertical federated learning. Several sources, the nodes with data, see the same examples, and a layer
learns how to weigh them. Each source runs its own copy of the model's first blocks of layers, called its branch. The
junction layer is fully connected, from the features of all sources to the input of the next block. The features of an
absent source count as 0. The protocol and its ops are those of `fog_learning.methods.vertical`.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta
from msgspec.structs import replace

from fog_common.compat.backports import Self
from fog_common.wire.types import StrictStruct
from fog_learning.core.op_table import op_from_function
from fog_learning.methods.vertical.descriptor import vertical_method
from fog_learning.methods.vertical.settings import JointSettings


class JunctionLayer(StrictStruct):
    before: int | str = -1
    """The block that follows the junction layer, by name or by number from 0. `-1` is the last block. With `auto`,
    placement chooses the block from the speeds of nodes and links.
    """
    init: Literal["average", "random", "first"] = "average"
    """The layer's initial weights. With `average`, it starts by averaging the sources' features, and with `first` by
    passing on those of the first source. `random` initialises it like any fully connected layer.
    """


class Plan(JointSettings, kw_only=True):
    """Keys of the job file's `method` section."""

    junction: JunctionLayer = JunctionLayer()
    """The junction layer, which joins the sources' features: its position (`before`) and its initial weights (`init`).
    """
    share_branches_every: Annotated[int, Meta(ge=0)] = 0
    """Averages the parameters of the sources' branches at intervals of this many steps. With 0, each source keeps its
    own.
    """

    @property
    def first_shared_block(self) -> int | str:
        """The first block after the branches, of which there is one copy for all sources."""
        return self.junction.before

    @property
    def first_shared_block_key(self) -> str:
        return "junction.before"

    def with_first_shared_block(self, block: int) -> Self:
        return replace(self, junction=replace(self.junction, before=block))

    @property
    def average_branches_every(self) -> int:
        return self.share_branches_every

    @property
    def junction_init(self) -> str:
        return self.junction.init


METHOD = vertical_method(
    "fpl",
    "Flexible parallel learning: branches on the sources, joined by a junction layer",
    "Malandrino and Chiasserini 2021, Flexible Parallel Learning in Edge Scenarios, section II",
    Plan,
    op_from_function("methods.fcddt.ops.training:split_mean", "split"),  # averages the branches
    op_from_function("methods.vertical.ops.training:resize_junction", "split"),
)
