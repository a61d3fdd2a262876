"""A job's trivial baseline, from the nodes' held-out rows through each protocol to every place that shows it."""

import json
from contextlib import nullcontext
from functools import partial

import numpy as np
import pytest
from msgspec import UNSET

import foglearn
from fog_common.wire.api.requests import ReadJob
from fog_coordinator.registry.report_text import NOT_BEATEN_REMEDY
from fog_learning.core.evaluation.baselines import baselines_of
from fog_sim import worker
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.world import Simulation
from fogctl.session import Session
from fogctl.show.baselines import NOT_BEATEN_WARNING
from support.cli import data_of, run

FEDERATED = {"evaluation": {"where": "federated"}}
MASKED = {"privacy": {"secure_aggregation": True}}
TREE = {"method": {"name": "fog"}, "topology": {"layers": [{"size": 3}]}}
JOB = {
    "name": "j",
    "method": {"name": "fedavg", "local_steps": 1},
    "model": {"name": "mlp", "hidden": [4]},
    "data": {"name": "digits"},
    "train": {"rounds": 2, "lr": 1e-6},
}


def finished(spec):
    """Run a job on six nodes, and return the fleet, the job's status and the labels on which it was evaluated."""
    backends = []

    def open_backend(*arguments):
        backend, costs = torch_backend(*arguments)
        backends.append(backend)
        return backend, costs

    world = Simulation(6, PRESETS["lan"], open_backend, seed=1)
    ended = world.run(world.submit(spec), 600.0)
    assert ended["state"] == "finished", ended["line"]
    rows = backends[-1].rows
    is_federated = spec.get("evaluation", {}).get("where") == "federated"
    parts = [rows.held_out(slot) for slot in range(6)] if is_federated else [rows.test()]
    return world, world.coordinator.ask(ReadJob("j")), np.concatenate([part.stored()[1] for part in parts])


@pytest.mark.parametrize(
    "sections",
    [
        pytest.param({"evaluation": {"by": "data_node"}}, id="data node"),
        pytest.param({"evaluation": {"metrics": ["accuracy"], "where": "federated"}}, id="class counts"),
        pytest.param(
            FEDERATED | {"data": {"name": "digits", "partition": {"kind": "labels", "labels_per_node": 2}}}, id="skewed"
        ),
        pytest.param(FEDERATED | TREE, id="tree"),
        pytest.param(FEDERATED | {"method": {"name": "gossip"}}, id="gossip"),
        pytest.param(FEDERATED | {"rounds": {"mode": "async", "buffer": 2}}, id="async"),
        pytest.param(FEDERATED | MASKED, id="masked"),
        pytest.param(FEDERATED | MASKED | TREE, id="masked tree"),
        pytest.param(FEDERATED | {"method": {"name": "fedavg"}, "model": {"name": "ridge"}, "train": {}}, id="ridge"),
    ],
)
def test_every_protocol_gives_the_commonest_class_of_all_held_out_examples(sections):
    _, status, labels = finished(JOB | sections)
    (prediction,) = status.baseline.predictions
    assert prediction.value == pytest.approx(np.bincount(labels).max() / len(labels))
    assert (status.baseline.model_value, status.problems) == (status.metrics["accuracy"], ())
    assert not [name for name in status.metrics if "baseline" in name]


def test_under_masks_only_the_result_has_a_baseline():
    world, _, _ = finished(JOB | FEDERATED | MASKED)
    rounds = world.coordinator.core.job_table["j"].history.rounds_after(0)
    assert [bool(baselines_of(closed_round.record.numbers)) for closed_round in rounds] == [False, True]


@pytest.mark.parametrize("sections", [FEDERATED, {"evaluation": {"by": "data_node"}}], ids=["federated", "data node"])
def test_nodes_that_withhold_class_counts_send_no_shares(sections, monkeypatch):
    monkeypatch.setattr(worker, "WorkerSetup", partial(worker.WorkerSetup, withhold=("class_counts",)))
    _, status, _ = finished(JOB | sections)
    assert "accuracy" in status.metrics and status.baseline is UNSET


