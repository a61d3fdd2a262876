"""Measures how well `kmeans` on the patches of DINOv2 finds defects, when it has seen only good photos.

    python -m bench.sums.defects [cells] [bottles] [--validate] [--train 60] [--asked 72] [--nodes 4]

We have no openly licensed photos of real defects. So the photos are real, and the defects are made: `defect_photos.py`
draws a scratch, a spot or a pasted patch on half of the photos that are asked about. Real defects may be harder to see.

The reference is a bank of all patches of all training photos in one place, including those that the job holds out. It
has the same features and the same score, with the nearest patch in place of the nearest centre. "On the defect" is the
share of defective photos whose worst patch touches the defect. The threshold is set for 5 % of false alarms.

It reads bccd and videos in $FOGLEARN_DATA. The model is downloaded.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import numpy as np
import torch
from PIL import Image
from sklearn.metrics import roc_auc_score

import foglearn
from bench.sums.defect_photos import KINDS, Photos, bottles, cells
from fog_learning.models.sums_outputs import anomaly_scores, squared_distances

Array = np.ndarray[Any, Any]
MAX_AUROC_GAP: Final = 0.03
JOB: Final = {
    "name": "defects",
    "method": {"name": "fedavg"},
    "model": {"name": "kmeans", "source": "facebook/dinov2-small"},
    "data": {"name": "parts", "image": {"fit": "stretch"}},
    "evaluation": {"where": "federated", "false_alarms": 0.05, "holdout": 0.2},
}


def train(photos: list[Image.Image], nodes: int) -> Any:
    with tempfile.TemporaryDirectory() as folder, patch.dict(os.environ, FOGLEARN_DATA=folder):
        Path(folder, "parts", "good").mkdir(parents=True)
        for number, photo in enumerate(photos):
            photo.save(Path(folder, "parts", "good", f"{number:04}.png"))
        return foglearn.simulate(JOB, nodes, local=True).result().load()


def features(model: Any, photos: list[Image.Image]) -> torch.Tensor:
    """Return what the model's base gives, as (photos, width, rows, columns)."""
    return torch.cat([model.scaling(torch.from_numpy(np.array(photo)).permute(2, 0, 1)[None]) for photo in photos])


def compare(photos: Photos, nodes: int) -> float:
    """Print the figures of the job and of the bank, and return by how much the job's AUROC is lower."""
    model = train(photos.train, nodes)
    asked = features(model, photos.good + photos.defective)
    with torch.no_grad():
        to_centres = model.model(asked).numpy()
    bank = np.concatenate(_patches(features(model, photos.train)))
    to_bank = np.array([squared_distances(patches, bank).min(1) for patches in _patches(asked)])

    good_count = len(photos.good)
    is_defective = np.arange(len(asked)) >= good_count
    kinds = np.concatenate([np.full(good_count, -1), np.arange(len(photos.defective)) % len(KINDS)])
    rows, columns = asked.shape[2:]
    touched = np.array(
        [mask.reshape(rows, len(mask) // rows, columns, -1).any((1, 3)).ravel() for mask in photos.masks]
    )
    aurocs = []
    for name, distances in (("kmeans", to_centres), ("bank", to_bank)):
        scores = anomaly_scores(distances)
        aurocs.append(roc_auc_score(is_defective, scores))
        subsets = {kind: np.isin(kinds, (-1, number)) for number, kind in enumerate(KINDS)}
        by_kind = ", ".join(f"{kind} {roc_auc_score(is_defective[i], scores[i]):.3f}" for kind, i in subsets.items())
        on_defect = touched[np.arange(len(touched)), distances[good_count:].argmax(1)].mean()
        _show(f"  {name:<7} AUROC {aurocs[-1]:.3f} ({by_kind}), on the defect {on_defect:.0%}")
    alarms = anomaly_scores(to_centres) > model.threshold
    _show(f"  at the threshold: false alarms {alarms[:good_count].mean():.0%}, found {alarms[good_count:].mean():.0%}")
    return float(aurocs[1] - aurocs[0])


def _patches(maps: torch.Tensor) -> Array:
    return maps.flatten(2).transpose(1, 2).float().numpy()


def _show(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def main() -> int:
    parts = {part.__name__: part for part in (cells, bottles)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART")
    parser.add_argument("--validate", action="store_true", help="for choosing settings: ask about other photos")
    parser.add_argument("--train", type=int, default=60, help="the number of good photos on all nodes together")
    parser.add_argument("--asked", type=int, default=72, help="the number of photos that are asked about")
    parser.add_argument("--nodes", type=int, default=4)
    arguments = parser.parse_args()
    if not parts.keys() >= set(arguments.parts):
        parser.error(f"the parts are {', '.join(parts)}")
    if "FOGLEARN_DATA" not in os.environ:
        parser.error("set FOGLEARN_DATA to the folder that holds bccd and videos")
    gaps = []
    for name in arguments.parts or parts:
        photos = parts[name](Path(os.environ["FOGLEARN_DATA"]), arguments.train, arguments.asked, arguments.validate)
        _show(f"{name}: {len(photos.train)} to train, {len(photos.good)} good, {len(photos.defective)} defective")
        gaps.append(compare(photos, arguments.nodes))
    is_met = max(gaps) <= MAX_AUROC_GAP
    _show(f"target, at most {MAX_AUROC_GAP} below the bank: {'met' if is_met else 'MISSED'} ({-max(gaps):+.3f})")
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
