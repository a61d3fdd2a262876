"""Four equal simulated boards train faster than one, and as fast as the plan says."""

from __future__ import annotations

from typing import Any

import pytest

from fog_sim.costs import torch_backend
from fog_sim.links import Fleet, LinkModel, NodeModel
from fog_sim.world import Simulation

LINK = LinkModel(up_bytes_s=12e6, down_bytes_s=12e6, latency_s=0.001)
BOARD = NodeModel(flops=1e7)
"""So slow that a small model takes as long as a large one on a real board."""


def step_s(method: dict[str, Any]) -> float:
    world = Simulation(3, Fleet(link=LINK, cloud_link=LINK, node=BOARD, cloud=BOARD), torch_backend, seed=3)
    spec = {
        "name": "p",
        "method": method,
        "model": {"name": "mlp", "hidden": [64] * 8},
        "data": {"name": "digits"},
        "nodes": {"count": 1},
        "train": {"rounds": 2, "batch_size": 128},
        "evaluation": {"where": "none"},
    }
    plan = world.run(world.submit(spec), 600.0)["plan"]
    assert plan["predicted"]["step_s"] == pytest.approx(plan["measured"]["step_s"], rel=0.1)
    return float(plan["measured"]["step_s"])


@pytest.mark.parametrize(("cut", "micro_batches", "speedup"), [("auto", 16, 2.3), ([2, 4, 6], 4, 1.8)])
def test_micro_batches_keep_four_boards_busy(cut: Any, micro_batches: int, speedup: float):
    one_board_s = step_s({"name": "fedavg", "local_steps": 10})
    chain_s = step_s({"name": "fcddt", "cut": cut, "micro_batches": micro_batches, "round_steps": 2})
    assert one_board_s / chain_s >= speedup
