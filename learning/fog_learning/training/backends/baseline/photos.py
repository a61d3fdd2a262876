"""Runs a job of the model `baseline` on the photos of one node, which count as those of one camera."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace as replace_options
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple

import msgspec
import numpy as np
from msgspec import Meta
from msgspec.structs import replace

from fog_common.disclosure import problem_of, public
from fog_common.errors import FogError
from fog_common.wire.text import printable
from fog_learning.core.arrays import Array, Arrays
from fog_learning.data import Dataset
from fog_learning.data.job_options import load_options
from fog_learning.data.loading import load_dataset
from fog_learning.data.moments import describe_examples
from fog_learning.job.pretrained import frozen_base_of
from fog_learning.job.sums import MIN_EXAMPLES
from fog_learning.models.photo_baseline import MAX_FILE_CHARS, PHOTO_BASELINES_TENSOR, Camera, PhotoBaselines, Tallies
from fog_learning.sums.baseline.photos.camera import CameraFit, Photos, most_unusual, tally_of
from fog_learning.sums.baseline.photos.fleet import as_sent, empty_sums, join_baselines, pooled_model
from fog_learning.sums.baseline.photos.outputs import patches_of
from fog_learning.sums.baseline.photos.places import PlaceModel, histogram_of, sums_of
from fog_learning.training.backends.base_features import BaseFeatures, BaseHost
from fog_learning.training.backends.baseline.rounds import BaselineRounds
from fog_learning.training.backends.pretrained_rows import wrap_reader_for_pretrained

_GOOD_FOLDER: Final = re.compile(
    r"[\d._ -]*(good|ok|okay|normal|pass|passed|no[_ -]?defects?|defect[_ -]?free)([_ -].*)?"
)


class PhotoBaselineBackend(BaselineRounds[Camera]):
    """Simulated nodes share one backend, which deals its photos out to them. They then have only the fleet's baseline."""

    _offers = msgspec.msgpack.Decoder(Annotated[list[Camera], Meta(max_length=1)])
    _result_tensor = PHOTO_BASELINES_TENSOR

    def __init__(
        self,
        *arguments: Any,
        weights: Mapping[str, str] | None = None,
        feature_cache: Path | None = None,
        base_host: BaseHost = BaseHost(),
        **options: Any,
    ) -> None:
        super().__init__(*arguments, **options)
        base = frozen_base_of(self.job.model)
        assert base is not None
        self._read = wrap_reader_for_pretrained(base, weights or {}, load_dataset)
        self._features = BaseFeatures(base, weights or {}, self.job.resources.threads, feature_cache, base_host)

    @cached_property
    def _dataset(self) -> Dataset:
        options = replace_options(load_options(self.job, self.job.data), hold_out_test=False)
        return self._features.read_as_features(self._read, self.job.data.name, self._paths, os.environ, options)

    @cached_property
    def _all_parts(self) -> PhotoParts:
        return photo_parts(self._dataset)

    @cached_property
    def _fit(self) -> CameraFit | None:
        photos = self._all_parts.train
        return CameraFit(photos) if len(self._slots) <= 1 and len(photos) >= MIN_EXAMPLES else None

    def _parts(self, slot: int) -> PhotoParts:
        slots = sorted({slot, *self._slots.values()})
        return PhotoParts(*(photos[slots.index(slot) :: len(slots)] for photos in self._all_parts))

    def _has_too_few(self, slot: int) -> bool:
        return len(self._parts(slot).train) < MIN_EXAMPLES

    def preflight(self) -> list[str]:
        if not (slots := sorted(self._slots.values())):
            return []
        try:
            dataset = self._dataset
        except FogError as error:
            return [problem_of(error)]
        rows = {slot: self.count_rows(slot) for slot in slots}
        self.examples = replace(describe_examples(dataset, self.job.data), rows=rows)
        self.notes = dict.fromkeys(slots, (*dataset.notes, *unused_test_notes(dataset, self._all_parts)))
        if small := set(filter(self._has_too_few, slots)):
            self.warnings = {
                public(f"this node's photos are left out, because it has fewer than {MIN_EXAMPLES}; add more"): small
            }
        return []

    def count_rows(self, slot: int) -> int:
        return max(1, len(self._parts(slot).train))

    def _empty_sums(self) -> dict[str, Array]:
        return empty_sums(self._features.shape)

    def _local_sums(self, slot: int, first: Arrays | None) -> tuple[Mapping[str, Any], list[Camera]]:
        sums = self._empty_sums() | {"machines": np.ones(1)}
        pooled = None if first is None else pooled_model(first)
        if self._has_too_few(slot):
            return sums, []
        parts = self._parts(slot)
        is_learned = self._fit.is_learned if self._fit else np.ones(len(parts.train), bool)
        blurred = self._fit.blurred if self._fit else parts.train.blurred()
        if pooled is None:
            return sums | as_sent(sums_of(blurred)), []
        histograms, camera = self._judge(parts, is_learned, blurred, pooled)
        if "rating" in self._withhold:
            scenes = tuple(replace(scene, example="") for scene in camera.scenes)
            return sums, [Camera(camera.name, camera.photos, scenes=scenes)]
        return sums | histograms, [camera]

    def _judge(
        self, parts: PhotoParts, is_learned: Array, blurred: Photos, pooled: PlaceModel
    ) -> tuple[dict[str, Array], Camera]:
        """Score the photos with the baseline that the camera will have."""
        learned, tests = parts.train[is_learned], (parts.good, parts.defects)
        camera = Camera(self._place.name_of(""), len(learned), len(parts.train) - len(learned))
        held_out = map(pooled.held_out_distance, learned, blurred)
        may_have_own = not self.job.privacy.secure and "own_model" not in self._withhold
        if may_have_own and (fit := self._fit) and fit.is_better_than(pooled):
            tallies = Tallies(tally_of(fit.scores), *(tally_of(map(fit.scorer.score, photos)) for photos in tests))
            camera = replace(camera, scenes=fit.scenes, tallies=tallies, unusual=most_unusual(parts.train, fit.scores))
            is_alone = pooled.photos == len(learned)
            return {} if is_alone else {"distances": histogram_of(held_out)}, camera
        distances = np.empty(len(is_learned))
        distances[is_learned] = [*held_out]
        distances[~is_learned] = [*map(pooled.distance, parts.train[~is_learned])]
        histograms = [histogram_of(distances), *(histogram_of(map(pooled.distance, photos)) for photos in tests)]
        sums = {"distances": histogram_of(distances[is_learned]), "tallies": np.array(histograms)}
        return sums, replace(camera, unusual=most_unusual(parts.train, distances))

    def _is_valid(self, offer: Camera) -> bool:
        are_counts_possible = all(tally.alarms <= tally.photos for tally in msgspec.structs.astuple(offer.tallies))
        return are_counts_possible and all(
            scene.fits(self._features.shape) for scene in (*offer.scenes, *offer.taught_scenes)
        )

    def _join(self, first: Arrays, second: Mapping[str, Any], offers: list[Camera]) -> PhotoBaselines:
        return join_baselines(first, second, offers)


