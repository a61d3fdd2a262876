"""Learners that go wrong on a live fleet: each fails its job with an error that names the node and the line, and other
jobs are unaffected.
"""

from __future__ import annotations

import os

import psutil
import pytest

from fog_learning.training.process.parent import MAX_LINES_PER_CALL
from foglearn.fleet.local_fleet import CLOUD_NODE
from support.learner_jobs import PROJECT, faulty_spec, learner_spec, line_of

from .conftest import Fleet


def with_installed_learner(spec, node):
    """The job on one node, with its Learner as an installed module."""
    del spec["learner"]["project"]
    return spec | {
        "nodes": {"select": {"names": [node]}},
        "placement": {"names": [node]},
        "evaluation": {"where": "federated"},
    }


def has_ended(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(PROJECT), prepend=os.pathsep)
        options = {"allow_models": ["linear", "faulty", "uneven"], "spawner": ""}
        with Fleet(tmp_path_factory.mktemp("fleet"), 2, agent_options=options) as fleet, fleet.client(30.0) as client:
            fleet.wait_for_nodes(client, 3)
            yield fleet, client


@pytest.mark.parametrize(
    ("how", "since", "words"),
    [
        pytest.param(
            "imports",
            0,
            ["a_package_that_nobody_has is not installed", line_of("import a_package")],
            marks=pytest.mark.slow,
        ),
        ("crashes", 2, ["signal 11", line_of("string_at")]),
        pytest.param("exits", 2, ["called exit(3)", line_of("sys.exit")], marks=pytest.mark.slow),
        pytest.param("prints", 2, ["did not return within 8 s", "faulty.py:"], marks=pytest.mark.slow),
        pytest.param("hangs", 2, ["did not return within 8 s", line_of("sum(range")], marks=pytest.mark.slow),
    ],
)
def test_a_faulty_learner_fails_only_the_job_that_uses_it(fleet, how, since, words):
    fleet, client = fleet
    limit_s = 8.0 if how in ("prints", "hangs") else 600.0
    bad = client.request(
        "job.submit", spec=with_installed_learner(faulty_spec(how, since, limit_s, name=how), "agent-1")
    )["job"]
    on_other_node = client.request(
        "job.submit", spec=with_installed_learner(learner_spec(name=f"beside-{how}"), "agent-2")
    )["job"]
    on_same_node = client.request(
        "job.submit", spec=with_installed_learner(learner_spec(name=f"behind-{how}"), "agent-1")
    )["job"]
    status = fleet.until(client, bad, lambda status: status["state"] == "failed", "failed", 120.0)
    assert [word for word in ("agent-1", *words) if word not in status["line"]] == [], status["line"]
    statuses = [
        fleet.until(client, job, lambda status: status["state"] == "finished", "finished")
        for job in (on_other_node, on_same_node)
    ]
    assert statuses[0]["digest"] == statuses[1]["digest"]
    assert fleet.worker_log("agent-1", bad).count("spam" * 20) <= 10 * MAX_LINES_PER_CALL


@pytest.mark.parametrize(
    ("how", "words"),
    [("differs", "share different arrays: 42 values"), ("rebases", "the frozen base is not the same on all nodes: ")],
)
def test_a_job_fails_before_training_if_the_learners_of_its_nodes_differ(fleet, how, words):
    fleet, client = fleet
    spec = with_installed_learner(faulty_spec(how, name=how), "agent-1") | {"nodes": {"count": 2}}
    status = fleet.until(
        client, client.request("job.submit", spec=spec)["job"], lambda status: status["state"] == "failed", "failed"
    )
    assert words in status["line"]


def test_a_server_needs_no_code_and_a_learner_ends_with_its_worker(fleet):
    fleet, client = fleet
    spec = with_installed_learner(faulty_spec("spawns", since=1, name="long", train={"rounds": 100_000}), "agent-2") | {
        "placement": {"names": [CLOUD_NODE]}
    }
    job = client.request("job.submit", spec=spec)["job"]
    fleet.until(client, job, lambda status: status["round"] >= 2, "second round")
    server, trainer = (psutil.Process(fleet.workers_of(node)[0]) for node in (CLOUD_NODE, "agent-2"))
    (learner,) = (child for child in trainer.children() if child.name() != "sh")
    (helper,) = learner.children()
    assert server.children() == []
    assert not [
        each.path for process in (server, trainer, learner) for each in process.memory_maps() if "libtorch" in each.path
    ]
    trainer.kill()
    fleet.until(client, job, lambda status: has_ended(learner) and has_ended(helper), "end of the Learner")
    fleet.cancel(client, job)


def test_a_warning_of_the_last_round_is_in_the_last_status(fleet):
    fleet, client = fleet
    spec = with_installed_learner(
        learner_spec("uneven:Uneven", {"arguments": {"how": "idle", "slots": [0]}}, name="idle"), "agent-2"
    )
    job = client.request("job.submit", spec=spec | {"evaluation": {"where": "none"}})["job"]
    (warning,) = fleet.until(client, job, lambda status: status["state"] == "finished", "finished")["warnings"]
    assert warning.startswith("agent-2: a round of training changed no weight")
