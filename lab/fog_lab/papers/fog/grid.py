"""The grid of configurations on which an experiment compares fog learning with federated learning.

The grid, the savings to reach (PAPER_SAVINGS) and the target accuracy were all fixed before the first run. There are
three wirings, in which ==== is a link within a site:

star:              device ---- cloud
edge behind LTE:   devices ==== each other; device --LTE-- edge node; edge nodes ==== each other; edge node -- cloud
edge on site:      devices ==== each other and their edge node; edge node -- cloud
"""

from __future__ import annotations

from itertools import product
from typing import Any, Final, Literal

from msgspec import Struct

from fog_lab.papers.fixed_fleet import FixedTask

LinkName = Literal["wifi", "lan", "lte"]
WiringShape = Literal["star", "edge behind LTE", "edge on site"]
LINK_TITLES: Final[dict[LinkName, str]] = {"wifi": "WiFi", "lan": "Ethernet", "lte": "LTE"}
CLUSTER_SIZES: Final = (5, 10, 25)
CONSENSUS_ITERATIONS: Final = (1, 3)
PERIODS: Final = (1, 2, 5)
GRAPH: Final = {"graph": "small_world", "degree": 4, "rewire": 0.5}
"""The consensus graph. A member has four neighbours on average, so with three or five members it is complete."""
PAPER_SAVINGS: Final = {"above_device_saved": 0.8, "energy_saved": 0.5}
"""The fractions that fog learning saves in the paper.

We apply the first to all bytes except those between two devices, and the second to the devices' energy.
"""


class ClusterSchedule(Struct, frozen=True):
    """The parameters of a grid point that affect learning."""

    size: int
    """Devices in a cluster; a star has as many devices as all clusters."""
    iterations: int
    """The iterations of each consensus (the job's key `turns`). 0 stands for a star."""
    period: int
    """How often a device trains per cloud round. A cluster averages after each training, and a star only after the
    last.
    """

    def __str__(self) -> str:
        turns = f"turns {self.iterations}, " if self.iterations else ""
        return f"size {self.size}, {turns}period {self.period}"


class Wiring(Struct, frozen=True):
    """The parameters of a grid point that affect only its costs."""

    shape: WiringShape
    link: LinkName
    """The link inside a cluster or, in a star, from a device to the cloud."""

    def __str__(self) -> str:
        if self.shape == "star":
            return f"star over {LINK_TITLES[self.link]}"
        return f"{LINK_TITLES[self.link]}, {self.shape}"


class GridPoint(Struct, frozen=True):
    wiring: Wiring
    schedule: ClusterSchedule

    def __str__(self) -> str:
        return f"{self.wiring}, {self.schedule}"

    @property
    def baseline(self) -> GridPoint:
        """Conventional federated learning on as many devices, against which savings count."""
        return GridPoint(Wiring("star", "lte"), ClusterSchedule(self.schedule.size, 0, 1))

    @property
    def matched_star(self) -> GridPoint:
        """The star with the same period, whose devices use the link by which this point's devices reach their edge
        node.
        """
        link = "lte" if self.wiring.shape == "edge behind LTE" else self.wiring.link
        return GridPoint(Wiring("star", link), ClusterSchedule(self.schedule.size, 0, self.schedule.period))


TREE_WIRINGS: Final = (
    *(Wiring("edge behind LTE", link) for link in LINK_TITLES),
    Wiring("edge on site", "wifi"),
    Wiring("edge on site", "lan"),
)


def grid_points(quick: bool) -> list[GridPoint]:
    """Return the grid points of fog learning.

    With `quick`, there is one consensus iteration, and only the smallest clusters get periods above 1.
    """
    schedules = [ClusterSchedule(*values) for values in product(CLUSTER_SIZES, CONSENSUS_ITERATIONS, PERIODS)]
    if quick:
        schedules = [
            schedule
            for schedule in schedules
            if schedule.iterations == 1 and (schedule.period == 1 or schedule.size == CLUSTER_SIZES[0])
        ]
    return [GridPoint(wiring, schedule) for wiring in TREE_WIRINGS for schedule in schedules]


class Workload(Struct, frozen=True, kw_only=True):
    """Data, model and training, the same at all points."""

    data: str
    hidden: int
    """Units of the MLP's hidden layer."""
    target: float = 0.9
    """Accuracy up to which costs count."""
    most_trainings: int = 400
    """The maximum number of local trainings per device, after which the target counts as missed."""
    lr: float = 0.1
    batch: int = 16
    local_steps: int = 1
    """Steps of one training."""
    clusters: int = 5
    test_limit: int = 5000

    def spec(self, schedule: ClusterSchedule, rounds: int, seed: int) -> dict[str, Any]:
        """Return the content of the job file."""
        star = {"name": "fedavg", "local_steps": self.local_steps * schedule.period}
        fog = {
            "name": "fog",
            "mode": "d2d",
            "uplink": "sample",
            "downlink": "relay",
            "local_steps": self.local_steps,
            "period": schedule.period,
        }
        method = {**fog, "consensus": {**GRAPH, "turns": schedule.iterations}} if schedule.iterations else star
        return {
            "name": f"paper-{method['name']}",
            "method": method,
            "model": {"name": "mlp", "hidden": [self.hidden]},
            "data": {
                "name": self.data,
                "partition": {"kind": "shards", "shards_per_node": 2},
                "test_limit": self.test_limit,
            },
            "train": {"rounds": rounds, "batch_size": self.batch, "lr": self.lr},
            "seed": seed,
        }

    def tree_tasks(self, size: int, on_site: bool = False) -> list[FixedTask]:
        """Return the tasks of a fog tree, one per node.

        These are the cloud's server and, for each cluster, an edge node (the head) and a site of `size` devices. The
        edge nodes share one site, unless `on_site` puts each on the site of its cluster.
        """
        tasks = [FixedTask("server", "server", tier="cloud", site="cloud")]
        for cluster in range(self.clusters):
            head, site = f"aggregator-{cluster}", f"cluster-{cluster}"
            tasks.append(FixedTask(head, "aggregator", parent="server", tier="fog", site=site if on_site else "edge"))
            tasks += [
                FixedTask(f"trainer-{slot}", "trainer", slot, head, "thing", site)
                for slot in range(cluster * size, (cluster + 1) * size)
            ]
        return tasks


FULL_WORKLOAD: Final = Workload(data="mnist", hidden=32)
QUICK_WORKLOAD: Final = Workload(data="digits", hidden=256)
