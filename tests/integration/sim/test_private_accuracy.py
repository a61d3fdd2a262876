"""A private job says how good it is: with each method, with secure aggregation, with missing nodes, and on the
operator's screens.
"""

import pytest
from msgspec.structs import replace

import foglearn
from fog_common.privacy.error_bar import ERROR_BAR, ERROR_BAR_EXPLANATION
from fog_common.privacy.ledger import epsilon_spent
from fog_common.wire.api.requests import FetchResult, ReadJob, ReadModel, ReadTop
from fog_learning.core.evaluation.noisy_accuracy import Z_95
from fog_learning.privacy.guard import planned_evaluations
from fog_learning.validation.job_reader import job_from
from fog_sim.costs import nominal_costs
from fog_sim.faults import Fault, Schedule
from fog_sim.world import Simulation
from fog_testkit.campaigns import chaos
from fog_testkit.campaigns.oracles.privacy import PrivacyOracle
from fogctl.commands import demo
from fogctl.commands.top import job_row
from fogctl.show.history import history_lines
from fogctl.show.versions import version_lines
from fogctl.show.watch import summary_rows

DP = {"dp": {"epsilon": 3}}
JOB = chaos.JOB | {"train": {"rounds": 3}, "evaluation": {"where": "federated"}, "privacy": DP}
TREE = {"method": {"name": "fog"}, "topology": {"layers": [{"size": 3}]}}
SECURE = {"privacy": DP | {"secure_aggregation": True}}
ROWS = 10
"""That PrivacyOracle holds out on each node."""


def fleet(nodes: int = 6) -> Simulation:
    return Simulation(
        nodes,
        replace(chaos.SECURE_SUM_FLEET, spread=0.0),
        lambda job, *slots: (PrivacyOracle(job, *slots), nominal_costs(job, 256)),
    )


def error_bar(spec: dict, nodes: int, purpose: str = "final_evaluation"):
    sigma = planned_evaluations(job_from(spec))[purpose].sigma
    return pytest.approx(Z_95 * (nodes * (sigma**2 + 1 / 12)) ** 0.5 / (ROWS * nodes))


@pytest.mark.parametrize(
    "sections",
    [{}, SECURE, TREE, TREE | SECURE, {"method": {"name": "gossip"}}, {"rounds": {"mode": "async", "buffer": 6}}],
    ids=["star", "secure star", "tree", "secure tree", "gossip", "asynchronous"],
)
def test_each_round_has_a_noisy_accuracy_and_nothing_exact(sections):
    world, spec = fleet(), JOB | sections
    status = world.run(world.submit(spec), 600.0)
    assert [record[ERROR_BAR] for record in status["history"]] == [error_bar(spec, 6, "evaluation")] * 2 + [
        error_bar(spec, 6)
    ]
    assert all(0 <= record["accuracy"] <= 1 for record in status["history"])
    assert not status["metrics"].keys() & {"loss", "rated_loss", "correct"}
    assert not status.get("by_node")
    for task in (each for each in status["tasks"] if each["slot"] >= 0):
        entries = world.nodes[task["node"]].disk.ledgers.read("digits")
        assert [each.purpose for each in entries if each.purpose != "training"] == [
            "evaluation",
            "evaluation",
            "final_evaluation",
        ]
        assert epsilon_spent(entries, 1e-5) <= 3


def test_the_error_bar_counts_the_nodes_that_were_sampled():
    world, spec = fleet(), JOB | {"participation": {"count": 4}}
    history = world.run(world.submit(spec), 600.0)["history"]
    assert [record[ERROR_BAR] for record in history] == [error_bar(spec, 4, "evaluation")] * 2 + [error_bar(spec, 6)]


def test_the_result_is_evaluated_on_the_nodes_that_are_left():
    world, spec = fleet(), JOB | {"train": {"rounds": 5}}
    assert world.run(world.submit(spec), 5.0)["state"] == "running"
    world.inject(Schedule([Fault(0.0, "power_loss", "node-2", 1e6)]))
    assert world.run("chaos", 600.0)["metrics"][ERROR_BAR] == error_bar(spec, 5)


def test_the_operator_sees_the_error_bar_and_its_meaning():
    world = fleet(3)
    world.run(world.submit(JOB), 600.0)
    ask = world.coordinator.ask
    status = ask(ReadJob("chaos"))
    text = f"{status.metrics['accuracy']:.4f} ± {status.metrics[ERROR_BAR]:.4f}"
    for screen in map(str, (summary_rows(status), history_lines(status), [*version_lines(ask(ReadModel("chaos")))])):
        assert text in screen
        assert ERROR_BAR_EXPLANATION in screen
    assert f"accuracy {text}" in job_row(ask(ReadTop()).jobs[0], {})
    assert (
        ask(FetchResult("chaos")).numbers[ERROR_BAR]
        == demo.summary_json(status, "", 3)[ERROR_BAR]
        == status.metrics[ERROR_BAR]
    )


LEARNER = """
import torch
from torch.utils.data import DataLoader, TensorDataset

import foglearn


def evaluate(model, loader):
    raise AssertionError("its figures would get no noise")


def learner(context):
    x = torch.randn(600, 2, generator=torch.Generator().manual_seed(context.slot))
    train, test = (DataLoader(TensorDataset(part, (part[:, 0] > 0).long()), batch_size=100) for part in x.split(300))
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=2.0)
    return foglearn.TorchLearner(context, model, train, test, loss=torch.nn.CrossEntropyLoss(), optimizer=optimizer, evaluate=evaluate)
"""


@pytest.mark.slow
def test_the_node_counts_the_right_answers_of_a_learner(tmp_path):
    (tmp_path / "private.py").write_text(LEARNER)
    spec = {key: JOB[key] for key in ("name", "train", "evaluation")} | SECURE
    run = foglearn.simulate(
        spec | {"method": {"name": "fedavg"}, "learner": {"project": str(tmp_path), "import": "private:learner"}}, 3
    )
    assert run.metrics.keys() == {"accuracy", ERROR_BAR}
    assert run.metrics["accuracy"] > 0.85
    assert run.metrics[ERROR_BAR] < 0.03
