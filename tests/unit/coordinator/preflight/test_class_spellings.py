"""Nodes may have different classes for `ridge`, but not two spellings of one."""

from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from fog_common.wire.control.messages import WorkerState
from fog_common.wire.control.preflight_findings import ClassSet
from fog_common.wire.data.inputs import ExampleSummary, Moments
from support.stand_ins import CoordinatorWorld, FakeNode


@dataclass
class Labelled(FakeNode):
    names: tuple[str, ...] = ()

    def _worker(self, name: str, incarnation: int) -> WorkerState:
        examples = ExampleSummary((1,), ("a",), self.names, moments=Moments(50, 50, (0.0,), (50.0,)))
        classes = ClassSet(3, len(self.names), "-".join(self.names), self.names)
        return replace(super()._worker(name, incarnation), examples=examples, classes=classes)


@pytest.mark.parametrize(("name", "is_refused"), [("Worn", True), ("bent", False)])
def test_a_class_that_two_nodes_spell_differently_is_named(name: str, is_refused: bool):
    nodes = Labelled("pi-1", names=("good", "worn")), Labelled("pi-2", names=(name, "good"))
    world = CoordinatorWorld(FakeNode("cloud-1", "cloud", "cloud"), *nodes)
    world.run(1.0)
    model = {"name": "ridge", "classes": 3, "input_shape": [1]}
    sections = {"data": {"name": "parts", "local": True}, "evaluation": {"where": "federated"}}
    world.submit(method={"name": "fedavg"}, model=model, train={}, **sections)
    world.run(3.0)
    status = world.status()
    assert status["state"] == ("failed" if is_refused else "running")
    assert ("called worn on pi-1, but Worn on pi-2" in str(status)) == is_refused
