"""Defines the method `split`: split learning on vertically divided data (Vepakomma et al. 2018).

Several sources, the nodes with data, see different features of the same examples. Each source runs the model's first
blocks of layers, and the first shared block takes their concatenated outputs. That block's input width depends on the
number of sources, so this number cannot change. The protocol and its ops are those of `fog_learning.methods.vertical`,
where the role that joins the outputs is called the junction.
"""

from __future__ import annotations

from msgspec.structs import replace

from fog_common.compat.backports import Self
from fog_learning.core.method import EVALUATION_METRICS, LOSS, Method, Segments
from fog_learning.methods.vertical.costs import junction_extra_flops, requirements, traffic
from fog_learning.methods.vertical.op_table import OPS
from fog_learning.methods.vertical.settings import (
    MESSAGES,
    REFUSALS,
    JointSettings,
    build,
    check,
    cut_points,
    ineffective_keys,
    parameter_shapes,
    preflight,
    roles,
)


class Plan(JointSettings, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Keys of the job file's `method` section."""

    before: int | str = -1
    """The first block of the shared part, which receives the sources' concatenated features. Give its name or its
    number from 0. `-1` is the last block. With `auto`, placement chooses the block from the speeds of nodes and links.
    """

    @property
    def first_shared_block(self) -> int | str:
        return self.before

    @property
    def first_shared_block_key(self) -> str:
        return "before"

    def with_first_shared_block(self, block: int) -> Self:
        return replace(self, before=block)


METHOD = Method(
    name="split",
    title="Split learning on the concatenated features of several sources",
    source="Vepakomma et al. 2018, Split Learning for Health, section 2, vertically partitioned data",
    plan=Plan,
    roles=roles(),
    messages=MESSAGES,
    ops=OPS,
    root="junction",  # the role whose checkpoints make a round final
    build=build,
    sections=("data", "train", "evaluation"),  # the sections of the job file that it reads
    headline=(EVALUATION_METRICS, LOSS),  # the primary metrics, which users follow
    check=check,
    idle=ineffective_keys,
    preflight=preflight,  # checks the model on each node before the job starts
    demands=requirements,  # the resources that it needs, by which the coordinator chooses nodes
    traffic=traffic,
    # How the model is cut into the parts that the roles compute. "before" is the key that names the cut.
    segments=Segments("before", cut_points, junction_extra_flops, parameter_shapes),
    lockstep=True,  # all nodes advance together, and roll back together
    branches=True,  # each source has its own copy of the first blocks
    refuses=REFUSALS,  # the unsupported features, each with its reason
)
