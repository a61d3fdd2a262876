"""Every model has a report: its counts under each protocol, what privacy withholds, and where it is shown and kept."""

import json
from contextlib import nullcontext

import numpy as np
import pytest
from msgspec import UNSET
from msgspec.structs import replace
from sklearn.metrics import confusion_matrix

import foglearn
from fog_common.wire.api.requests import FetchResult, ReadJob, ReadModel, RemoveJob, StopJob
from fog_learning.core.evaluation.evaluation_sums import pool_partial_results
from fog_sim import worker
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.world import Simulation
from fogctl.session import Session
from support.cli import data_of, run

JOB = {
    "name": "j",
    "method": {"name": "fedavg", "local_steps": 2},
    "model": {"name": "mlp", "hidden": [4]},
    "data": {"name": "digits"},
    "train": {"rounds": 2},
}
FEDERATED = {"evaluation": {"where": "federated"}}
RIDGE = {"method": {"name": "fedavg"}, "model": {"name": "ridge"}, "train": {}}
HELD_OUT = 288


def finished(sections, nodes=3):
    world = Simulation(nodes, PRESETS["lan"], torch_backend, seed=1)
    ended = world.run(world.submit(JOB | sections), 600.0)
    assert ended["state"] == "finished", ended["line"]
    return world, world.coordinator.ask(ReadJob("j"))


def withhold(monkeypatch, statistic, nodes):
    make_setup = worker.WorkerSetup

    def withholding(*arguments, **keys):
        setup = make_setup(*arguments, **keys)
        return replace(setup, withhold=(statistic,)) if setup.node in nodes else setup

    monkeypatch.setattr(worker, "WorkerSetup", withholding)


@pytest.fixture
def shop(tmp_path, monkeypatch):
    """A table of three overlapping classes. Returns the features and the labels of its test part."""
    rng = np.random.default_rng(0)
    (tmp_path / "shop").mkdir()
    for part, rows in (("train", 300), ("test", 96)):
        labels = rng.integers(0, 3, rows)
        features = np.round(rng.normal(size=(rows, 2)) + 2.5 * np.array([[0, 0], [1, 0], [0, 2]])[labels], 3)
        lines = [f"{a},{b},{('bag', 'coat', 'shirt')[label]}\n" for (a, b), label in zip(features, labels, strict=True)]
        (tmp_path / "shop" / f"{part}.csv").write_text("a,b,label\n" + "".join(lines))
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    return features, labels


def test_the_matrix_is_that_of_the_delivered_model_with_the_names_of_the_classes(shop):
    torch = pytest.importorskip("torch")
    features, labels = shop
    result = foglearn.simulate(JOB | RIDGE | {"data": {"name": "shop"}}, 2, level="message").result()
    predicted = result.load()(torch.tensor(features, dtype=torch.float32)).argmax(1).numpy()
    report = result.report
    assert np.array_equal(report.class_metrics.confusion, confusion_matrix(labels, predicted))
    assert str(report).startswith(f"{(predicted == labels).sum()} of 96 test rows right (")
    assert {report.confused[0].true, report.confused[0].predicted} == {"bag", "coat"}


@pytest.mark.parametrize(
    "sections",
    [
        pytest.param({"evaluation": {"by": "data_node"}}, id="data node"),
        pytest.param(FEDERATED, id="star"),
        pytest.param({"evaluation": {"where": "federated", "metrics": ["macro_f1"]}}, id="chosen metrics"),
        pytest.param(FEDERATED | {"method": {"name": "fog"}, "topology": {"layers": [{"size": 2}]}}, id="tree"),
        pytest.param(FEDERATED | {"method": {"name": "gossip"}}, id="gossip"),
        pytest.param(FEDERATED | {"rounds": {"mode": "async", "buffer": 2}}, id="async"),
        pytest.param(FEDERATED | {"method": {"name": "ditto"}}, id="ditto"),
    ],
)
def test_every_protocol_counts_all_test_examples(sections):
    _, status = finished(sections, nodes=4)
    report = status.report
    matrix = np.array(report.class_metrics.confusion)
    assert (matrix.sum(), matrix.trace()) == (report.examples, report.right)
    assert report.right / report.examples == pytest.approx(status.metrics["accuracy"])
    assert len(report.nodes) == (4 if sections["evaluation"].get("where") else 0)
    assert report.notes == ()


def test_nodes_send_the_matrix_for_the_last_model_only_and_no_round_records_it(monkeypatch):
    has_matrix = []

    def pool(partial_results):
        partial_results = list(partial_results)
        has_matrix.append(any("confusion" in name for result in partial_results for name in result))
        return pool_partial_results(partial_results)

    monkeypatch.setattr("fog_learning.core.evaluation.evaluation_sums.pool_partial_results", pool)
    world, status = finished(FEDERATED | {"train": {"rounds": 3}})
    assert len(has_matrix) >= 3 and has_matrix[-1] and not any(has_matrix[:-1])
    rounds = world.coordinator.core.job_table["j"].history.rounds_after(0)
    assert not [name for closed in rounds for name in closed.record.numbers if "report" in name or "examples" in name]
    assert sum(node.examples for node in status.report.nodes) == HELD_OUT


