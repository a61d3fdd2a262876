"""A job's input scale is computed from the nodes' summaries, fixed at the start, and kept for late joiners."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest
from msgspec.structs import replace

from fog_common.wire.control.messages import WorkerState
from fog_common.wire.data.inputs import ExampleSummary, Inputs, Moments
from support.stand_ins import CoordinatorWorld, FakeNode

JOB: dict[str, Any] = {
    "model": {"name": "mlp", "classes": 3, "input_shape": [2]},
    "data": {"name": "pets", "local": True},
    "evaluation": {"where": "federated"},
}


@dataclass
class Owner(FakeNode):
    """A node that reports these examples until its tasks are live, as a worker does."""

    examples: ExampleSummary | None = None

    def _worker(self, name: str, incarnation: int) -> WorkerState:
        return replace(super()._worker(name, incarnation), examples=None if self.tasks(name) else self.examples)


def examples(rows: int, mean: float, *features: str, deviation: float = 1.0) -> ExampleSummary:
    """Of two columns with this mean and deviation."""
    found = Moments(rows, rows, (mean, -mean), (rows * deviation**2,) * 2)
    return ExampleSummary((2,), features or ("a", "b"), ("cat", "dog"), moments=found)


def started_world(*nodes: Owner, **data: Any) -> CoordinatorWorld:
    world = CoordinatorWorld(FakeNode("cloud-1", "cloud", "cloud"), *nodes)
    world.run(1.0)
    world.submit(**{**JOB, "data": {**JOB["data"], **data}})
    world.run(3.0)
    return world


def join(world: CoordinatorWorld, late: Owner) -> None:
    world.nodes[late.name] = late
    world.boot(late.name)
    world.run(3.0)


def inputs_of(node: FakeNode) -> Inputs | None:
    return node.jobs["digits"].inputs


def test_the_scale_is_computed_over_all_rows_and_sent_to_every_node():
    nodes = (
        Owner("pi-1", examples=examples(30, 0.0)),
        Owner("pi-2", examples=examples(90, 4.0)),
        Owner("pi-3", examples=ExampleSummary((2,), ("a", "b"))),
    )
    world = started_world(*nodes)
    assert world.status()["state"] == "running"
    inputs = inputs_of(nodes[0])
    assert inputs is not None and (inputs.features, inputs.classes) == (("a", "b"), ("cat", "dog"))
    assert inputs.shift == pytest.approx((3.0, -3.0))
    assert inputs.divide == pytest.approx((2.0, 2.0)), "variance 1 inside the nodes, 3 between them"
    assert inputs_of(nodes[1]) == inputs_of(nodes[2]) == inputs


def test_a_node_with_a_stuck_column_has_the_job_refused_by_name():
    stuck = Owner("pi-3", examples=examples(30, 850.0, deviation=0.0))
    world = started_world(*(Owner(f"pi-{n}", examples=examples(30, 60.0)) for n in (1, 2)), stuck)
    assert world.status()["state"] == "failed"
    assert "on pi-3, a is stuck" in str(world.status())
    assert "fogctl node set NODE --label pets=sound" in str(world.status())
    world.reply_body("node.set", node="pi-3", labels={"pets": "sound"})
    world.submit(**JOB, name="again")
    world.run(3.0)
    assert stuck.tasks("again")


@pytest.mark.parametrize("is_back", [False, True])
def test_a_late_node_with_a_stuck_column_takes_no_part_until_somebody_vouches_for_it(is_back):
    nodes = [Owner(f"pi-{n}", examples=examples(30, 60.0)) for n in (1, 2, 3)]
    world, late = started_world(*nodes[: 2 + is_back]), nodes[2]
    world.kill_core()
    world.start_core()
    late.examples = examples(30, 850.0, deviation=0.0)
    if is_back:
        world.kill(late.name)
        world.run(200.0)
    join(world, late)
    assert not late.tasks("digits") and nodes[0].tasks("digits")
    assert "on pi-3, a is stuck" in str(world.status()["waits"])
    world.reply_body("node.set", node="pi-3", labels={"pets": "sound"})
    world.run(3.0)
    assert late.tasks("digits")


def test_every_task_learns_how_many_rows_each_slot_had_when_the_job_began():
    rows = {slot: 30 + slot for slot in range(2)}
    nodes = [Owner(f"pi-{slot + 1}", examples=replace(examples(30, 0.0), rows=rows)) for slot in range(2)]
    world = started_world(*nodes)
    placement = nodes[0].jobs["digits"].placement
    assert placement is not None
    assert {peer.slot: peer.examples for peer in placement.tasks if peer.slot >= 0} == rows
    nodes[0].examples = replace(examples(30, 0.0), rows={0: 2**32, 1: 2**32})
    world.boot("pi-1")
    world.run(10.0)
    placement = nodes[1].jobs["digits"].placement
    assert placement is not None
    assert {peer.slot: peer.examples for peer in placement.tasks if peer.slot >= 0} == rows, (
        "what a node says later changes nothing"
    )


def test_the_scale_is_kept_for_late_joiners_and_across_restarts():
    first = Owner("pi-1", examples=examples(30, 0.0))
    world = started_world(first)
    inputs = inputs_of(first)
    late = Owner("pi-2", examples=examples(900, 50.0))
    world.kill_core()
    world.start_core()
    join(world, late)
    first.restart_worker(world.now, "digits")
    world.run(3.0)
    assert inputs is not None and inputs_of(first) == inputs_of(late) == inputs
    assert late.tasks("digits")


def test_mismatched_columns_fail_the_job_and_name_their_nodes():
    world = started_world(
        Owner("pi-1", examples=examples(30, 0.0)), Owner("pi-2", examples=examples(30, 0.0, "a", "c"))
    )
    status = world.status()
    assert status["state"] == "failed"
    assert "pi-1 has columns b besides the common ones; pi-2 has columns c besides the common ones" in status["line"]


def test_a_late_joiner_with_other_columns_takes_no_part_and_is_told_why():
    world = started_world(Owner("pi-1", examples=examples(30, 0.0)))
    late = Owner("pi-2", examples=examples(30, 0.0, "b", "c"))
    join(world, late)
    assert not late.tasks("digits")
    assert any("its examples have columns c besides the common ones" in str(wait) for wait in world.status()["waits"])


def test_a_job_says_what_to_do_if_no_node_has_enough_rows_to_report_its_means():
    world = started_world(Owner("pi-1", examples=ExampleSummary((2,), ("a", "b"))), min_rows=50)
    assert "no node has the 50 training examples (data.min_rows)" in world.status()["line"]


def test_byte_data_on_one_node_and_other_values_on_another_are_refused():
    default, other = (
        ExampleSummary((2,), shift=(33.0,), divide=(78.0,)),
        ExampleSummary((2,), moments=Moments(30, 30, (0.1, 0.1), (1.0, 1.0))),
    )
    assert (
        "pi-1 has bytes; pi-2 has other values"
        in started_world(Owner("pi-1", examples=default), Owner("pi-2", examples=other)).status()["line"]
    )


def test_per_node_scaling_records_each_nodes_scale_including_late_joiners():
    nodes = Owner("pi-1", examples=examples(30, 1.0)), Owner("pi-2", examples=ExampleSummary((2,), ("a", "b")))
    world = started_world(*nodes, scale="per_node")
    late = Owner("pi-3", examples=examples(40, 7.0))
    join(world, late)
    for _ in range(7):
        world.train()
        world.run(0.5)
    card = world.reply_body("job.result", job="digits")["model"]
    assert (card["scale"], card["inputs"]["shift"], card["inputs"]["features"]) == ("per_node", [], ["a", "b"])
    assert {name: scale["shift"] for name, scale in card["scales"].items()} == {
        "pi-1": [1.0, -1.0],
        "pi-3": [7.0, -7.0],
    }


KINDS: dict[str, Any] = {
    "method": {"name": "fpl", "junction": {"init": "random"}},
    "data": {
        "name": "pets",
        "local": True,
        "views": {
            "north": {"node": "pi-2"},
            "floor": {"node": "pi-1", "data": "steps", "model": {"name": "mlp", "input_shape": [3]}},
        },
    },
}
STEPS = ExampleSummary(
    (3,), ("x", "y", "z"), ("cat", "dog"), moments=Moments(30, 30, (1.0, 2.0, 3.0), (30.0,) * 3), data="steps"
)


def test_data_of_another_kind_has_a_scale_and_columns_of_its_own():
    nodes = Owner("pi-1", examples=STEPS), Owner("pi-2", examples=examples(30, 4.0))
    world = CoordinatorWorld(FakeNode("cloud-1", "cloud", "cloud"), *nodes)
    world.run(1.0)
    world.submit(**{**JOB, **KINDS})
    world.run(3.0)
    inputs = inputs_of(nodes[0])
    assert inputs is not None and inputs_of(nodes[1]) == inputs
    assert (inputs.features, inputs.shift) == (("a", "b"), (4.0, -4.0))
    assert {name: (each.features, each.shift) for name, each in inputs.others.items()} == {
        "steps": (("x", "y", "z"), (1.0, 2.0, 3.0))
    }
    placement = nodes[0].jobs["digits"].placement
    assert placement is not None
    assert {peer.slot: peer.node for peer in placement.tasks if peer.slot >= 0} == {0: "pi-2", 1: "pi-1"}, (
        "the views name the nodes"
    )


def test_a_node_that_claims_data_of_no_view_takes_no_part():
    nodes = Owner("pi-1", examples=replace(STEPS, data="jumps")), Owner("pi-2", examples=examples(30, 4.0))
    world = CoordinatorWorld(FakeNode("cloud-1", "cloud", "cloud"), *nodes)
    world.run(1.0)
    world.submit(**{**JOB, **KINDS})
    world.run(3.0)
    assert "its data set jumps is not one that the job uses" in str(world.status()["waits"])
