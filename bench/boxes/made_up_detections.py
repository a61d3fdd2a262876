"""Made-up labels and detectors of any quality, and the mAP that `faster-coco-eval` gives them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import numpy as np

from fog_learning.array_type import Array
from fog_learning.models.boxes import Detections
from fog_learning.training.box_metrics import boxes_partial_result

SCORE_SHAPES: Final[dict[str, Callable[[Array], Array]]] = {
    "spread": lambda scores: scores,
    "near 0": lambda scores: 1e-6 * scores**4,
    "near 1": lambda scores: 1 - 1e-4 * (1 - scores),
    "narrow": lambda scores: 0.3 + 1e-3 * scores,
    "tenths": lambda scores: scores.round(1),
    "all equal": np.ones_like,
}


def random_boxes(rng: np.random.Generator, count: int) -> Array:
    corners = rng.uniform(0, 0.8, (count, 2))
    return np.hstack([corners, corners + rng.uniform(0.05, 0.2, (count, 2))])


def random_labels(rng: np.random.Generator, photos: int, classes: int, per_photo: float) -> list[Array]:
    return [
        np.column_stack([random_boxes(rng, count), rng.integers(classes, size=count)]).astype(np.float32)
        for count in rng.poisson(per_photo, photos)
    ]


def made_up_detections(
    rng: np.random.Generator, labels: Sequence[Array], classes: int, quality: float, shape: str, strays: float = 20
) -> list[Detections]:
    """Find most objects, some of them twice, and add about `strays` wrong boxes a photo. `quality` is from 0 to 1."""
    found = []
    for objects in labels:
        seen = np.repeat(objects, rng.choice(3, len(objects), p=[0.4 * (1 - quality), 0.4 + 0.4 * quality, 0.2]), 0)
        sides = np.tile(seen[:, 2:4] - seen[:, :2], 2)
        near = seen[:, :4] + sides * rng.normal(0, 0.16 - 0.12 * quality, sides.shape)
        stray_count = rng.poisson(strays)
        logits = np.concatenate([rng.normal(4 * quality - 2, 1, len(seen)), rng.normal(-2, 1, stray_count)])
        detections = Detections(
            np.vstack([near, random_boxes(rng, stray_count)]).astype(np.float32),
            SCORE_SHAPES[shape](1 / (1 + np.exp(-logits))).astype(np.float32),
            np.concatenate([seen[:, 4], rng.integers(classes, size=stray_count)]).astype(np.int64),
        )
        shuffled = detections.select(rng.permutation(len(logits)))
        found.append(shuffled.select(np.argsort(-shuffled.scores, kind="stable")))
    return found


def node_results(
    rng: np.random.Generator, found: Sequence[Detections], labels: Sequence[Array], classes: int, nodes: int
) -> dict[int, dict[str, float]]:
    """Cut the photos into runs of any length, also 0, and return the evaluation of each by its slot."""
    cuts = [0, *sorted(rng.integers(len(labels) + 1, size=nodes - 1)), len(labels)]
    spans = map(slice, cuts, cuts[1:])
    return {slot: boxes_partial_result(found[span], labels[span], classes) for slot, span in enumerate(spans)}


def reference_map(found: Sequence[Detections], labels: Sequence[Array], classes: int) -> dict[str, float]:
    from faster_coco_eval import COCO, COCOeval_faster

    def entry(photo: int, box: Array, number: float) -> dict[str, Any]:
        left, top, right, bottom = box.tolist()
        bbox = [left, top, right - left, bottom - top]
        return {"image_id": photo, "category_id": int(number) + 1, "bbox": bbox, "area": bbox[2] * bbox[3]}

    objects = [entry(photo, row[:4], row[4]) for photo, rows in enumerate(labels, 1) for row in rows]
    truth = COCO(
        {
            "images": [{"id": photo} for photo in range(1, len(labels) + 1)],
            "categories": [{"id": number, "name": str(number)} for number in range(1, classes + 1)],
            "annotations": [{**each, "id": number, "iscrowd": 0} for number, each in enumerate(objects, 1)],
        }
    )
    boxes = [
        {**entry(photo, box, number), "score": float(score)}
        for photo, detections in enumerate(found, 1)
        for box, score, number in zip(*detections, strict=True)
    ]
    evaluation = COCOeval_faster(truth, truth.loadRes(boxes), "bbox", print_function=lambda *_: None)
    evaluation.run()
    return {"map50": float(evaluation.stats[1]), "map50_95": float(evaluation.stats[0])}
