"""A simulated fleet that serves on the real ONNX Runtime."""

from __future__ import annotations

from fog_learning.serving.export.probe import ProbeSession
from fog_learning.serving.inference.session import feed_of
from fog_sim.costs import torch_backend
from support.exported import small_export
from support.serving import REQUEST, ServingWorld


def test_the_simulator_serves_with_the_real_runtime():
    files, world = small_export(), ServingWorld(1, torch_backend)
    world.serve(world.add_model(files.full_model_bytes, signature=files.export.signature))
    assert (
        world.infer("node-1").outputs[0].data
        == ProbeSession(files.full_model_bytes).run(feed_of(REQUEST.inputs))[0].tobytes()
    )