class PhotoParts(NamedTuple):
    train: Photos
    good: Photos
    defects: Photos


def photo_parts(dataset: Dataset) -> PhotoParts:
    """A folder of the test part is good if its name says so, or if the training part has one of that name."""
    train_files, test_files = dataset.files
    trained = set(map(_folder, train_files)) - {""}
    folders = [*map(_folder, test_files)] or [""] * len(dataset.test_y)
    is_good = np.array([name in trained or bool(_GOOD_FOLDER.fullmatch(name)) for name in folders], bool)
    test = _photos(dataset.test_x, test_files)
    return PhotoParts(
        _photos(dataset.train_x, train_files), test[is_good], test[~is_good & np.array([*map(bool, folders)], bool)]
    )


def unused_test_notes(dataset: Dataset, parts: PhotoParts) -> list[str]:
    if len(parts.good) + len(parts.defects) == len(dataset.test_y):
        return []
    return [public("the test photos are not used; sort them into test/good and a folder for each kind of defect")]


def _folder(file: str) -> str:
    return file.partition("/")[0].casefold() if "/" in file else ""


def _photos(features: Array, files: Sequence[str]) -> Photos:
    names = [printable(file[-MAX_FILE_CHARS:], MAX_FILE_CHARS) for file in files]
    rows = np.arange(len(features))
    return Photos(
        lambda row: patches_of(np.asarray(features[np.array([row])])[0]),
        names or [f"photo {row + 1}" for row in rows],
        rows,
    )
