"""The `Fitter` of a camera.

It also turns the photos of an alarm that was normal into a further scene of a camera.

A few photos cannot give a baseline. So the new scene is a known one, moved towards them, and widened only in the
directions in which they differ from each other, and only as far as they need. Fewer than MIN_EXAMPLES
different photos only give one shift and one widening for all places, which hold no picture.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import numpy as np

from fog_common.wire.serving.verdicts import MAX_KEPT_VERDICTS
from fog_learning.array_type import Array
from fog_learning.job.sums import MIN_EXAMPLES
from fog_learning.models.photo_baseline import MAX_TAUGHT_SCENES, SCORED_PATCHES, Scene, TaughtScene
from fog_learning.sums.baseline.photos.blurring import blurring_reader
from fog_learning.sums.baseline.photos.camera import CameraFit, Photos
from fog_learning.sums.baseline.photos.outputs import SceneScorer, photo_score
from fog_learning.sums.baseline.photos.period import MAX_PHOTOS, PhotoSampler, photos_in
from fog_learning.sums.baseline.teaching.lasting import Visits
from fog_learning.sums.baseline.teaching.samples import AlarmSample, Lesson, PeriodRecording, is_caught

MAX_SCORE, STILL_SCORE = 0.95, 0.85
"""Of a taught photo, so that it stays normal with a camera's noise. That counts for more in a still scene."""
STILL_PEAK: Final = 2.0
"""Only a still scene is so narrow that a new light scores this much after the shift."""
UNSEEN_QUANTILE, UNSEEN_SCORE = 0.75, 0.9
"""Photos like the taught ones are to score like those of a trained baseline."""
WIDENINGS: Final = np.append(0, np.geomspace(1, 1e6, 121))
STILL_DISTANCE, MOMENT_S = 0.5, 60.0
"""Frames count as one photo if their worst patches are this near, by squared distance, and so are their times. With
DINOv2, a camera's noise gives up to 0.4, and another part 0.7 or more.
"""
MAX_PEAK: Final = 8.0
"""In a new light, a photo scores up to 7 times as much as its median patch. More is a thing, and as much widening at all
places would hide defects.
"""


def moved_scene(
    known: Scene, photos: Array, threshold: float, known_photos: int = 1, times: Sequence[float] = ()
) -> Scene:
    """Take patches with the shape (photos, places, features). The known means count as `known_photos` photos."""
    scorer = SceneScorer([known])
    offsets, whitening = photos - scorer.means[0], scorer.whitenings[0].astype(np.float32)
    rows = _different_rows(photos, times or [0.0] * len(photos))
    if len(rows) < MIN_EXAMPLES:
        shift = offsets.mean((0, 1)) / known_photos
        scores = np.square((offsets - shift) @ whitening).sum(2) / threshold
        peak = min(max(map(photo_score, scores)), MAX_PEAK * np.median(scores))
        is_still = len(rows) < len(photos) or peak > STILL_PEAK
        whitening = whitening / np.sqrt(max(1, peak / (STILL_SCORE if is_still else MAX_SCORE)))
    else:
        shift, whitening = _moved_by_place(offsets[rows], whitening, threshold, known_photos)
    means = (scorer.means[0] + shift).astype("<f2")
    return Scene(means.tobytes(), whitening.astype("<f2").tobytes(), len(rows) + known_photos - 1, known.threshold)


def _different_rows(photos: Array, times: Sequence[float]) -> list[int]:
    rows: list[int] = []
    for row, patches in enumerate(photos):
        recent = (photos[other] for other in rows if abs(times[other] - times[row]) < MOMENT_S)
        if all(photo_score(np.square(patches - other).sum(1)) > STILL_DISTANCE for other in recent):
            rows.append(row)
    return rows


def _moved_by_place(offsets: Array, whitening: Array, threshold: float, known_photos: int) -> tuple[Array, Array]:
    count = len(offsets)
    blurred = np.array([*map(blurring_reader(offsets.__getitem__, range(count)), range(count))])
    # A change of light moves all places alike.
    common = blurred.mean((0, 1)) * (known_photos == 1)
    totals = (blurred - common).sum(0)
    shift = common + totals / (count + known_photos)
    seen = (blurred - shift) @ whitening
    variances, axes = np.linalg.eigh(np.einsum("npi,npj->ij", seen, seen, optimize=True) / seen[..., 0].size)
    factors = 1 / (1 + np.outer(variances.clip(0), WIDENINGS)).astype(np.float32)
    scores = np.square((offsets - shift) @ whitening @ axes) @ factors
    scores = np.sort(scores, 1)[:, -SCORED_PATCHES:].mean(1) / threshold
    scores = scores[scores[:, 0] <= 2 * np.median(scores[:, 0])]  # what was blurred away stays unusual
    # Without a photo in the means, it would lie so much further from them.
    unseen = np.quantile(scores, UNSEEN_QUANTILE, 0) * ((count + known_photos) / (count + known_photos - 1)) ** 2
    is_too_narrow = (scores.max(0) > MAX_SCORE) | (unseen > UNSEEN_SCORE)
    return shift, whitening @ (axes * np.sqrt(factors[:, is_too_narrow[:-1].sum()])) @ axes.T


Scenes = tuple[Scene, ...]
COMPARED_PHOTOS: Final = 24
SIMILAR_SHARE: Final = 0.5
"""A photo resembles an alarm if it lies so much nearer to that than to any earlier photo, by squared distance."""
NEAR_SCORE, FAR_SCORE = 1.5, 2.0