def test_status_result_and_model_show_the_baseline_and_the_warning(monkeypatch, capsys, tmp_path):
    world, status, labels = finished(JOB | {"evaluation": {"keep_every": 1}})
    monkeypatch.setattr(Session, "client", lambda self, watching=False: nullcontext(world.coordinator))
    monkeypatch.setattr(
        "foglearn.result._download_to_folder", lambda client, folder, digest: memoryview(client.files.contents[digest])
    )
    counts = np.bincount(labels)
    text = f"accuracy {counts.max() / len(labels):.4f} with the commonest class ({counts.argmax()})"
    result = ("job", "result", "j", "--out", str(tmp_path))
    for words in (result, (*result, "--round", "1")):
        output = run(capsys, *words)[1]
        assert text in output and NOT_BEATEN_WARNING in output
    sentence = f"the commonest class ({counts.argmax()}) gets {100 * counts.max() / len(labels):.0f} % right. {NOT_BEATEN_REMEDY}"
    for words in (("job", "status", "j"), ("model", "show", "j")):
        assert sentence in run(capsys, *words)[1]
    for words in (("job", "status", "j"), result):
        assert data_of(run(capsys, *words, "--json")[1])["baseline"]["beaten"] is False
    assert json.loads((tmp_path / "j.json").read_text())["baseline"]["model_value"] == status.metrics["accuracy"]


@pytest.fixture
def meter(tmp_path, monkeypatch):
    """A table of hourly readings with a strong day, in which the label is the second column. Returns the readings."""
    hours = np.arange(600)
    rng = np.random.default_rng(0)
    power = np.round(5000 + 300 * np.sin(hours * 2 * np.pi / 24) + rng.normal(0, 10, len(hours)), 1)
    times = np.datetime64("2024-01-01T00:00:00") + hours * np.timedelta64(1, "h")
    lines = [f"{time}Z,{rng.normal():.3f},{value}\n" for time, value in zip(times, power, strict=True)]
    (tmp_path / "meter").mkdir()
    (tmp_path / "meter" / "meter.csv").write_text("time,wind,power\n" + "".join(lines))
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path))
    return power


FORECAST = {
    "data": {"name": "meter", "label": "power", "windows": {"length": 24, "time": "time", "forecast": 3}},
    "loss": "mse",
}


@pytest.mark.parametrize(
    ("sections", "beaten"),
    [
        pytest.param({}, False, id="untrained mlp"),
        pytest.param(FEDERATED | MASKED, False, id="masked"),
        pytest.param({"method": {"name": "fedavg"}, "model": {"name": "ridge"}, "train": {}}, True, id="ridge"),
    ],
)
def test_a_forecast_is_compared_with_the_last_day_in_the_unit_of_its_label(meter, sections, beaten):
    baseline = foglearn.simulate(JOB | FORECAST | sections, 3, level="message").result().baseline
    assert [each.kind for each in baseline.predictions] == ["last_season", "last_value", "mean"]
    last_day, _, mean = baseline.predictions
    assert (last_day.title, baseline.beaten) == ("the values a day (24 rows) earlier", beaten)
    assert last_day.value == pytest.approx(np.sqrt(np.mean(np.square(meter[24:] - meter[:-24]))), rel=0.25)
    assert mean.value == pytest.approx(meter.std(), rel=0.1)


@pytest.mark.parametrize("flags", [(), ("--local",)], ids=["fleet", "local"])
def test_sim_shows_the_baseline(meter, flags, capsys, tmp_path):
    (tmp_path / "job.yaml").write_text(json.dumps(JOB | FORECAST))
    words = ("sim", str(tmp_path / "job.yaml"), "--nodes", "2", *flags)
    best = data_of(run(capsys, *words, "--json")[1])["baseline"]["predictions"][0]
    output = run(capsys, *words)[1]
    assert f"Baseline: always answering {best['title']} is off by {best['value']:.3g}. {NOT_BEATEN_REMEDY}\n" in output
    assert ", in the unit of power (rmse on " in output
