"""Jobs with a Learner in the simulator, under every protocol that takes one."""

from __future__ import annotations

import importlib.util
import re

import numpy as np
import pytest
from msgspec import UNSET
from msgspec.structs import replace

import foglearn
from fog_agent.worker import hosting
from fog_common.wire.data.inputs import LearnerCosts
from fog_learning.validation.job_reader import job_from, load_job
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.local import run_local
from fog_sim.world import Simulation
from support.few import tiered_cases
from support.learner_jobs import PROJECT, faulty_spec, learner_spec, line_of
from support.paths import ROOT

MAE = {"metrics": {"mae": "min"}}
TOP = {"up": {"topk": 0.5}, "down": {"quantize": 8}}
FOG, GOSSIP = {"name": "fog", "mode": "vertical"}, {"name": "gossip"}
TREE = {"layers": [{"size": 2}]}


def simulated(spec, nodes=5):
    world = Simulation(nodes, PRESETS["lan"], torch_backend)
    name = world.submit(spec)
    return world.run(name, 3600.0), world.coordinator.core.job_table[name].job


def test_fedavg_gives_the_weighted_mean_of_learners_that_keep_their_state():
    module = importlib.util.module_from_spec(
        found := importlib.util.spec_from_file_location("linear", PROJECT / "linear.py")
    )
    found.loader.exec_module(module)
    nodes = [(module.Linear(foglearn.Context(slot, 3), momentum=0.5), {}) for slot in range(3)]
    weights, rows = nodes[0][0].initial_weights(), [learner.num_examples() for learner, _ in nodes]
    for number in (1, 2, 3):
        updates = [
            each.train({k: v.copy() for k, v in weights.items()}, foglearn.Round(number, state=state))[0]
            for each, state in nodes
        ]
        weights = {
            k: np.asarray(np.average([update[k] for update in updates], axis=0, weights=rows), v.dtype)
            for k, v in weights.items()
        }
    run = run_local(job_from(learner_spec(learner={"arguments": {"momentum": 0.5}})), 3)
    assert run.weights["seen"] == 3
    for name in ("w", "bias"):
        np.testing.assert_allclose(run.weights[name], weights[name], atol=1e-6)


@pytest.mark.parametrize(
    "keys",
    [
        {"evaluation": {"where": "federated"}, "compression": TOP},
        {"evaluation": {"by": "data_node"}, "aggregation": "median"},
        {"participation": {"count": 2, "by": "importance"}},
        {
            "method": {"name": "fedavg", "server_optimizer": "momentum", "beta1": 0.2},
            "aggregation": {"rule": "krum", "byzantine": 1},
        },
        {"rounds": {"mode": "async", "buffer": 2}, "compression": TOP},
        {"method": FOG, "topology": TREE, "compression": {"up": {"quantize": 8}}, "aggregation": "median"},
        {"method": {"name": "fog", "mode": "d2d", "uplink": "diversity"}, "topology": TREE},
        {"method": GOSSIP, "aggregation": {"rule": "clipped", "clip": 5}},
        {"method": GOSSIP, "compression": {"up": {"quantize": 8}}},
    ],
    ids="-".join,
)
def test_a_learner_converges_under_every_protocol(keys):
    status, _ = simulated(learner_spec(learner=MAE, train={"rounds": 12}, **keys))
    assert status["state"] == "finished", status["line"]
    assert status["history"][-1]["mae"] < 0.3  # the first weights have about 3


@pytest.mark.parametrize("keys", tiered_cases([{"compression": {"up": {"quantize": 8}}}, {}], 0, 1), ids="-".join)
def test_the_peers_of_gossip_evaluate_the_result_by_their_learners(keys):
    module = importlib.util.module_from_spec(
        found := importlib.util.spec_from_file_location("linear", PROJECT / "linear.py")
    )
    found.loader.exec_module(module)
    run = run_local(job_from(learner_spec(learner=MAE, method=GOSSIP, evaluation={"where": "federated"}, **keys)), 3)
    rows, metrics = zip(
        *(module.Linear(foglearn.Context(slot, 3)).evaluate(dict(run.weights)) for slot in range(3)), strict=True
    )
    assert run.history[-1].numbers["mae"] == pytest.approx(np.average([each["mae"] for each in metrics], weights=rows))


def test_the_example_of_the_manual_runs(tmp_path):
    blocks = re.findall(
        r"```\w+\n# (\S+)\n(.*?)```", (ROOT / "docs/how-to/learners.md").read_text(encoding="utf-8"), re.DOTALL
    )
    for name, text in blocks:
        (tmp_path / name).write_text(text)
    np.testing.assert_allclose(run_local(load_job(tmp_path / "job.yaml")).weights["w"], [1, 2, 3, 4], atol=1e-3)


def test_the_preflight_gives_placement_the_time_and_memory():
    _, job = simulated(learner_spec(evaluation={"where": "federated"}))
    assert job.memory_needs["trainer"] > job.memory_needs["server"] + 10_000_000
    assert job.plan.seconds > 0 and job.plan.round_steps == 1


@pytest.mark.parametrize(
    "keys",
    [{}, {"rounds": {"mode": "async", "buffer": 2}}, {"method": FOG, "topology": TREE}, {"method": GOSSIP}],
    ids=str,
)
def test_code_that_fails_later_ends_the_job_with_node_and_line(keys):
    status, _ = simulated(faulty_spec("raises", since=2, train={"rounds": 8}, **keys))
    assert status["state"] == "failed"
    assert "node-" in status["line"] and line_of("reshape(3)") in status["line"], status["line"]


@pytest.mark.parametrize(
    "lie",
    [
        lambda summary: replace(summary, shared=UNSET),
        lambda summary: replace(summary, shared=replace(summary.shared, layout="other", size_bytes=2**50)),
        lambda summary: replace(summary, costs=LearnerCosts(1.0, 2**50)),
    ],
)
def test_one_nodes_false_report_does_not_set_the_jobs_model_size_or_memory(monkeypatch, lie):
    disclosed = hosting.disclosable_examples
    monkeypatch.setattr(
        hosting,
        "disclosable_examples",
        lambda summary, setup, job: disclosed(
            summary and lie(summary) if setup.node == "cloud-1" else summary, setup, job
        ),
    )
    status, job = simulated(learner_spec(), nodes=2)
    assert status["state"] == "finished" and job.inputs.shared.values == 42 and max(job.memory_needs.values()) < 2**30
