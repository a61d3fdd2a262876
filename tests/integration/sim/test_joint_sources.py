"""A model of `fpl` or `split` is fed from one source that brings all its inputs, or is refused with a remedy."""

from __future__ import annotations

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from fog_common.wire.api.jobs import ModelCard, SourceInputs
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.serving.deployment import TensorSpec
from fog_common.wire.serving.sources import filters_overlap, source_mismatch
from fog_coordinator.serving.joint_inputs import input_features
from support.fed_fleet import equip
from support.serving import SIGNATURE, ServingWorld, serving_job, standin_version

METHOD = {"name": "serve", "sources": ["press"]}
SOURCES = {"motor": SourceInputs(node="node-1"), "ram": SourceInputs(node="node-2", data="force")}
INPUTS = Inputs((1,), features=("current",), others={"force": Inputs((1,), features=("force",))})
CARD = ModelCard(job="m", model={"name": "mlp"}, inputs=INPUTS, sources=SOURCES)
EXPORTED = replace(
    SIGNATURE, inputs=tuple(TensorSpec(name, "FP32", (-1, 1)) for name in SOURCES), features=("current",)
)
PRESS = {"card": CARD, "signature": EXPORTED, "data_keys": {"name": "current", "local": True}}


def press_world(*topics: str) -> ServingWorld:
    """Return a fleet with the model `m:1`, whose first nodes read these topics."""
    world = ServingWorld()
    for number, topic in enumerate(topics, 1):
        node = world.nodes[f"node-{number}"]
        node.profile = replace(node.profile, source_topics={"press": (topic,)})
        equip(world, f"node-{number}", press="mqtt")
    world.add_model(**PRESS)
    return world


def test_nodes_that_each_read_their_own_input_are_refused_unless_they_are_named():
    world = press_world("press/1/#", "press/2/#")
    for command in ("job.plan", "job.submit"):
        error = world.expect_refusal(command, spec=serving_job(method=METHOD))
        assert "(current from node-1, force from node-2), but node-1 reads only press/1/#" in error
        assert '`topic: ["press/1/#", "press/2/#"]`' in error and error.endswith("--node node-1")
    world.serve("m:1", method=METHOD, nodes={"select": {"names": ["node-1"]}})
    assert world.serving_status().signature.input_features == {"motor": ("current",), "ram": ("force",)}


@pytest.mark.parametrize("topics", [("press/#", "press/2/#"), ("press/1/#", "press/2/#", "press/#"), ("all",)])
def test_a_source_that_may_bring_all_inputs_is_accepted(topics):
    world = press_world(*topics).serve("m:1", method=METHOD)
    assert len(world.servers()) == len(topics) and "refused" not in {each.state for each in world.servers().values()}


def test_a_job_without_sources_names_no_quantities_of_its_inputs():
    world = press_world("press/#")
    world.serve("m:1")
    assert world.serving_status().signature.input_features is UNSET


@pytest.mark.parametrize(
    ("data_keys", "expected"),
    [
        ({"name": "t"}, {"left": ("b", "a"), "right": ("a",)}),
        ({"name": "t", "local": True}, {"left": ("left.b", "left.a"), "right": ("right.a",)}),
        ({}, {"left": ("left.b", "left.a"), "right": ("right.a",)}),
    ],
)
def test_columns_of_the_same_name_are_one_quantity_only_if_they_came_from_one_table(data_keys, expected):
    sources = {"left": SourceInputs(channels=(1, 0)), "right": SourceInputs(channels=(0,))}
    card = replace(CARD, inputs=Inputs((2,), features=("a", "b")), sources=sources)
    assert input_features(standin_version(b"", card=card, data_keys=data_keys)) == expected


@pytest.mark.parametrize(
    "source", [SourceInputs(data="photos"), SourceInputs(data="unknown"), SourceInputs(channels=(7,))]
)
def test_a_view_that_is_no_table_has_no_quantities(source):
    inputs = replace(INPUTS, others={"photos": Inputs((1, 8, 8))})
    card = replace(CARD, inputs=inputs, sources=SOURCES | {"ram": source})
    assert input_features(standin_version(b"", card=card)) == {"motor": ("current",)}


@pytest.mark.parametrize(
    ("kind", "features", "reason"),
    [
        ("rtsp", UNSET, "one image at a time, but the model takes motor, ram together; serve it without --source"),
        ("rtsp", {"motor": ("a",), "ram": ("b",)}, "the model takes readings; serve it from a sensor"),
        ("mqtt", UNSET, "no columns for its input ram; serve it without --source"),
        ("mqtt", {"ram": ("b",)}, "no columns for its input motor;"),
        ("mqtt", {"motor": ("a",), "ram": ("b", "c")}, "no columns for its input ram;"),
    ],
)
def test_a_source_that_cannot_fill_every_input_does_not_fit(kind, features, reason):
    assert reason in source_mismatch(kind, replace(EXPORTED, input_features=features))


@pytest.mark.parametrize(
    ("first", "second", "overlap"),
    [
        ("p/1/#", "p/2/#", False),
        ("p/1", "p/1/a", False),
        ("p/+", "p", False),
        ("p/1/#", "p/1", True),
        ("p/+/a", "p/1/+", True),
        ("p/{machine}/a", "p/1/a", True),
        ("p/{machine}/a", "p/{machine}/b", False),
    ],
)
def test_filters_overlap_if_a_topic_matches_both(first, second, overlap):
    assert filters_overlap(first, second) == filters_overlap(second, first) == overlap
