"""What `fogctl node show` says of a node's data sets."""

from __future__ import annotations

from dataclasses import dataclass

from msgspec.structs import replace

from fog_common.wire.api.requests import ReadNode
from fog_common.wire.control.messages import Profile
from fog_common.wire.data.contents import DatasetContents
from fogctl.commands.nodes import node_detail_lines
from support.stand_ins import CoordinatorWorld, FakeNode


@dataclass
class Owner(FakeNode):
    @property
    def profile(self) -> Profile:
        pets = DatasetContents(
            "pets", 16, 4, (12,), 30, {"ant": 1, "bee": 19}, ("a", "b"), notes=("the last column is a guess",)
        )
        return replace(
            super().profile,
            datasets=("maps", "new", "pets"),
            contents=(DatasetContents("maps", problem="it is a folder of PDFs"), pets),
        )


def test_a_nodes_data_sets_are_shown_with_contents_or_first_error():
    world = CoordinatorWorld(Owner("pi-1"))
    world.run(1.0)
    lines = [line.strip() for line in node_detail_lines(world.query(ReadNode("pi-1")))]
    at = lines.index("data sets, as they were when the agent last read them:")
    assert lines[at + 1 : at + 4] == [
        "maps: it is a folder of PDFs",
        "new",
        (
            "pets: 16 training and 4 test samples, shape [12], columns a, b …, 30 classes (ant: 1, bee: 19 …); "
            "the last column is a guess"
        ),
    ]
