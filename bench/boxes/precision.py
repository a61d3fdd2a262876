"""Measures how far our mAP over a fleet is from that of `faster-coco-eval` on the same boxes in one place.

    python -m bench.boxes.precision [--seeds 3]

The labels are BCCD's, from $FOGLEARN_DATA. The detectors are made up, in several qualities and with several shapes of
scores. Their photos are cut at random over 1, 4 or 12 nodes. "Masked" is map50 from the fixed bins of secure
aggregation, which cannot tell close scores apart. The last row has made-up labels of 80 classes.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from itertools import product
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

import msgspec
import numpy as np

from bench.boxes.made_up_detections import SCORE_SHAPES, made_up_detections, node_results, random_labels, reference_map
from fog_learning.core.evaluation.average_precision import MAP50, MAP50_95, mean_average_precision
from fog_learning.core.evaluation.box_histograms import unpack_histograms
from fog_learning.core.evaluation.evaluation_sums import EXAMPLES, federated_metrics
from fog_learning.models.boxes import Array
from fog_learning.protocols.secure.ops.box_table import histograms_from_table, table_from_histograms

MAX_DIFFERENCE: Final = 0.01
CLASSES: Final = ("Platelets", "RBC", "WBC")
QUALITIES: Final = (0.1, 0.5, 0.95)


def bccd_labels(folder: Path) -> list[Array]:
    """Return the labels of the test list, in fractions of the photos."""
    labels = []
    for name in (folder / "ImageSets/Main/test.txt").read_text().split():
        objects = ElementTree.parse(folder / "Annotations" / f"{name}.xml").findall("object")
        rows = [
            [float(each.findtext(f"bndbox/{edge}", "")) for edge in ("xmin", "ymin", "xmax", "ymax")]
            + [CLASSES.index(each.findtext("name", ""))]
            for each in objects
        ]
        labels.append((np.array(rows).reshape(-1, 5) / [640, 480, 640, 480, 1]).astype(np.float32))
    return labels


def compare(seed: int, labels: Sequence[Array], classes: int, quality: float, shape: str, nodes: int) -> list[float]:
    """Return the differences in map50, map50_95 and masked map50, and the bytes of the largest evaluation."""
    rng = np.random.default_rng([seed, nodes])
    found = made_up_detections(rng, labels, classes, quality, shape, strays=60)
    results = node_results(rng, found, labels, classes, nodes)
    ours, reference = federated_metrics(results), reference_map(found, labels, classes)
    histograms = (unpack_histograms(result, result[EXAMPLES]) for result in results.values())
    table = sum(table_from_histograms(of_node) for of_node in histograms if of_node)
    masked = mean_average_precision(histograms_from_table(table, classes)) or 0.0
    return [
        abs(ours[MAP50] - reference[MAP50]),
        abs(ours[MAP50_95] - reference[MAP50_95]),
        abs(masked - reference[MAP50]),
        max(len(msgspec.msgpack.encode(result)) for result in results.values()),
    ]


def _show(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def _show_worst(title: str, comparisons: list[list[float]]) -> float:
    map50, map50_95, masked, size = np.max(comparisons, 0).tolist()
    _show(f"{title:<32}{map50:>8.4f}{map50_95:>10.4f}{masked:>8.4f}{size / 1000:>11.1f}")
    return float(max(map50, map50_95))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    seeds = range(parser.parse_args().seeds)
    if "FOGLEARN_DATA" not in os.environ:
        parser.error("set FOGLEARN_DATA to the folder that holds bccd")
    labels = bccd_labels(Path(os.environ["FOGLEARN_DATA"]) / "bccd/BCCD")
    _show(f"{'largest difference':<32}{MAP50:>8}{MAP50_95:>10}{'masked':>8}{'kB a node':>11}")
    differences = []
    for photos, shape in product((len(labels), 5), SCORE_SHAPES):
        comparisons = [
            compare(seed, labels[:photos], len(CLASSES), quality, shape, nodes)
            for seed, quality, nodes in product(seeds, QUALITIES, (1, 4, 12))
        ]
        differences.append(_show_worst(f"{photos} photos, scores {shape}", comparisons))
    many_classes = random_labels(np.random.default_rng(0), photos=1000, classes=80, per_photo=7)
    comparisons = [compare(seed, many_classes, 80, 0.5, "spread", nodes=4) for seed in seeds]
    differences.append(_show_worst("1000 photos, 80 classes", comparisons))
    is_met = max(differences) <= MAX_DIFFERENCE
    _show(f"target, within {MAX_DIFFERENCE}: {'met' if is_met else 'MISSED'} ({max(differences):.4f})")
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
