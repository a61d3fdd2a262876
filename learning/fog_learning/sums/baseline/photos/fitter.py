"""The `Fitter` of a camera."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import numpy as np

from fog_common.wire.serving.verdicts import MAX_KEPT_VERDICTS
from fog_learning.array_type import Array
from fog_learning.models.photo_baseline import MAX_TAUGHT_SCENES, Scene, TaughtScene
from fog_learning.sums.baseline.photos.camera import CameraFit, Photos
from fog_learning.sums.baseline.photos.outputs import SceneScorer
from fog_learning.sums.baseline.photos.period import MAX_PHOTOS, PhotoSampler, photos_in
from fog_learning.sums.baseline.photos.taught import moved_scene
from fog_learning.sums.baseline.teaching.lasting import Visits
from fog_learning.sums.baseline.teaching.samples import AlarmSample, Lesson, PeriodRecording, is_caught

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
