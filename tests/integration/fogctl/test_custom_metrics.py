"""The metrics that a job names, from a Learner or the built-in loop through each protocol to every place that shows
them.
"""

from __future__ import annotations

import csv
import json
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from safetensors.torch import load
from sklearn.metrics import confusion_matrix, f1_score, recall_score

from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.requests import FetchResult, ReadJob
from fog_coordinator.api.prometheus import MetricsExporter
from fog_sim import worker
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.world import Simulation
from fogctl.session import Session
from fogctl.show.plot import build_figure
from support.cli import data_of, run

Capture = pytest.CaptureFixture[str]
LABELS = [[0, 0, 0, 0, 0, 1], [1, 2, 2, 2]]
PREDICTIONS = [[0, 0, 0, 0, 1, 1], [0, 2, 2, 1]]
CODE = f"""
import numpy as np
from fog_learning.training.learner import Learner
from fog_learning.training.metrics import Count, class_counts

class Counting(Learner):
    def __init__(self, context, whole=False):
        slots = slice(None) if whole else slice(context.slot, context.slot + 1)
        self.labels, self.predictions = (np.concatenate(each[slots]) for each in ({LABELS}, {PREDICTIONS}))
    def num_examples(self):
        return 10
    def initial_weights(self):
        return {{"w": np.zeros(1, "f4")}}
    def train(self, weights, round):
        return {{"w": weights["w"] + 1}}, {{"steps": 5}}
    def evaluate(self, weights):
        hits = self.labels == self.predictions
        own = {{"loss": abs(weights["w"][0] - 2), "accuracy": 100 * hits.mean(), "wrong": Count((~hits).sum()), "gain": -len(hits)}}
        return len(hits), {{**own, **class_counts(self.labels, self.predictions)}}
"""
NAMED = {
    "loss": "min",
    "macro_f1": "max",
    "recall_2": "max",
    "error": {"goal": "min", "formula": "wrong / examples"},
    "accuracy": "max",
}
TRUE, PREDICTED = np.concatenate(LABELS), np.concatenate(PREDICTIONS)
F1 = f1_score(TRUE, PREDICTED, average="macro")


def finished(world: Simulation, spec: dict[str, Any]) -> JobStatus:
    ended = world.run(world.submit(spec), 600.0)
    assert ended["state"] == "finished", ended["line"]
    return world.coordinator.ask(ReadJob(spec["name"]))


def counting(project: Path, name: str, metrics: dict[str, Any], **changes: Any) -> dict[str, Any]:
    uses_all_rows = changes.get("evaluation", {}).get("where") != "federated"
    learner = {
        "import": "counting:Counting",
        "project": str(project),
        "arguments": {"whole": uses_all_rows},
        "metrics": metrics,
    }
    return {"name": name, "method": {"name": "fedavg"}, "learner": learner, "train": {"rounds": 3}, **changes}


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("project")
    (folder / "counting.py").write_text(CODE)
    return folder


@pytest.fixture(scope="module")
def fleet(project: Path) -> Simulation:
    world = Simulation(2, PRESETS["lan"], torch_backend, seed=1)
    finished(world, counting(project, "unnamed", {}, evaluation={"where": "federated"}))
    finished(world, counting(project, "named", NAMED, evaluation={"where": "federated", "keep_best": True}))
    return world


@pytest.fixture
def world(fleet: Simulation, monkeypatch: pytest.MonkeyPatch) -> Simulation:
    """Commands talk to the simulated coordinator."""
    monkeypatch.setattr(Session, "client", lambda self, watching=False: nullcontext(fleet.coordinator))
    monkeypatch.setattr(
        "foglearn.result._download_to_folder", lambda client, folder, digest: memoryview(client.files.contents[digest])
    )
    monkeypatch.setattr("fogctl.commands.top._pump_for", lambda client, seconds: None)
    return fleet


def assert_pooled(status: JobStatus) -> None:
    assert [metric.name for metric in status.headline] == ["rated_loss", "macro_f1", "recall_2", "error", "accuracy"]
    for entry in status.history:
        assert [entry.numbers[name] for name in ("macro_f1", "recall_2", "error", "accuracy")] == pytest.approx(
            [F1, 2 / 3, 0.3, 70]
        )
    assert np.array_equal(status.class_metrics.confusion, confusion_matrix(TRUE, PREDICTED))
    assert (len(status.history), status.class_metrics.round, status.problems) == (3, 3, ())


