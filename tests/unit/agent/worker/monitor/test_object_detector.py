"""Of an object detector, a node watches only the pictures, and it takes no labels."""

from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

from fog_agent.worker.request_errors import HttpError
from fog_learning.job.drift_settings import Drift
from fog_learning.serving.inference.arrays import array_tensor
from fog_learning.serving.inference.messages import InferTensor
from support.counting import counter_signature
from support.loops import MonitoredNode

SIGNATURE = counter_signature()
WINDOW_ROWS = 100


@pytest.fixture
def node(tmp_path, monkeypatch) -> MonitoredNode:
    monkeypatch.setattr("support.loops.Drift", partial(Drift, window_rows=WINDOW_ROWS))
    return MonitoredNode(tmp_path, signature=SIGNATURE)


def show(node: MonitoredNode, brightness: float, windows: int, box_count: int = 0) -> None:
    """Let the model answer noisy frames between grey bars, with an output that has a line for each box."""
    rng = np.random.default_rng(windows)
    for _ in range(windows):
        frames = np.full((WINDOW_ROWS, 3, 8, 8), 114, np.float32)
        frames[:, :, 2:6] = brightness * rng.random((len(frames), 1, 4, 8), np.float32)
        output = InferTensor("output0", "FP32", (box_count, 6), bytes(24 * box_count))
        node.answered.offer(1, "", "", (array_tensor(SIGNATURE.inputs[0], frames),), (output,))
        node.monitor.tick()


def test_other_objects_are_no_drift_but_a_black_picture_between_grey_bars_is(node):
    show(node, 200, windows=4)
    show(node, 200, windows=2, box_count=300)
    assert (node.state().drift.windows, node.state().drift.state) == (6, "learning")
    show(node, 2, windows=2)
    assert (node.state().drift.state, node.state().drift.cause) == ("drifting", "black")


def test_nothing_is_captured_and_labels_are_refused_with_the_reason(node):
    node.sessions[1] = SimpleNamespace(signature=SIGNATURE)
    show(node, 200, windows=1)
    assert node.state().capture.rows == 0
    assert node.state().capture.problem.startswith("an object detector cannot be labelled")
    with pytest.raises(HttpError, match="m: an object detector cannot be labelled"):
        node.monitor.submit_feedback(b"{}")
