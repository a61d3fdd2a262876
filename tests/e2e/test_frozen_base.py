"""The frozen base of a model from sums crosses the network once, and only to the nodes with data."""

import contextlib

import pytest

import foglearn
from e2e.conftest import Fleet
from fog_common.wire.api.requests import ReadModel
from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program
from support.pretrained import checkpoint, post, write_photos

TIMEOUT_S = 300.0


@pytest.mark.slow
def test_a_node_that_trains_and_then_serves_fetches_the_base_once_and_the_root_never(tmp_path):
    require_program("mosquitto", find_mosquitto())
    photos = write_photos(tmp_path / "photos", per_class=20)
    job = {
        "method": {"name": "fedavg"},
        "model": {"name": "ridge", "source": str(checkpoint(tmp_path / "tiny", "resnet"))},
        "data": {"name": "photos"},
        "evaluation": {"where": "federated"},
    }
    options = {"agent_options": {"datasets": {"photos": str(photos)}}, "log_level": "INFO"}
    with Fleet(tmp_path / "fleet", 1, broker="mosquitto", **options) as fleet, fleet.client(120.0) as client:
        fleet.wait_for_nodes(client, 2, TIMEOUT_S)
        api = foglearn.Fleet(client, contextlib.ExitStack())
        api.submit(job, name="colours").wait(timeout=TIMEOUT_S)
        (node,) = api.serve("colours", timeout=TIMEOUT_S).status().serving.nodes
        status, answer = post(f"{node.url}/v2/models/colours/infer/flat", (photos / "red/red-0.jpg").read_bytes())
        assert (status, answer["class"]) == (200, "red")
        parts = client.ask(ReadModel("colours")).version.exports["float32"].parts
        assert parts.base == client.ask(ReadModel("base-tiny:1")).version.source

    def fetched_digests(name):
        lines = (tmp_path / "fleet" / f"{name}.log").read_text().split("file fetched digest=")[1:]
        return [line[:12] for line in lines]

    assert fetched_digests("agent-1") == [parts.base.digest[:12], parts.head.digest[:12]]
    assert fetched_digests("cloud-1") == []
