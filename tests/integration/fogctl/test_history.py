"""`job history`, its loggers, `job compare` and `job nodes`, on jobs that the simulator has trained. The real libraries
read the logs back.
"""

from __future__ import annotations

import csv
import logging
import os
import subprocess
import sys
from contextlib import nullcontext
from itertools import accumulate
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from fog_common.wire.api.jobs import JobStatus
from fog_common.wire.api.requests import ReadJob
from fog_learning.data.loading import load_dataset
from fog_sim.costs import torch_backend
from fog_sim.links import PRESETS
from fog_sim.world import Simulation
from fogctl.session import Session
from fogctl.show.comparison import compare_jobs
from fogctl.show.history import csv_lines
from support.cli import data_of, run
from support.statuses import PRIMARY_METRICS, status_of

Capture = pytest.CaptureFixture[str]
JOB = {
    "method": {"name": "fedavg"},
    "model": {"name": "mlp", "hidden": [16]},
    "data": {"partition": {"kind": "shards"}},
    "train": {"rounds": 6},
}


@pytest.fixture(scope="module")
def trained() -> tuple[Simulation, Any]:
    """Return a fleet with the finished jobs `all` and `half`, and the backend of `half`."""
    opened = []

    def backend(*arguments: Any) -> Any:
        opened.append(torch_backend(*arguments))
        return opened[-1]

    world = Simulation(4, PRESETS["lan"], backend, seed=1)
    world.run(world.submit({**JOB, "name": "all", "evaluation": {"every": 2}}), 600.0)
    world.run(
        world.submit({**JOB, "name": "half", "participation": {"count": 2}, "evaluation": {"where": "federated"}}),
        600.0,
    )
    return world, opened[-1][0]


@pytest.fixture
def status(trained: tuple[Simulation, Any], monkeypatch: pytest.MonkeyPatch) -> JobStatus:
    """The status of the job `all`. Commands talk to the simulated coordinator."""
    monkeypatch.setattr(Session, "client", lambda self, watching=False: nullcontext(trained[0].coordinator))
    return trained[0].coordinator.ask(ReadJob("all"))


def midway(status: JobStatus) -> JobStatus:
    """Three rounds are complete; a node has not reported the bytes of the fourth."""
    return replace(
        status, state="running", history=(*status.history[:3], replace(status.history[3], counted="pending", bytes=1))
    )


def test_the_csv_has_every_digit_and_its_rounds_add_up_to_the_totals(status: JobStatus, capsys: Capture):
    rows = list(csv.DictReader(run(capsys, "job", "history", "all", "--csv")[1].splitlines()))
    assert [float(row["accuracy"]) if row["accuracy"] else None for row in rows] == [
        entry.numbers["accuracy"] for entry in status.history
    ]
    assert [row["round"] for row in rows if row["accuracy"]] == ["2", "4", "6"]
    for name, total in (("bytes", status.bytes.total), ("joules", status.energy_j.value)):
        sums = [float(row[f"cumulative_{name}"]) for row in rows]
        assert list(accumulate(float(row[f"round_{name}"]) for row in rows)) == pytest.approx(sums)
        assert sums[-1] == pytest.approx(total)
    assert (rows[0]["counted"], rows[0]["energy_source"]) == ("exact", "modelled")
    assert list(csv.DictReader(csv_lines(midway(status))))[-1]["cumulative_bytes"] == ""
    assert [line.split()[0] for line in run(capsys, "job", "history", "all")[1].splitlines()] == [
        "round",
        *"123456",
        "energy",
    ]


def test_metric_names_from_a_node_cannot_inject_formulas_or_replace_csv_columns():
    honest = status_of("finished", 1)
    forged_metrics = {**honest.history[0].numbers, "=cmd()": 1.0, "round": 9.0, "round_bytes": 9.0, "counted": 9.0}
    assert csv_lines(replace(honest, history=(replace(honest.history[0], numbers=forged_metrics),))) == csv_lines(
        honest
    )


