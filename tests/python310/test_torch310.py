"""What needs torch or Flower in the Python 3.10 of `make test-python310-torch`, beside the other tests that the target
runs there.
"""

from __future__ import annotations

import os

import numpy as np
import pytest

from fog_learning.validation.job_reader import job_from, load_job
from fog_sim.local import run_local
from support.paths import ROOT

pytestmark = pytest.mark.skipif(
    not os.environ.get("FOGLEARN_PYTHON"), reason="make test-python310-torch installs Python 3.10 and torch"
)


def test_the_built_in_loop_gives_the_same_weights_as_a_learner():
    job = {"name": "a", "method": {"name": "fedavg"}, "train": {"rounds": 3}}
    sections = {"model": {"name": "mlp", "hidden": [16]}, "data": {"name": "digits"}}
    in_worker = run_local(job_from(job | sections), 2).weights
    as_learner = run_local(
        job_from(job | {"learner": {"import": "foglearn:SupervisedLearner", "arguments": sections}}), 2
    ).weights
    for name, tensor in in_worker.items():
        np.testing.assert_allclose(as_learner[name], tensor.numpy(), atol=1e-4)


def test_a_flower_app_learns():
    assert run_local(load_job(ROOT / "examples/flower/job.yaml")).numbers["acc"] > 0.8
