"""Parts of the descriptor of every method whose rows may move."""

from __future__ import annotations

from typing import Final

from fog_learning.core.method import Headline
from fog_learning.core.op_table import rows
from fog_learning.protocols.offload.movement.messages import Flows, RowParcel, RowReport, Used

MESSAGES: Final = (RowParcel, Used, RowReport, Flows)
OPS: Final = rows("receive_rows", "check_rows", "train_interval", "plan_rows")
COST: Final = Headline("cost", "cost of the rows in a round", better="less")
