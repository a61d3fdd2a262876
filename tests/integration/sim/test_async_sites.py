"""Asynchronous fog on simulated hosts, with the real ops of the root and the heads."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

import foglearn
from fog_common.runtime.machine import RoundRecord
from fog_lab.papers.base import ExperimentSettings
from fog_lab.papers.fixed_fleet import FixedFleet, FixedTask
from fog_lab.papers.stragglers import fog_async
from fog_learning.core.arrays import Array, Arrays
from fog_learning.job.sections import JobFile
from fog_sim.costs import nominal_costs
from fog_sim.links import NodeModel
from fog_testkit.campaigns import chaos
from fog_testkit.campaigns.oracles.asynchronous_fog import AsyncFogOracle, training_change
from fog_testkit.standins.integers import examples
from support.few import tiered_cases

TASKS = fog_async.SiteFleet(sites=3, per_site=2).tasks()
ASYNC = {"rounds": {"mode": "async", "buffer": 2, "server_lr": 0.8}}


def run_job(
    slow_s: float, method: dict[str, Any], length: int = 8, **sections: Any
) -> tuple[tuple[RoundRecord, ...], Array]:
    """Return the history and the last weights. An op of the slots 4 and 5 takes `slow_s`, and one of the others 1 s."""
    evaluated: list[Array] = []

    class RecordingOracle(AsyncFogOracle):
        def run(self, op: str, task: str, inputs: Any, params: Any) -> Any:
            if op == "evaluate":
                evaluated.append(np.array(inputs["weights"]["w"]))
            return super().run(op, task, inputs, params)

    def backend(job: JobFile, slots: dict[str, int], roster_size: int) -> Any:
        return RecordingOracle(job, slots, roster_size), nominal_costs(job, 256)

    def node(task: FixedTask) -> NodeModel:
        return NodeModel(op_overhead_s=slow_s if task.slot >= 4 else 1.0 if task.slot >= 0 else 0.001)

    spec = {
        **chaos.TREE,
        "method": {"name": "fog", "mode": "vertical", **method},
        "train": {"rounds": length},
        **sections,
    }
    return FixedFleet(spec, TASKS, node_model=node, backend=backend, seed=1).run().history, evaluated[-1]


def formula(history: tuple[RoundRecord, ...], period: int, momentum: float = 0.0) -> Array:
    models, velocity = [np.zeros(4)], np.zeros(4)
    for version, record in enumerate(history):
        total = np.zeros(4)
        for site, base in {(slot // 2, base) for slot, _, base in record.order}:
            slots, w = (2 * site, 2 * site + 1), models[base]
            for number in range(base * period + 1, (base + 1) * period + 1):
                w = w + np.average(
                    [training_change(w, slot, number) for slot in slots],
                    axis=0,
                    weights=[examples(slot) for slot in slots],
                )
            total += sum(map(examples, slots)) * (w - models[base]) / np.sqrt(1 + version - base)
        velocity = momentum * velocity + 0.8 * total / sum(examples(slot) for slot, _, _ in record.order)
        models.append(models[-1] + velocity)
    return models[-1]


@pytest.mark.parametrize(
    ("method", "sections"),
    tiered_cases(
        [
            ({"period": 2}, {}),
            ({"period": 2, "server_optimizer": "momentum", "beta1": 0.5, "server_lr": 1.0}, {}),
            ({"period": 2, "compressed": "root"}, {"compression": {"up": {"topk": 1.0}, "down": "none"}}),
        ],
        0,
        2,
    ),
)
def test_the_result_is_that_of_the_formula_in_the_recorded_order(method: dict[str, Any], sections: dict[str, Any]):
    history, result = run_job(3.3, method, **ASYNC, **sections)
    assert max(record.numbers["most_staleness"] for record in history) >= 2
    assert all((record.updates, record.numbers["slots"]) == (2, 4) for record in history)
    assert result == pytest.approx(
        formula(history, 2, method.get("beta1", 0.0)), abs=1e-4 if sections else 1e-9
    )  # topk sends 16 bits


@pytest.mark.thorough
def test_the_other_sites_keep_their_pace_beside_a_slow_one_whose_updates_still_count():
    history, _ = run_job(5.5, {}, **ASYNC)
    assert history[-1].closed_at < 8 * 1.3 < 3 * 5.5 < run_job(5.5, {}, length=3)[0][-1].closed_at
    assert any(slot == 5 for record in history for slot, _, _ in record.order)
    assert all(int.from_bytes(record.slots) | int.from_bytes(record.unchosen) == 0b111111 for record in history), (
        "no slot is absent"
    )


CODE = """\
import numpy as np

