"""One run of federated learning in which the nodes reach their server through a shared, simulated radio cell.

The wireless experiments (Chen et al. 2021) build on it. The cell's base station either schedules the nodes' uploads, or
receives their sum at once by over-the-air computation (`air`).
"""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from fog_common.runtime.machine import RoundRecord
from fog_lab.papers.fixed_fleet import CLOUD_NODE, FixedFleet, star_tasks_with_rows
from fog_sim.cell import Cell
from fog_sim.links import CellModel, NodeModel
from fog_sim.radio.report import RadioReport, radio_report


class CellRun(Struct, frozen=True, kw_only=True):
    """A job, and the cell and hardware on which it runs."""

    job: dict[str, Any]
    """A job file without `name` and `seed`."""
    nodes: int
    cell: CellModel
    node: NodeModel = NodeModel()

    def build_fleet(self, seed: int) -> FixedFleet:
        """Build the simulated nodes, one for each task.

        `seed` determines the job, the nodes' positions and the fading.
        """
        spec = {"name": "wireless", **self.job, "seed": seed}
        return FixedFleet(
            spec,
            star_tasks_with_rows(spec, self.nodes),
            node_model=lambda task: CLOUD_NODE if task.slot < 0 else self.node,
            cell=Cell(self.cell, seed),
            seed=seed,
        )

    def simulate(self, seed: int, seconds: float | None = None) -> RadioReport:
        """Run the job and return the accuracy and radio costs of its rounds.

        If `seconds` is given, rounds that close later than that do not count.
        """
        fixed_fleet = self.build_fleet(seed)
        assert fixed_fleet.station is not None

        def is_out_of_time(closed_rounds: tuple[RoundRecord, ...]) -> bool:
            return seconds is not None and bool(closed_rounds) and closed_rounds[-1].closed_at > seconds

        history = fixed_fleet.run(should_stop=is_out_of_time).history
        return radio_report(
            fixed_fleet.station.log,  # how each node used the airtime that it was granted
            [record for record in history if seconds is None or record.closed_at <= seconds],
            fixed_fleet.station.air,  # the over-the-air uplink, or None
        )