def test_federated_evaluation_gives_the_metrics_of_all_rows(world: Simulation):
    assert_pooled(world.coordinator.ask(ReadJob("named")))
    assert not [
        name
        for item in world.coordinator.core.job_table["named"].history.rounds_after(0)
        for name in item.record.numbers
        if name.startswith("count")
    ]


@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({}, id="central", marks=pytest.mark.slow),
        pytest.param({"evaluation": {"by": "data_node"}}, id="data_node"),
        pytest.param({"rounds": {"mode": "async", "buffer": 2}}, id="async"),
        pytest.param({"method": {"name": "fog"}, "topology": {"layers": []}}, id="fog"),
        pytest.param({"method": {"name": "gossip"}}, id="gossip"),
        pytest.param(
            {"method": {"name": "gossip"}, "evaluation": {"by": "data_node"}},
            id="gossip-data_node",
            marks=pytest.mark.slow,
        ),
        pytest.param(
            {"evaluation": {"where": "federated"}, "compression": {"up": "float16"}},
            id="compressed",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_every_protocol_gives_the_same_metrics(project: Path, changes: dict[str, Any]):
    assert_pooled(
        finished(Simulation(2, PRESETS["lan"], torch_backend, seed=1), counting(project, "other", NAMED, **changes))
    )


def test_the_best_model_is_kept_by_the_first_metric(world: Simulation, capsys: Capture, tmp_path: Path):
    best = data_of(run(capsys, "job", "result", "named", "--json", "--round", "best", "--out", str(tmp_path))[1])
    assert (
        Path(best["weights"]).name == "named.2.safetensors"
        and best["numbers"]["rated_loss"] == 0
        and "class_metrics" not in best
    )


def test_status_and_result_show_each_class_and_the_matrix(world: Simulation, capsys: Capture, tmp_path: Path):
    for words in (("status", "named"), ("result", "named", "--out", str(tmp_path))):
        lines = [line.split() for line in run(capsys, "job", *words)[1].splitlines()]
        assert ["2", "3", "0.6667", "1.0000", "0.8000"] in lines and ["2", "0", "1", "2"] in lines
        assert (
            data_of(run(capsys, "job", *words, "--json")[1])["class_metrics"]["confusion"]
            == confusion_matrix(TRUE, PREDICTED).tolist()
        )
    assert json.loads((tmp_path / "named.json").read_text())["status"]["class_metrics"]["classes"][0]["recall"] == 0.8


def test_history_compare_top_and_plot_show_the_named_metrics(world: Simulation, capsys: Capture):
    assert run(capsys, "job", "history", "named")[1].split()[:7] == [
        "round",
        "evaluation",
        "loss",
        "macro_f1",
        "recall_2",
        "error",
        "accuracy",
    ]
    assert float(
        next(csv.DictReader(run(capsys, "job", "history", "named", "--csv")[1].splitlines()))["macro_f1"]
    ) == pytest.approx(F1)
    assert "last macro_f1" in run(capsys, "job", "compare", "named", "unnamed")[1]
    assert "evaluation loss 1.0000" in run(capsys, "top", "--once")[1]
    drawn = {axes.get_ylabel(): axes.lines for axes in build_figure(world.coordinator.ask(ReadJob("named"))).axes}
    assert (
        drawn["error on held-out data"][0].get_ydata() == pytest.approx([0.3] * 3)
        and drawn["accuracy on held-out data"]
    )


def test_prometheus_and_tensorboard_get_the_named_metrics(world: Simulation, capsys: Capture, tmp_path: Path):
    from tensorboard.backend.event_processing.plugin_event_accumulator import EventAccumulator

    samples = MetricsExporter(world.coordinator.core).collect(world.kernel.now, connected=True, rejected={})
    assert dict(samples["fog_job_headline"])["named", "macro_f1"] == pytest.approx(F1)
    assert not samples.get("fog_job_accuracy")  # it is from 0 to 1, and this Learner's is in percent
    run(capsys, "job", "history", "named", "--tensorboard", str(tmp_path))
    events = EventAccumulator(str(next(tmp_path.iterdir()))).Reload()
    assert [[event.step for event in events.Tensors(name)] for name in ("error", "train_steps")] == [[1, 2, 3]] * 2


def test_a_job_that_names_no_metric_shows_all_metrics_of_its_learner(world: Simulation, capsys: Capture):
    status = world.coordinator.ask(ReadJob("unnamed"))
    assert [metric.name for metric in status.headline] == ["accuracy", "rated_loss"] and status.by_node.worst == 50
    for command in ("status", "history"):
        assert {"accuracy", "macro_f1", "wrong", "gain", "train_steps"} <= set(
            run(capsys, "job", command, "unnamed")[1].split()
        )


def test_a_metric_that_never_gets_a_value_is_a_problem_of_the_job(project: Path):
    metrics = {"gain": "max", "typo": {"goal": "max", "formula": "wrong / exampels"}, "train_acc": "max"}
    status = finished(
        Simulation(2, PRESETS["lan"], torch_backend, seed=1),
        counting(project, "typo", metrics, evaluation={"where": "federated"}),
    )
    assert [problem.split(" has no value")[0] for problem in status.problems] == [
        "learner.metrics: typo",
        "learner.metrics: train_acc",
    ]
    assert (status.by_node.worst, status.by_node.best) == (-6, -4)


def test_a_node_that_withholds_class_counts_sends_no_confusion_counts(project: Path, monkeypatch: pytest.MonkeyPatch):
    setup = worker.WorkerSetup

    def withholding(*arguments: Any, **keys: Any) -> Any:
        made = setup(*arguments, **keys)
        return replace(made, withhold=("class_counts",)) if made.node == "node-2" else made

    monkeypatch.setattr(worker, "WorkerSetup", withholding)
    status = finished(
        Simulation(2, PRESETS["lan"], torch_backend, seed=1),
        counting(project, "shy", NAMED, evaluation={"where": "federated"}),
    )
    assert status.class_metrics.confusion == ((4, 1), (0, 1)) and status.metrics["error"] == 0.3


BUILT_IN = {
    "name": "digits",
    "method": {"name": "fedavg"},
    "model": {"name": "mlp", "hidden": [8]},
    "train": {"rounds": 3},
}


def test_the_built_in_loop_gives_the_metrics_of_scikit_learn():
    opened = []

    def backend(*arguments: Any) -> Any:
        opened.append(torch_backend(*arguments))
        return opened[-1]

    world = Simulation(2, PRESETS["lan"], backend, seed=1)
    evaluation = {"where": "federated", "metrics": ["macro_f1", "recall_3"], "keep_best": True}
    status = finished(world, {**BUILT_IN, "data": {"partition": {"kind": "shards"}}, "evaluation": evaluation})
    module, rows = opened[-1][0].models.module().eval(), opened[-1][0].rows
    module.load_state_dict(
        load(bytes(world.coordinator.files.contents[world.coordinator.ask(FetchResult("digits")).digest]))
    )
    x, true = (
        torch.cat(each) for each in zip(*(rows.held_out(slot).take(slice(None)) for slot in range(2)), strict=True)
    )
    predicted = module(x).argmax(1)
    assert status.metrics["macro_f1"] == pytest.approx(f1_score(true, predicted, average="macro"), abs=1e-12)
    assert status.metrics["recall_3"] == pytest.approx(recall_score(true, predicted, labels=[3], average="macro"))
    assert np.array_equal(status.class_metrics.confusion, confusion_matrix(true, predicted))
    assert [metric.name for metric in status.headline] == [
        "macro_f1",
        "recall_3",
        "loss",
    ] and status.by_node.name == "macro_f1"


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {"evaluation": {"by": "data_node"}},
        {"rounds": {"mode": "async", "buffer": 2}},
        {"method": {"name": "fog"}, "topology": {"layers": []}},
        {"method": {"name": "gossip"}},
        {"method": {"name": "fcddt", "cut": 1, "round_steps": 1}},
        {
            "method": {"name": "split", "round_steps": 1},
            "data": {"views": {"plain": "none", "blurred": "gaussian_blur"}},
        },
        {"method": {"name": "centralized", "round_steps": 1}, "privacy": {"share_samples": True}},
        *({"method": {"name": name}, "evaluation": {"where": "federated"}} for name in ("ditto", "per_fedavg")),
        {"method": {"name": "fmtl", "relate_every": 1}, "evaluation": {"where": "federated"}},
    ],
    ids=lambda changes: changes.get("method", {}).get("name") or next(iter(changes)),
)
def test_the_built_in_loop_counts_classes_under_every_method(changes: dict[str, Any]):
    evaluation = {**changes.get("evaluation", {}), "metrics": ["accuracy", "macro_f1"]}
    status = finished(
        Simulation(2, PRESETS["lan"], torch_backend, seed=1), {**BUILT_IN, **changes, "evaluation": evaluation}
    )
    matrix = np.array(status.class_metrics.confusion)
    assert status.metrics["accuracy"] == pytest.approx(matrix.trace() / matrix.sum())
    assert status.metrics["macro_f1"] == pytest.approx(np.mean([each.f1 for each in status.class_metrics.classes]))
