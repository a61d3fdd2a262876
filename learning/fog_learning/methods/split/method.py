"""Defines the method `split`: split learning on vertically divided data (Vepakomma et al. 2018).

Several sources, the nodes with data, see different features of the same examples. Each source runs the model's first
blocks of layers, and the first shared block takes their concatenated outputs. That block's input width depends on the
number of sources, so this number cannot change. The protocol and its ops are those of `fog_learning.methods.vertical`,
where the role that joins the outputs is called the junction.
"""

from __future__ import annotations

from msgspec.structs import replace

from fog_common.compat.backports import Self
from fog_learning.methods.vertical.descriptor import vertical_method
from fog_learning.methods.vertical.settings import JointSettings


class Plan(JointSettings, kw_only=True):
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


METHOD = vertical_method(
    "split",
    "Split learning on the concatenated features of several sources",
    "Vepakomma et al. 2018, Split Learning for Health, section 2, vertically partitioned data",
    Plan,
)
