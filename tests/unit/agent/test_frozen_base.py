"""Which nodes download the frozen base of a model from sums."""

import msgspec
import pytest

from fog_agent.shared.policy import with_needed_files
from fog_common.wire.control.messages import DesiredJob, Placement
from fog_common.wire.control.peers import Peer
from fog_common.wire.serving.deployment import StoredFile

BASE = StoredFile("b" * 64, 1000)
PHOTOS = {"name": "ridge", "base": {"file": msgspec.to_builtins(BASE), "image": {"size": [8, 8]}}}
TEXTS = {"name": "ridge", "base": {"file": msgspec.to_builtins(BASE), "image": None}}
FEDERATED = {"where": "federated"}
ALL_NODES = {"trainer", "aggregator", "server"}


@pytest.mark.parametrize(
    ("model", "evaluation", "expected"),
    [
        (PHOTOS, FEDERATED, {"trainer"}),
        (PHOTOS, {}, {"trainer", "server"}),
        (PHOTOS, {"by": "data_node"}, {"trainer"}),
        (TEXTS | {"classes": 2}, FEDERATED, {"trainer"}),
        (TEXTS, FEDERATED, ALL_NODES),
        (PHOTOS | {"name": "pretrained"}, FEDERATED, ALL_NODES),
    ],
)
def test_only_nodes_that_read_examples_download_the_base(model, evaluation, expected):
    tasks = tuple(Peer(role, role, 0 if role == "trainer" else -1, role, "site", "edge") for role in sorted(ALL_NODES))
    spec = {"model": model, "evaluation": evaluation}
    job = DesiredJob(
        job="j", spec=spec, placement=Placement(job="j", root="server", view=1, tasks=tasks), files=(BASE,)
    )
    assert {node for node in ALL_NODES if with_needed_files(job, node).files} == expected
