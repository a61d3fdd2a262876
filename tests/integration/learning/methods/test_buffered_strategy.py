"""A user's Strategy in asynchronous rounds, with a Learner that reads its config and extras."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import foglearn
from fog_learning.core.arrays import Arrays

pytestmark = pytest.mark.slow

CODE = """\
import numpy as np

import foglearn


class BySlot(foglearn.Strategy):
    needs_each_update = True

    def configure(self, round, state):
        return {"lr": 1 / (1 + round)}

    def extras(self, weights, state):
        return {"pull": state.get("pull", np.zeros(4))}

    def aggregate(self, weights, updates, state):
        state["pull"] = state.get("pull", 0) + 0.01 * updates.mean_extras()["pull"]
        return {"w": np.average([each.weights["w"] for each in updates], axis=0, weights=[1 + each.slot for each in updates])}


class Towards(foglearn.Learner):
    def num_examples(self):
        return 10 + self.context.slot

    def initial_weights(self):
        return {"w": np.arange(4.0)}

    def train(self, weights, round):
        w = weights["w"] + round.config["lr"] * (self.context.slot - weights["w"]) + round.extras["pull"]
        round.extras["pull"] = np.full(4, float(self.context.slot))
        return {"w": w}, {}

    def evaluate(self, weights):
        return 1 + self.context.slot, {"gap": float(weights["w"].mean() - self.context.slot)}
"""


@pytest.mark.parametrize("compression", [None, {"up": {"topk": 1.0}, "down": "none"}])
def test_a_strategy_gets_damped_updates_and_a_stale_node_gets_the_config_of_its_model(
    tmp_path: Path, compression: dict[str, Any] | None
):
    (project := tmp_path / "project").mkdir()
    (project / "mine.py").write_text(CODE)
    job = {
        "name": "a",
        "method": {"name": "fedavg"},
        "learner": {"import": "mine:Towards", "project": str(project)},
        "strategy": {"import": "mine:BySlot", "project": str(project)},
        "aggregation": "each",
        "rounds": {"mode": "async", "buffer": 2, "server_lr": 0.7},
        "participation": {"count": 3},
        "evaluation": {"where": "federated", "every": 4},
        "compression": compression,
        "train": {"rounds": 8},
    }
    run = foglearn.simulate(job, nodes=5)
    models, pulls = [np.arange(4.0)], [0.0]
    for version, record in enumerate(run.status.history):
        slots, moved = np.array([slot for slot, _, _ in record.order]), []
        for slot, _, base in record.order:
            change = (slot - models[base]) / (2 + base) + pulls[base]
            moved.append(models[-1] + 0.7 * change / (1 + version - base) ** 0.5)
        models.append(np.average(moved, axis=0, weights=1 + slots))
        pulls.append(pulls[-1] + 0.01 * np.average(slots, weights=10 + slots))
    assert max(record["most_staleness"] for record in run.history) > 0
    result = Arrays.decode(run.result().save(tmp_path).read_bytes())
    assert list(result) == ["w"]
    np.testing.assert_allclose(result["w"], models[8], atol=1e-3 if compression else 1e-12)  # topk rounds its values
    for number in (4, 8):
        assert run.history[number - 1]["gap"] == pytest.approx(
            models[number].mean() - np.average(range(5), weights=range(1, 6)), abs=1e-3
        )
