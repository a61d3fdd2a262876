"""A detector in a fleet that still has agents of 0.2.0."""

from msgspec.structs import replace

from fog_common.wire.data.boxes import Detector
from fog_common.wire.data.media import DeclaredImage, ImageInput
from fog_coordinator.fleet.serving_deployment import current_deployment
from support.serving import SIGNATURE, ServingWorld, serving_job, standin_version

DETECTOR = Detector("yolo", ("cat",))


def served_with_an_old_node(**fields):
    world = ServingWorld(2)
    world.wait(3.0)
    node = world.coordinator.core.node_table.get("node-2")
    node.profile = replace(node.profile, version="0.2.0")
    version = standin_version(b"graph")
    world.coordinator.files.put(b"graph")
    exports = {"float32": replace(version.exports["float32"], signature=replace(SIGNATURE, **fields))}
    job = world.submit(serving_job(world.coordinator.core.models.add(replace(version, exports=exports)).ref))
    world.wait_until(lambda: len(world.servers(job)) == 2)
    return world, job


def test_an_old_agent_serves_a_detector_for_tensors_and_gets_no_field_that_it_would_drop():
    world, name = served_with_an_old_node(
        detector=DETECTOR, image=ImageInput((2, 2)), declared_image=DeclaredImage((2, 2))
    )
    world.wait_until(lambda: world.answering_versions(name) == {"node-1": 1, "node-2": 1})
    job = world.coordinator.core.job_table[name].job
    assert current_deployment(job, "node-2", 0.0, "0.2.0").active.export.signature == SIGNATURE
    assert current_deployment(job, "node-1", 0.0, "0.3.0").active.export.signature.detector == DETECTOR


def test_a_graph_with_its_own_nms_is_kept_from_an_old_agent():
    world, name = served_with_an_old_node(detector=replace(DETECTOR, suppresses=True), image=ImageInput((2, 2)))
    servers = world.servers(name)
    assert "this detector needs 0.3.0" in servers["node-2"].note
    assert "0.3.0" not in (servers["node-1"].note or "")