class PhotoFitter:
    """`fit` is that of the latest `learn`. `patches_of` takes a stored input, and `read_first` gives the first recording."""

    def __init__(self, patches_of: Callable[[bytes], Array], read_first: Callable[[], Photos | None]) -> None:
        self.fit: CameraFit | None = None
        self._patches_of, self._read_first = patches_of, read_first
        self._kept: list[tuple[float, Array]] | None = None
        """What `visits` has read for the next `learn`."""

    def visits(
        self, recording: PeriodRecording, base: Scenes, taught: Sequence[TaughtScene], ongoing: Sequence[Lesson]
    ) -> Visits:
        """A week's sample has about one photo an hour, so a typical photo of each ongoing alarm joins it."""
        samples = [(each.last_time, sample.inputs) for each in ongoing if (sample := each.read()) and sample.inputs]
        latest = [(at, self._patches_of(inputs[len(inputs) // 2].content)) for at, inputs in samples]
        photos = sorted([*self._kept_photos(recording), *latest], key=lambda pair: pair[0])
        scorers = [SceneScorer([*base, *(each.scene for each in taught)]), *(SceneScorer([scene]) for scene in base)]
        scores = np.array([[scorer.score(patches) for _, patches in photos] for scorer in scorers])
        times, sizes = np.array([at for at, _ in photos]), np.array([scene.photos for scene in base])
        return Visits(
            times, np.ones(len(times)), scores[0] <= 1, scores[0] >= FAR_SCORE, scores[1:] < NEAR_SCORE, sizes
        )

    def learn(self, recording: PeriodRecording, left_out: Sequence[Lesson], until: float = np.inf) -> Scenes | None:
        kept = [(at, patches) for at, patches in self._kept_photos(recording) if at < until]
        self._kept = None
        first = self._read_first() if recording.period.is_first and len(kept) < MAX_PHOTOS else None
        earlier = first[:: 1 + len(first) // COMPARED_PHOTOS] if first else ()
        patches = [each.astype(np.float16) for each in earlier] + [each for _, each in kept]
        times = np.array([-np.inf] * len(earlier) + [at for at, _ in kept])
        photos = Photos(lambda row: patches[row].astype(np.float32), [""] * len(times), np.arange(len(times)))
        for lesson in sorted(left_out, key=lambda lesson: lesson.first_time):
            photos = photos[~self._belongs_to(lesson, photos, times[photos.rows])]
        self.fit = CameraFit(photos) if len(photos) >= PhotoSampler.min_count else None
        return self.fit.scenes if self.fit else None

    def teach(
        self, base: Scenes, taught: Sequence[TaughtScene], key: str, sample: AlarmSample, is_asked: bool = True
    ) -> Sequence[TaughtScene]:
        threshold = min(1.0, sample.threshold)
        if not sample.inputs or self.scores(base, taught, sample).max() <= threshold:
            return taught
        photos, times = self._photos(sample), [each.at for each in sample.inputs]
        if len(taught) < MAX_TAUGHT_SCENES:
            known = base[SceneScorer(base).nearest(photos.mean(0))]
            more = [*taught, TaughtScene((key,), moved_scene(known, photos, threshold, times=times))]
        else:
            old = taught[SceneScorer([each.scene for each in taught]).nearest(photos.mean(0))]
            scene = moved_scene(old.scene, photos, threshold, old.scene.photos + 1, times)
            merged = TaughtScene((*old.keys, key)[-MAX_KEPT_VERDICTS:], scene)
            more = [merged if each is old else each for each in taught]
        return taught if is_caught((self.scores(base, more, sample) > sample.threshold).tolist()) else more

    def keep(self, base: Scenes, taught: Sequence[TaughtScene], key: str, earlier: Scenes) -> Sequence[TaughtScene]:
        scorer = SceneScorer([*base, *(each.scene for each in taught)])
        missing = (scene for scene in earlier if scorer.score(SceneScorer([scene]).means[0]) > 1)
        return [*taught, *(TaughtScene((key,), scene) for scene in missing)][:MAX_TAUGHT_SCENES]

    def scores(self, base: Scenes, taught: Sequence[TaughtScene], sample: AlarmSample) -> Array:
        scorer = SceneScorer([*base, *(each.scene for each in taught)])
        return np.array([scorer.score(self._patches_of(each.content)) for each in sample.inputs])

    def _kept_photos(self, recording: PeriodRecording) -> list[tuple[float, Array]]:
        if self._kept is None:
            kept = photos_in(recording.read())
            self._kept = [(each.at, self._patches_of(each.content).astype(np.float16)) for each in kept]
        return self._kept

    def _photos(self, sample: AlarmSample) -> Array:
        return np.array([self._patches_of(each.content) for each in sample.inputs])

    def _belongs_to(self, lesson: Lesson, photos: Photos, times: Array) -> Array:
        """Its alarm may have ended early, because a refit had learned it before anybody looked."""
        is_during = np.asarray((times >= lesson.first_time) & (times <= lesson.last_time))
        before = photos[times < lesson.first_time]
        if not ((sample := lesson.read()) and sample.inputs and len(before)):
            return is_during
        groups = self._photos(sample), np.array([*before[:: 1 + len(before) // COMPARED_PHOTOS]])
        to_alarm, to_earlier = np.transpose([[_distances(group, each).min() for group in groups] for each in photos])
        return np.asarray(is_during | ((times > lesson.last_time) & (to_alarm < SIMILAR_SHARE * to_earlier)))


def _distances(photos: Array, patches: Array) -> Array:
    return np.asarray(np.square(photos - patches).sum((1, 2)))
