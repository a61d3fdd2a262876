"""Lists the scenarios of the benchmark of bad links, and measures one: `python -m bench.links.scenarios NAME FOLDER`.

A scenario puts one node behind an emulated link. It then measures a training round, the node's monthly traffic, or
requests through a NAT, and the result is written to FOLDER. The program must run in the namespaces that
`bench.peers.network.isolated` creates.

A RoundSpec begins with the link and a time limit in seconds. The number after `measure_monthly_bytes` is the most MB
that the node may use in a month, and the last one of `measure_capped` is the node's bandwidth cap in kbit/s.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from bench.links.fleet import NODE, ShapedFleet
from bench.links.link import FLAP, LTE, POOR, SLOW, THIN
from bench.links.rounds import RoundSpec, measure_capped, measure_flapping, measure_rate
from bench.links.row import Row
from bench.links.serving import measure_behind_nat, measure_monthly_bytes, measure_watching

RESULT: Final = "row.json"


class Scenario(NamedTuple):
    minutes: int
    """How long it usually takes. Long scenarios start first."""
    measure: Callable[[ShapedFleet], Row]


_TREE: Final = {
    "method": {"name": "fog", "mode": "vertical", "local_steps": 1},
    "topology": {"parents": {NODE: "gate"}},
}
"""Hierarchical averaging, in which the measured node reports to the node `gate` instead of the cloud."""
_GOSSIP: Final = {"method": {"name": "gossip", "local_steps": 1}}
"""Two peers average with each other. They end with the same model, so the measured one need not upload the result."""
_COMPRESSED: Final = {"compression": {"up": {"quantize": 8}}}
"""With compression, the nodes derive the first model from the seed, so only a second round has a download."""

SCENARIOS: Final = {
    "lte": Scenario(1, partial(measure_rate, RoundSpec(LTE, 120))),
    "slow": Scenario(3, partial(measure_rate, RoundSpec(SLOW, 400))),
    "thin": Scenario(3, partial(measure_rate, RoundSpec(THIN, 400, hidden=(500, 430)))),
    "poor": Scenario(9, partial(measure_rate, RoundSpec(POOR, 900))),
    "flap": Scenario(3, partial(measure_flapping, RoundSpec(FLAP, 290))),
    "flap-25mb": Scenario(18, partial(measure_flapping, RoundSpec(FLAP, 1130, hidden=(2500, 2425)))),
    "flap-5min": Scenario(
        11, partial(measure_flapping, RoundSpec(replace(FLAP, on_s=10, off_s=300), 960, hidden=(600, 590)))
    ),
    "flap-tree": Scenario(4, partial(measure_flapping, RoundSpec(FLAP, 290, job=_TREE, heads=("gate",)))),
    "flap-gossip": Scenario(5, partial(measure_flapping, RoundSpec(FLAP, 410, job=_GOSSIP, trainers=("pi-2",)))),
    "flap-compressed": Scenario(
        5,
        partial(
            measure_flapping,
            RoundSpec(FLAP, 410, hidden=(1700, 1690), job=_COMPRESSED, transfers=(0, 1, 1, 1), rounds=2),
        ),
    ),
    "flap-among": Scenario(5, partial(measure_flapping, RoundSpec(FLAP, 290, trainers=("pi-2", "pi-3")))),
    "idle": Scenario(16, partial(measure_monthly_bytes, 200, serves=False, metered=False)),
    "serving": Scenario(17, partial(measure_monthly_bytes, 400, serves=True, metered=False)),
    "idle-metered": Scenario(16, partial(measure_monthly_bytes, 30, serves=False, metered=True)),
    "serving-metered": Scenario(17, partial(measure_monthly_bytes, 60, serves=True, metered=True)),
    "watching-metered": Scenario(19, measure_watching),
    "capped": Scenario(2, partial(measure_capped, RoundSpec(LTE, 300), 800)),
    "nat": Scenario(6, measure_behind_nat),
}


if __name__ == "__main__":
    folder = Path(sys.argv[2])
    row = SCENARIOS[sys.argv[1]].measure(ShapedFleet(folder))
    (folder / RESULT).write_bytes(msgspec.json.encode(row))
    os._exit(0)  # the kernel ends everything else in the namespaces