import foglearn


class Halfway(foglearn.Strategy):
    needs_each_update = True

    def configure(self, round, state):
        return {"lr": 1 / (1 + round)}

    def aggregate(self, weights, updates, state):
        return {"w": (weights["w"] + updates.mean()["w"]) / 2 + sum(1 + each.slot for each in updates)}


class Towards(foglearn.Learner):
    def num_examples(self):
        return 10 + self.context.slot

    def initial_weights(self):
        return {"w": np.arange(4.0)}

    def train(self, weights, round):
        return {"w": weights["w"] + round.config["lr"] * (self.context.slot - weights["w"])}, {}

    def evaluate(self, weights):
        return 1, {"gap": float(weights["w"].mean() - self.context.slot)}
"""


@pytest.mark.slow
def test_a_strategy_gets_one_update_of_each_cluster_and_a_learner_the_config_of_its_model(tmp_path: Path):
    (project := tmp_path / "project").mkdir()
    (project / "mine.py").write_text(CODE)
    code = {
        key: {"import": f"mine:{name}", "project": str(project)}
        for key, name in (("learner", "Towards"), ("strategy", "Halfway"))
    }
    sections = {
        "aggregation": "each",
        "evaluation": {"where": "federated", "every": 8},
        "topology": {"layers": [{"on": "member", "size": 2}]},
    }
    run = foglearn.simulate(
        {
            "name": "a",
            "method": {"name": "fog", "mode": "vertical"},
            "train": {"rounds": 8},
            **ASYNC,
            **code,
            **sections,
        },
        nodes=6,
    )
    models = [np.arange(4.0)]
    for version, record in enumerate(run.status.history):
        changes = [
            0.8 * (slot - models[base]) / (2 + base) / np.sqrt(1 + version - base) for slot, _, base in record.order
        ]
        assert (record.updates, len(changes)) == (2, 4)
        models.append(models[-1] + np.average(changes, axis=0, weights=[10 + slot for slot, _, _ in record.order]) / 2)
    assert Arrays.decode(run.result().save(tmp_path).read_bytes())["w"] == pytest.approx(models[8], abs=1e-9)
    assert run.history[-1]["gap"] == pytest.approx(models[8].mean() - 2.5)


@pytest.mark.parametrize("seed", tiered_cases(range(8), 0, 0))
def test_random_faults_cause_no_violation_in_asynchronous_fog(seed: int):
    assert [
        outcome.violations
        for outcome in chaos.campaign(seed, 1, scenarios=(chaos.SITES_FAMILY[seed % len(chaos.SITES_FAMILY)],))
    ] == [()]


def test_the_oracle_of_the_campaign_notices_a_repeated_and_a_missing_training():
    oracle = AsyncFogOracle(chaos.job_from(chaos.ASYNC_SITES.job), {}, 6)
    found = " ".join(oracle.differences([[(0, 1, 0)], [(0, 2, 0)]], oracle.initial_arrays()))
    assert "count twice" in found and "differ in the trainings" in found and "the final weights differ" in found


@pytest.mark.slow
def test_asynchronous_rounds_reach_the_target_sooner_than_synchronous_ones():
    fleet = fog_async.SiteFleet(data="digits", hidden=16, sites=3, per_site=2, flops=1e7, steps=5)
    seconds = {row.column: row.ours for row in fog_async.run(ExperimentSettings(seeds=1), fleet, {"iid": 0.7}).rows}
    assert (
        (ours := seconds[fog_async.BUFFERED]) and (other := seconds[fog_async.SYNC_WAIT_FOR_ALL]) and ours < other / 2
    )
