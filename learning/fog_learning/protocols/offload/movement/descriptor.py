"""What a training method declares to support network-aware learning (Tu et al. 2020).

This module has the job key `method.movement`, its checks, and the messages and ops that the method needs.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Final, Literal

from msgspec import Meta

from fog_common.errors import ConfigError
from fog_common.wire.types import StrictStruct
from fog_learning.core.method import PrimaryMetric
from fog_learning.core.op_table import ops_named
from fog_learning.job.ineffective_keys import IneffectiveKeys
from fog_learning.job.objectives import Prices
from fog_learning.job.sections import Count, JobFile, Positive
from fog_learning.protocols.offload.movement.messages import FlowPlan, RowReport, RowsUsed, RowTransfer
from fog_learning.protocols.offload.movement.planner import FlowPlanner
from fog_learning.protocols.offload.movement.row_queue import RowQueue

PlanningMethod = Literal["none", "theorem3", "optimal"]
""""theorem3" is the closed-form plan of Theorem 3 in Tu et al. 2020."""


class Movement(StrictStruct, kw_only=True):
    """The key `method.movement`. Giving only the value of `way` leaves the other keys at their defaults."""

    way: PlanningMethod = "optimal"
    """How the plan is made. With `none`, each node processes the examples that arrive there. `theorem3` gives each
    example its cheapest option, ignoring the capacities of nodes and links. `optimal` finds the cheapest plan within
    those capacities.
    """
    error_cost: Literal["linear", "sqrt"] = "linear"
    """How lost accuracy is priced. With `linear`, each discarded example costs `discard`. With `sqrt`, a node that
    processes G examples in an interval costs `discard / sqrt(G + 1)`.
    """
    discard: Positive = 2.0
    """The cost of discarding an example, as a multiple of the mean cost of processing one."""
    load: Annotated[float, Meta(ge=1)] = 1.5
    """The largest number of examples that a node processes in an interval, as a multiple of its share if all examples
    were divided in proportion to speed.
    """
    prices: Prices = Prices()
    """The prices of a second, a joule and a megabyte. With the defaults, all costs are in seconds."""
    window: Count = 1
    """The number of rounds between one plan and the next."""

    @classmethod
    def from_setting(cls, setting: PlanningMethod | Movement) -> Movement:
        return setting if isinstance(setting, Movement) else cls(way=setting)

    @property
    def planner_count(self) -> int:
        """The number of planner tasks that the job needs."""
        return int(self.way != "none")

    def ineffective_keys(self) -> Iterator[IneffectiveKeys]:
        """Yield the keys that have no effect with this `way`, as (section, keys, reason, remedy), to warn the user."""
        if self.way == "none":
            yield IneffectiveKeys(
                "method.movement",
                ("error_cost", "discard", "load", "window"),
                "way: none makes no plan",
                "set way: optimal",
            )
        if self.way == "theorem3":
            yield IneffectiveKeys(
                "method.movement", ("load",), "way: theorem3 ignores the capacities of nodes", "set way: optimal"
            )

    def build_planner(self, intervals: int) -> FlowPlanner:
        return FlowPlanner(self.way, self.error_cost, self.discard, self.load, self.prices, intervals)

    def build_row_queue(self, slot: int, intervals: int, rounds: int) -> RowQueue:
        """Return the part of a trainer's state that routes, holds and trains on its rows.

        `intervals` is the number of intervals in a round.
        """
        return RowQueue(slot, intervals, rounds, self.prices, self.window)


def check_movement(job: JobFile, plan: Movement) -> None:
    """Raise ConfigError if the job's settings do not allow its rows to move. `plan` is its `method.movement`."""
    if job.stragglers.late == "accept":
        raise ConfigError(
            "stragglers.late: moved examples count in the round in which they are processed; expected drop, got accept"
        )
    if job.data.arrive is None:
        raise ConfigError(
            "data.arrive: set the number of intervals over which the examples arrive, e.g. {intervals: 100}"
        )
    if job.data.arrive.rate == "live" and not (job.data.local and job.data.train_limit is None):
        raise ConfigError(
            "data.arrive.rate: live needs nodes with their own files (data.local: true), without data.train_limit"
        )
    if plan.way != "none" and not job.privacy.share_samples:
        raise ConfigError(
            "privacy.share_samples: examples move only with consent; set it to true, or set method.movement: none"
        )


def example_limit(job: JobFile) -> Literal["all", "any"]:
    """Return the server's limit on the number of examples that one update may report having trained on.

    "all" allows the rows of all nodes together. "any" sets no limit, because the nodes' files keep growing.
    """
    return "any" if job.data.arrive is not None and job.data.arrive.rate == "live" else "all"


MESSAGES: Final = (RowTransfer, RowsUsed, RowReport, FlowPlan)
OPS: Final = ops_named("receive_rows", "check_rows", "train_interval", "plan_rows")
COST_METRIC: Final = PrimaryMetric("cost", "cost of the rows in a round", better="less")