def test_tensorboard_gets_each_round_once(status: JobStatus, capsys: Capture, tmp_path: Path):
    from tensorboard.backend.event_processing.plugin_event_accumulator import EventAccumulator
    from tensorboard.util.tensor_util import make_ndarray

    from fogctl.loggers.tensorboard import TensorBoardLogger

    first = TensorBoardLogger(tmp_path, status)
    first.log(midway(status))
    first.close(midway(status))
    for _ in range(2):
        assert run(capsys, "job", "history", "all", "--tensorboard", str(tmp_path))[:2] == (
            0,
            f"all: 6 rounds in {first.location}\n",
        )
    events = EventAccumulator(first.location).Reload()
    logged = [(event.step, make_ndarray(event.tensor_proto).item()) for event in events.Tensors("cumulative_bytes")]
    assert logged == [(entry.round, entry.bytes) for entry in status.history]
    assert [event.step for event in events.Tensors("accuracy")] == [2, 4, 6]
    assert events.SummaryMetadata("accuracy").plugin_data.plugin_name == "scalars"


@pytest.mark.slow
def test_mlflow_gets_one_run_with_the_job_file_each_round_once_and_the_final_state(
    status: JobStatus, capsys: Capture, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("os.environ", {"MLFLOW_DISABLE_TELEMETRY": "true", "XDG_CONFIG_HOME": str(tmp_path)})
    monkeypatch.chdir(tmp_path)
    from mlflow import MlflowClient

    from fogctl.loggers.mlflow import MlflowLogger

    uri = f"sqlite:///{tmp_path}/mlflow.db"
    MlflowLogger(uri, status).log(midway(status))
    assert [run(capsys, "job", "history", "all", "--mlflow", uri)[0] for _ in range(2)] == [0, 0]
    client = MlflowClient(uri)
    (logged,) = client.search_runs([client.get_experiment_by_name("foglearn").experiment_id])
    assert (logged.info.run_name, logged.info.status, logged.data.params["train.rounds"]) == ("all", "FINISHED", "6")
    assert logged.data.metrics["accuracy"] == status.metrics["accuracy"]
    sent = client.get_metric_history(logged.info.run_id, "cumulative_bytes")
    assert [(each.step, each.value) for each in sent] == [(entry.round, entry.bytes) for entry in status.history]
    code, _, error = run(capsys, "job", "history", "all", "--mlflow", "nowhere://at-all")
    assert code == 1 and error.startswith("error: --mlflow: ")


@pytest.mark.parametrize(
    "uri", ["nowhere://fog:s3cret@at-all?password=s3cret", "postgresql+nodriver://fog:s3cret@/runs"]
)
def test_a_store_that_cannot_be_opened_is_named_without_its_password(
    uri: str, status: JobStatus, capsys: Capture, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    code, out, error = run(capsys, "job", "history", "all", "--mlflow", uri, "--debug")
    assert code == 1 and "error: --mlflow: " in error and "s3cret" not in out + error


def test_mlflow_logs_and_errors_contain_no_password(
    status: JobStatus, capsys: Capture, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
):
    def client(uri: str) -> None:
        logging.getLogger("urllib3").warning("retrying %s", uri, exc_info=OSError(uri))
        raise OSError(f"no route to {uri}")

    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setattr("fogctl.loggers.mlflow.MlflowClient", client)
    code, _, error = run(capsys, "job", "history", "all", "--mlflow", "nowhere://fog:s3cret@at-all")
    assert code == 1 and "no route to nowhere://fog:***@at-all" in error
    assert "retrying nowhere://fog:***@at-all" in caplog.text and "s3cret" not in caplog.text


def test_mlflows_telemetry_is_off_when_it_is_imported(tmp_path: Path):
    (tmp_path / "mlflow.py").write_text(
        "import os; print(os.environ.get('MLFLOW_DISABLE_TELEMETRY')); raise SystemExit"
    )
    env = {name: value for name, value in os.environ.items() if name != "MLFLOW_DISABLE_TELEMETRY"} | {
        "PYTHONPATH": str(tmp_path)
    }
    assert (
        subprocess.check_output([sys.executable, "-c", "import fogctl.loggers.mlflow"], env=env, text=True) == "true\n"
    )


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("history a --mlflow x", 'pip install "foglearn[mlflow]"'),
        ("history a --tensorboard x", 'pip install "foglearn[tensorboard]"'),
        ("history a --follow", "--follow needs"),
        ("history a --csv --mlflow x", "--csv cannot be combined"),
        ("compare a a", "two or more different jobs"),
    ],
)
def test_bad_input_is_reported_before_anything_connects(
    words: str, text: str, capsys: Capture, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("fogctl.loggers.base.find_spec", lambda name: None)
    code, _, error = run(capsys, "job", *words.split())
    assert code == 2 and text in error


def test_a_comparison_names_the_keys_that_differ(status: JobStatus, capsys: Capture):
    one, other = data_of(run(capsys, "job", "compare", "all", "half", "--json")[1])["jobs"]
    assert other["settings"] == {
        "evaluation.every": "1",
        "evaluation.where": "federated",
        "participation.by": "random",
        "participation.count": "2",
    }
    assert one["bytes"] == status.bytes.total > other["bytes"]
    assert run(capsys, "job", "compare", "all", "half", "--target", "1")[1].count("not reached") == 2


@pytest.mark.parametrize(("name", "target", "rounds"), [("accuracy", 0.7, [2, 3]), ("loss", 0.5, [1, 1])])
def test_costs_are_compared_at_the_best_value_that_all_jobs_reached(name: str, target: float, rounds: list[int]):
    plain = status_of("finished", 3)
    curves = [zip(plain.history, values, strict=True) for values in ((0.5, 0.8, 0.9), (0.2, 0.6, 0.7))]
    jobs = [
        replace(plain, history=tuple(replace(entry, numbers={name: value}) for entry, value in curve))
        for curve in curves
    ]
    comparison = compare_jobs(jobs)
    assert comparison.by in PRIMARY_METRICS and comparison.target == target
    assert [job.reached.round for job in comparison.jobs] == rounds
    assert compare_jobs([*jobs, status_of("queued", 0)]).target is None


def test_the_class_counts_of_the_nodes_add_up_to_the_data_set(status: JobStatus):
    labels = np.bincount(load_dataset("digits", {}, {}).train_y).tolist()
    assert [sum(slot.classes.get(str(label), 0) for slot in status.slots) for label in range(10)] == labels
    assert all(len(slot.classes) < 10 and slot.rating is None and slot.rounds.share == 1.0 for slot in status.slots)


def test_job_nodes_shows_each_nodes_participation_and_accuracy_on_its_held_out_rows(
    trained: tuple[Simulation, Any], status: JobStatus, capsys: Capture
):
    world, backend = trained
    model = backend.models.module()
    backend.models.load(model, backend.decode(world.coordinator.results["half"]))
    slots = data_of(run(capsys, "job", "nodes", "half", "--json")[1])["slots"]
    for slot in slots:
        x, y = backend.rows.held_out(slot["slot"]).take(slice(None))
        assert (slot["rating"], slot["rated_round"]) == (
            pytest.approx((model(x).argmax(1) == y).double().mean().item()),
            6,
        )
    assert [
        sum(slot["rounds"][kind] for slot in slots) for kind in ("counted", "unchosen", "missed", "share")
    ] == pytest.approx([12, 12, 0, 2])
    assert all(
        name in run(capsys, "job", "nodes", "half")[1] for name in ("share", "not chosen", "accuracy", "class:rows")
    )
    assert ["participation" in run(capsys, "job", "status", job)[1] for job in ("all", "half")] == [False, True]
