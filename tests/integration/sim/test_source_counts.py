"""What the coordinator checks and shows when a detector counts the objects that a source sees."""

from __future__ import annotations

import pytest

from fogctl.show.source_states import source_lines
from support.counting import counter_signature
from support.fed_fleet import FedWorld, live_source
from support.loops import LOOP
from support.serving import serving_job

METHOD = {"name": "serve", "sources": ["belt"], "events": "plant"}


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> FedWorld:
    world = FedWorld(monkeypatch)
    assert world.add_model(b"pets", signature=counter_signature()) == "m:2"
    return world


@pytest.mark.parametrize(
    ("model", "keys", "expected"),
    [
        ("m:2", {"count_classes": ["dogs"]}, "m:2 has no class 'dogs', which method.count_classes (--count) names; "),
        ("m:1", {"min_score": 0.5}, "m:1 is not an object detector, so serve it without method.min_score"),
        ("m:2", {"min_score": 50}, "method.min_score"),
        ("m:2", {"min_score": 0.5, "sources": [], "events": None}, "name one in `method.sources`"),
    ],
)
def test_keys_that_do_not_fit_are_refused_at_once(world, model, keys, expected):
    job = serving_job(model, method=METHOD | keys, nodes={"select": {}})
    assert expected in world.coordinator.request("job.submit", spec=job).error


def test_counts_are_shown_and_neither_a_rollout_without_the_class_nor_a_loop_starts(world):
    world.serve("m:2", method=METHOD | {"count_classes": ["dog"]}, nodes={"select": {}})
    world.report("node-1", live_source("node-1", counts={"cat\x1b[0m": 1, "dog": 12}))
    world.report("node-2", live_source("node-2", counts={}))
    assert source_lines(world.serving_status())[-2:] == [
        "node-1: belt sees 12 × dog, 1 × cat�[0m",
        "node-2: belt sees no objects",
    ]
    cows = world.add_model(b"cows", signature=counter_signature(["cat", "cow"]))
    error = world.expect_refusal("rollout.start", job="s", model=cows, policy={"breaking": True, "canary": 0})
    assert error.startswith("m:3 has no class 'dog'")
    assert "an object detector cannot be labelled" in world.expect_refusal("loop.start", model="m", spec=LOOP)
