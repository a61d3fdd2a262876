"""Which versions' references for drift a node keeps."""

from types import SimpleNamespace

import numpy as np

from fog_agent.worker.monitor.drift_references import DriftMonitor
from fog_agent.worker.monitor.sampling import AnsweredRows
from fog_common.wire.data.media import ImageInput
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_learning.job.drift_settings import Drift
from fog_learning.serving.inference.arrays import array_tensor


def test_the_version_that_was_served_last_keeps_its_reference_for_a_rollback(tmp_path):
    x, y = TensorSpec("x", "FP64", (-1,)), TensorSpec("y", "FP64", (-1,))
    request = SimpleNamespace(inputs=(array_tensor(x, np.ones(500)),), outputs=(array_tensor(y, np.ones(500)),))
    window = AnsweredRows([request], Signature((x,), (y,)))
    for version in (1, 2, 1, 3):
        monitor = DriftMonitor(Drift(every_s=0), tmp_path / "drift.json")
        monitor.add(0.0, version, window)
    assert [monitor.state(version).windows for version in (1, 2, 3)] == [2, 0, 1]


def test_the_photos_of_a_request_are_sampled_one_by_one():
    x, y = TensorSpec("x", "FP32", (-1, 3, 8, 8)), TensorSpec("y", "FP32", (-1,))
    request = SimpleNamespace(outputs=(array_tensor(y, np.ones(4, np.float32)),))
    rows = AnsweredRows([request, request], Signature((x,), (y,), image=ImageInput((8, 8))))
    assert [indices for _, indices in rows.by_request([5, 0, 3])] == [[0], [3], [1]]
