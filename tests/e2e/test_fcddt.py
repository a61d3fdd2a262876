"""Decomposed training on a fleet of real processes over mosquitto, with torch: it matches the uncut model, and survives
faults.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from e2e.conftest import ASK_S
from fog_common.wire.api.requests import ReadJob
from fog_common.wire.api.states import ENDED_STATES
from fog_learning.job.sections import JobFile, job_spec
from fog_learning.validation.job_reader import load_job
from fogctl.show.watch import summary_rows
from foglearn.client import Client
from foglearn.fleet.broker import find_mosquitto
from foglearn.fleet.local_fleet import CLOUD_NODE, LocalFleet
from support import uncut
from support.broker import require_program
from support.few import tiered_cases
from support.uncut import STEPS, TOLERANCES, backend_of, job_for, max_relative_error, uncut_losses

NODES = 3
EXAMPLE = Path(__file__).parents[2] / "examples" / "fcddt.yaml"
TIMEOUT_S = 120.0
HEADER_BYTES = 400
"""Overhead per message: topics and headers of its frames, acknowledgements, and its share of checkpoint replicas."""


@pytest.fixture(scope="module")
def toy(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return uncut.write_toy_data(tmp_path_factory.mktemp("toy"))


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory, toy: Path) -> Iterator[LocalFleet]:
    """Three agents and the cloud's, whose workers have torch."""
    require_program("mosquitto", find_mosquitto())
    folder = tmp_path_factory.mktemp("fleet")
    with LocalFleet(
        folder, NODES, broker="mosquitto", agent_options={"datasets": {"toy": str(toy)}}, log_level="INFO"
    ) as running:
        yield running


@pytest.fixture
def client(fleet: LocalFleet) -> Iterator[Client]:
    with fleet.client() as connected:
        fleet.wait_for_nodes(connected, NODES + 1)
        yield connected


def wait_for_status(client: Client, job: str, condition: Any, what: str) -> dict[str, Any]:
    """The first status for which `condition` holds."""
    end = time.monotonic() + TIMEOUT_S
    while not condition(status := client.request("job.status", job=job)):
        gave_up = time.monotonic() > end or status["state"] in ENDED_STATES
        assert not gave_up, f"no {what}: {status['state']}, {status['line']}, {status['problems']}, {status['why']}"
        time.sleep(ASK_S)
    return dict(status)


def submit(client: Client, job: JobFile | dict[str, Any], name: str) -> str:
    spec = job if isinstance(job, dict) else job_spec(job)
    return str(client.request("job.submit", spec={**spec, "name": name})["job"])


def wait_until_finished(client: Client, job: str) -> dict[str, Any]:
    return wait_for_status(client, job, lambda status: status["state"] == "finished", "end")


def losses(status: dict[str, Any]) -> list[float]:
    return [record["loss"] for record in status["history"]]


def example() -> dict[str, Any]:
    return job_spec(load_job(EXAMPLE))


@pytest.mark.parametrize(
    ("model", "cut", "shaped", "optimizer", "dtype"),
    tiered_cases(
        [
            ("cnn", 2, True, "adam", "float32"),
            ("mlp", 1, False, "momentum", "float32"),
            ("lenet5", 3, False, "sgd", "float64"),
        ],
        1,
        1,
    ),
)
def test_live_losses_are_those_of_the_uncut_model(
    client: Client, toy: Path, model: str, cut: int, shaped: bool, optimizer: str, dtype: str
) -> None:
    job = job_for(model, optimizer, NODES, dtype, round_steps=1, cut=cut, u_shaped=shaped)
    live = losses(wait_until_finished(client, submit(client, job, f"equal-{model}")))
    assert len(live) == STEPS[dtype]
    assert (
        max_relative_error(live, uncut_losses(job, backend_of(job, toy, NODES), STEPS[dtype], NODES))
        < TOLERANCES[dtype]
    )


@pytest.mark.slow
def test_the_example_learns_digits_with_its_trunk_in_the_cloud(client: Client) -> None:
    status = wait_until_finished(client, submit(client, example(), "learns"))
    assert [task["node"] for task in status["tasks"] if task["role"] == "trunk"] == [CLOUD_NODE]
    assert status["metrics"]["accuracy"] >= 0.95
    step, messages = status["step_bytes"], 3 * NODES + 1
    assert step["formula"] <= step["tensors"] <= 1.05 * step["formula"]
    assert step["measured"] <= 1.05 * step["formula"] + HEADER_BYTES * messages
    assert "by formula" in dict(summary_rows(client.ask(ReadJob(status["job"]))))["bytes per step"]
    profiles = [client.request("node.show", node=task["node"])["profile"] for task in status["tasks"]]
    assert all(profile["save_s"] and profile["machine"] for profile in profiles)
    measured = [
        profile["message_s"] for profile in profiles if profile["message_s"]
    ]  # on a busy machine a worker may run out of time for it
    assert status["plan"]["predicted"]["messaging_s"] > min(measured)


@pytest.mark.slow
def test_a_front_killed_in_a_step_resends_its_activations_and_the_job_continues(
    fleet: LocalFleet, client: Client
) -> None:
    job = submit(client, example(), "killed")
    wait_for_status(client, job, lambda status: status["round"] >= 3, "round 3")
    workers = fleet.workers_of("agent-2")
    assert workers
    for pid in workers:
        os.kill(pid, signal.SIGKILL)
    status = wait_until_finished(client, job)
    assert [record["round"] for record in status["history"]] == list(range(1, 16))
    assert {record["updates"] for record in status["history"]} == {NODES}, "no step was taken without it"
    assert status["metrics"]["accuracy"] >= 0.95


@pytest.mark.slow
def test_a_chain_whose_stage_is_killed_has_the_losses_of_the_uncut_model(fleet, client, toy):
    job = job_for("mlp", "adam", 1, "float64", round_steps=1, cut=[1, 2, 3], micro_batches=3)
    name = submit(client, job_spec(job) | {"nodes": {"select": {"names": ["agent-1"]}}}, "chain")
    status = wait_for_status(client, name, lambda status: status["round"] >= 3, "round 3")
    nodes = {task["task"]: task["node"] for task in status["tasks"]}
    assert len(set(nodes.values())) == 4
    for pid in fleet.workers_of(nodes["stage-0"]):
        os.kill(pid, signal.SIGKILL)
    live = losses(wait_until_finished(client, name))
    assert max_relative_error(live, uncut_losses(job, backend_of(job, toy, 1), STEPS["float64"], 1)) < 1e-9


@pytest.mark.slow
def test_draining_the_trunks_node_leaves_the_loss_curve_as_it_was(client: Client) -> None:
    spec = {
        **example(),
        "method": {"name": "fcddt", "cut": 1, "round_steps": 5},
        "train": {**example()["train"], "rounds": 40},
    }
    undisturbed = losses(wait_until_finished(client, submit(client, spec, "undisturbed")))
    job = submit(client, spec, "drained")
    wait_for_status(client, job, lambda status: status["round"] >= 5, "round 5")
    client.request("node.drain", node=CLOUD_NODE)
    try:
        status = wait_until_finished(client, job)
    finally:
        client.request("node.drain", node=CLOUD_NODE, undo=True)
    assert [task["node"] for task in status["tasks"] if task["role"] == "trunk"] != [CLOUD_NODE], "it did move"
    assert losses(status) == undisturbed
