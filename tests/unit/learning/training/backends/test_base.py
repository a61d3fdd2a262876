"""Backends by name: what each of them imports, and that all of them speak one protocol."""

from __future__ import annotations

import pytest

from fog_learning.core.backend import BACKENDS, open_backend
from fog_learning.job.sections import JobFile

JOB = JobFile("j", {"name": "fedavg"}, {"name": "mlp"})
OTHERS = (
    "onnx",
    "onnx_front",
    "exports",
    "learner",
    "sums",
    "baseline",
    "photo_baseline",
    "detector",
)
"""These take a model of the registry, a Learner or a model that numpy trains, and have tests of their own."""
TRAINING = [name for name in BACKENDS if name.removesuffix("_refit") not in OTHERS]


@pytest.mark.parametrize("name", TRAINING)
def test_every_training_backend_passes_preflight_trains_and_round_trips_weights(name: str):
    backend = open_backend(name, JOB, {"trainer-0": 0}, 2, paths={}, weights={}, allow_models=())
    assert backend.preflight() == []
    backend.assign({"trainer-0": 0, "trainer-1": 1}, 2)
    weights = backend.run("init", "server", {}, {})[0]["weights"]
    trained, numbers = backend.run("train", "trainer-1", {"weights": weights}, {"round": 1, "slot": 1, "steps": 1})
    content = bytes(backend.encode(trained["weights"]))
    assert bytes(backend.encode(backend.decode(content))) == content != bytes(backend.encode(weights))
    assert numbers["examples"] > 0
    assert backend.weights == "" and backend.blocks == ()
    assert (backend.classes is None) is (name != "torch")


@pytest.mark.parametrize("name", TRAINING)
def test_only_a_backend_that_computes_has_a_speed(name: str):
    speed = open_backend(name, JOB, {}, 1).speed()
    assert (speed is None) is (name not in ("torch", "plain"))
    assert name != "torch" or (speed.flops > 1e6 and 1e-5 < speed.op_s < 1.0)


def test_an_unknown_backend_is_an_error():
    with pytest.raises(KeyError, match="abacus"):
        open_backend("abacus", JOB, {}, 1)
