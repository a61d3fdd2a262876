"""The root of a job with a strategy begins on a node that may run it."""

from __future__ import annotations

from fog_common.wire.files.projects import STRATEGY_NOT_ALLOWED
from support.running_jobs import idle_world
from support.stand_ins import CoordinatorWorld

BARRED = f"{STRATEGY_NOT_ALLOWED}: it is unsigned"


def submitted(problem: str, *nodes: str) -> CoordinatorWorld:
    world = idle_world(edges=2, clouds=3)
    for node in nodes:
        world.nodes[node].problems["digits"] = (problem,)
    world.submit(strategy={"name": "mine"})
    world.run(6.0)
    return world


def test_the_root_tries_each_node_of_its_tier_until_one_allows_the_strategy():
    world = submitted(BARRED, "cloud-1", "cloud-2")
    assert world.status()["state"] == "running" and world.live_tasks()["server"] == "cloud-3"


def test_the_job_fails_if_no_node_of_the_roots_tier_allows_the_strategy():
    status = submitted(BARRED, "cloud-1", "cloud-2", "cloud-3").status()
    assert (status["state"], status["problems"]) == ("failed", [f"cloud-3: {BARRED}"])


def test_a_bug_in_the_strategy_is_not_retried_on_another_node():
    assert submitted("aggregate raised KeyError", "cloud-1").status()["problems"] == [
        "cloud-1: aggregate raised KeyError"
    ]
