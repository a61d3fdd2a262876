"""The example projects and the templates of `fogctl new` on a live fleet. tests/models has the one that downloads a
model.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from e2e.conftest import Fleet
from foglearn.client import Client
from foglearn.fleet.local_fleet import CLOUD_NODE
from support.example_projects import EXAMPLES, SLOW_TIMEOUT_S, fleet_with_client, fogctl, set_options

Live = tuple[Fleet, Client]
LONG_DEADLINE = set_options("stragglers.deadline_s=600")
"""A round waits for all updates, so the weights do not depend on the speed of this machine."""


@pytest.fixture(scope="module")
def live(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Live]:
    with fleet_with_client(tmp_path_factory.mktemp("fleet")) as running:
        yield running


@pytest.mark.parametrize(
    ("reference", "nodes"),
    [("simulated", 1), *(pytest.param(kind, 2, marks=pytest.mark.slow) for kind in ("simulated", "live"))],
)
@pytest.mark.slow
def test_killed_workers_change_no_bit_of_the_photo_classifier(
    live: Live, reference: str, nodes: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    (fleet, client), file = live, tmp_path / "shapes" / "job.yaml"
    fogctl(capsys, "new", file.parent, "--template", "torch")
    submit = ("submit", file, *LONG_DEADLINE, *set_options(f"nodes.select.names={fleet.agents[:nodes]}"))
    if reference == "live":
        expected = fleet.finished(client, fogctl(capsys, *submit)["job"], SLOW_TIMEOUT_S)["digest"]
    else:
        expected = fogctl(capsys, "sim", file, "--nodes", nodes, "--out", tmp_path, *LONG_DEADLINE)["result"]["digest"]

    job = fogctl(capsys, *submit)["job"]
    for node, number in (("agent-1", 2), (CLOUD_NODE, 4)):
        fleet.until(
            client, job, lambda status, number=number: status["round"] >= number, f"round {number}", SLOW_TIMEOUT_S
        )
        (worker,) = psutil.Process(fleet.processes[node].pid).children()
        os.kill(worker.pid, signal.SIGKILL)
        assert client.request("job.status", job=job)["round"] < 10, "the kill came too late to show anything"
    status = fleet.finished(client, job, SLOW_TIMEOUT_S)
    assert [(record["round"], record["updates"]) for record in status["history"]] == [
        (number, nodes) for number in range(1, 11)
    ]
    assert status["digest"] == expected and status["metrics"]["macro_f1"] > 0.8


@pytest.mark.slow
def test_scikit_learn_trains_without_torch_in_any_process(
    live: Live, tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    fleet, client = live
    fogctl(capsys, "new", tmp_path / "linear", "--template", "sklearn")
    job = fogctl(capsys, "submit", tmp_path / "linear" / "job.yaml", *set_options("train.rounds=1000000"))["job"]
    fleet.until(client, job, lambda status: status["round"] >= 5, "round 5", SLOW_TIMEOUT_S)
    libraries = {
        node: [Path(f"/proc/{pid}/maps").read_text() for pid in fleet.workers_of(node)]
        for node in (CLOUD_NODE, *fleet.agents)
    }
    status = fleet.cancel(client, job)
    assert {node: sorted("/sklearn/" in maps for maps in each) for node, each in libraries.items()} == {
        CLOUD_NODE: [False],
        "agent-1": [False, False, True],  # the worker, the watchdog, and the Learner's process
        "agent-2": [False, False, True],
    }
    assert not any("libtorch" in maps for each in libraries.values() for maps in each)
    assert status["metrics"]["accuracy"] > 0.85


@pytest.mark.slow
def test_segmentation_computes_iou_from_the_pooled_counts(live: Live, capsys: pytest.CaptureFixture[str]):
    fleet, client = live
    metrics = fleet.finished(
        client, fogctl(capsys, "submit", EXAMPLES / "segmentation" / "job.yaml")["job"], SLOW_TIMEOUT_S
    )["metrics"]
    assert metrics["iou"] == metrics["intersection"] / metrics["union"] > 0.8 and metrics["train_radius_loss"] < 0.1


@pytest.mark.slow
def test_the_table_template_trains_on_its_sample_and_is_served(
    live: Live, tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    fleet, client = live
    fogctl(capsys, "new", tmp_path / "pumps", "--template", "table")
    assert (
        fleet.finished(client, fogctl(capsys, "submit", tmp_path / "pumps" / "job.yaml")["job"], SLOW_TIMEOUT_S)[
            "metrics"
        ]["macro_f1"]
        > 0.8
    )
    fogctl(capsys, "model", "export", "pumps", "--precision", "float32")
    fogctl(capsys, "serve", "pumps", "--on", "node=agent-1")
    (tmp_path / "new.csv").write_text("rpm,temperature,vibration,pressure\n1450,60,2,4\n1380,72,2.6,5.4\n")
    assert [answer["answer"] for answer in fogctl(capsys, "infer", "pumps", tmp_path / "new.csv")["answers"]] == [
        "ok",
        "blocked",
    ]