def test_a_node_that_withholds_class_counts_is_left_out_of_the_matrix_and_named(monkeypatch):
    withhold(monkeypatch, "class_counts", ["node-2"])
    report = finished(FEDERATED | RIDGE)[1].report
    assert (np.sum(report.class_metrics.confusion), report.examples, report.baseline) == (192, HELD_OUT, None)
    assert "cover 192 of the 288, because the policy of node-2 withholds `class_counts`" in report.notes[0]


def test_a_central_evaluation_obeys_the_policy_too(monkeypatch):
    withhold(monkeypatch, "class_counts", ["cloud-1"])
    report = finished(RIDGE)[1].report
    assert (report.class_metrics, report.confused) == (None, ())
    assert "`class_counts`" in report.notes[0]


def test_a_node_that_withholds_its_evaluation_is_named(monkeypatch):
    withhold(monkeypatch, "rating", ["node-2"])
    report = finished(FEDERATED | RIDGE)[1].report
    assert ({node.node for node in report.nodes}, report.examples) == ({"node-1", "node-3"}, 192)
    assert report.notes[0].startswith("No result from node-2.")


def test_secure_aggregation_leaves_the_total():
    report = finished(FEDERATED | RIDGE | {"privacy": {"secure_aggregation": True}})[1].report
    assert (report.examples, report.nodes, report.class_metrics) == (HELD_OUT, (), None)
    assert report.notes[0] == "Secure aggregation withholds the results by node."


def test_differential_privacy_leaves_a_noisy_accuracy():
    _, status = finished(FEDERATED | {"method": {"name": "fedavg"}, "privacy": {"dp": {"epsilon": 3}}})
    report = status.report
    assert (report.right, report.nodes, report.class_metrics, report.baseline) == (None, (), None, None)
    assert report.interval[1] - report.accuracy > status.metrics["accuracy_error_bar"]
    assert report.summary.startswith("About ") and report.notes[0].startswith("Differential privacy")


def test_a_model_without_an_evaluation_says_how_to_get_one():
    report = finished(RIDGE | {"evaluation": {"where": "none"}})[1].report
    assert report.summary == "This model has not been tested." and "`federated`" in report.notes[0]


def test_an_anomaly_detector_counts_its_false_alarms():
    sections = RIDGE | {"model": {"name": "kmeans"}, "loss": "reconstruction", "evaluation": {"false_alarms": 0.1}}
    report = finished(sections)[1].report
    assert 0.05 * report.examples < report.false_alarms <= 0.1 * report.examples
    assert report.summary.startswith(f"{report.false_alarms} false alarms among {report.examples} normal test")


def test_an_earlier_round_has_its_own_accuracy_and_no_matrix():
    world, status = finished({"evaluation": {"keep_every": 1}})
    report = world.coordinator.ask(FetchResult("j", "1")).report
    assert (report.round, report.examples, report.class_metrics) == (1, status.report.examples, None)
    assert report.accuracy == status.history[0].numbers["accuracy"]


def test_a_stopped_job_has_the_matrix_of_its_last_central_evaluation():
    world = Simulation(2, PRESETS["wifi"], torch_backend, seed=1)
    world.submit(JOB | {"train": {"rounds": 10_000}})
    while world.coordinator.ask(ReadJob("j")).round < 3:
        world.run("j", 0.5)
    assert world.coordinator.ask(ReadJob("j")).report is UNSET
    world.coordinator.ask(StopJob("j"))
    world.run("j", 600.0)
    report = world.coordinator.ask(ReadJob("j")).report
    assert np.sum(report.class_metrics.confusion) == report.examples


def test_the_version_keeps_its_report_after_the_job_is_removed_and_the_coordinator_restarts(monkeypatch, capsys):
    world, status = finished(FEDERATED | RIDGE)
    monkeypatch.setattr(Session, "client", lambda self, watching=False: nullcontext(world.coordinator))
    assert run(capsys, "job", "status", "j")[1].splitlines()[1].strip() == status.report.summary
    world.coordinator.ask(RemoveJob("j", status.digest))
    world.coordinator.kill()
    world.coordinator.boot()
    assert world.coordinator.ask(ReadModel("j")).report == status.report
    shown = run(capsys, "model", "show", "j")[1]
    assert shown.splitlines()[1].strip() == status.report.summary and "rated_loss" not in shown


def test_the_summary_is_the_report_one_line_of_costs_and_the_next_command(tmp_path, capsys):
    (tmp_path / "my job.yaml").write_text(json.dumps(JOB | RIDGE))
    words = ("sim", str(tmp_path / "my job.yaml"), "--nodes", "2", "--set", "seed=3")
    lines = run(capsys, *words)[1].splitlines()
    assert lines[1] == data_of(run(capsys, *words, "--json")[1])["report"]["summary"]
    assert [line for line in lines if "KiB" in line] == [lines[-2]]
    assert lines[-1] == f"Next, on a fleet: `fogctl submit '{tmp_path}/my job.yaml' --set seed=3 --wait`"
    assert "bytes in all" in run(capsys, *words, "--details")[1]
