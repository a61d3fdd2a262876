"""Non-maximum suppression."""

import numpy as np
import pytest

from fog_common.wire.data.boxes import MAX_BOXES
from fog_learning.models.boxes import MAX_CANDIDATES, best_detections, overlaps


def test_the_overlap_is_the_intersection_over_the_union():
    others = np.array([[0, 0, 2, 2], [1, 0, 3, 2], [5, 5, 6, 6], [1, 1, 1, 1]], float)
    assert overlaps(others[:1], others)[0] == pytest.approx([1, 1 / 3, 0, 0])


@pytest.mark.parametrize(("count", "spread"), [(0, 1), (1, 1), (500, 20), (500, 500), (MAX_CANDIDATES + 500, 30)])
def test_it_keeps_the_boxes_that_a_loop_over_them_keeps(count, spread):
    rng = np.random.default_rng(count)
    corners = rng.integers(0, spread, (count, 2))
    boxes = np.hstack([corners, corners + rng.integers(10, 30, (count, 2))]).astype(float)
    class_scores = rng.random((count, 2)).round(2)  # many are equal
    scores, classes = class_scores.max(1), class_scores.argmax(1)
    kept = []
    for index in np.argsort(-scores, kind="stable")[:MAX_CANDIDATES]:
        rivals = [other for other in kept if classes[other] == classes[index]]
        if scores[index] >= 0.1 and not (overlaps(boxes[[index]], boxes[rivals]) > 0.5).any():
            kept.append(index)
    found = best_detections(boxes, class_scores, 0.1, 0.5)
    assert np.array_equal(found.boxes, boxes[kept[:MAX_BOXES]])
    assert np.array_equal(found.classes, classes[kept[:MAX_BOXES]])
