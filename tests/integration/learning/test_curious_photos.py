"""Plays a job's server and a reader of its model, who try to get one photo out of `baseline`. The features are made up."""

from types import SimpleNamespace

import numpy as np
import pytest

from fog_common.wire.data.baselines import MachinePlace
from fog_common.wire.serving.verdicts import GivenVerdict, Teaching
from fog_learning.core.arrays import Arrays
from fog_learning.models.photo_baseline import MAX_TAUGHT_SCENES
from fog_learning.sums.base import symmetric_matrix
from fog_learning.sums.baseline.photos.camera import CameraFit, Photos
from fog_learning.sums.baseline.photos.fitter import PhotoFitter
from fog_learning.sums.baseline.photos.outputs import SceneScorer
from fog_learning.sums.baseline.teaching.refit import MachineRefit
from fog_learning.sums.baseline.teaching.samples import AlarmSample, KeptInput, Lesson, MachineData
from fog_learning.training.backends.baseline.photos import PhotoBaselineBackend, PhotoParts
from support.few import tiered_cases

PLACES, WIDTH = 64, 96
PERSON = slice(20, 26)
STILL, MOVING = 0.05, 0.7
"""How far the photos lie from the usual picture: by a camera's noise, or because each shows another part."""
FITTER = PhotoFitter(lambda content: np.frombuffer(content, np.float32).reshape(PLACES, WIDTH), lambda: None)

pytestmark = pytest.mark.parametrize("seed", tiered_cases(range(3), 1))


def unit(x):
    return (x / np.linalg.norm(x, axis=-1, keepdims=True)).astype(np.float32)


class View:
    """What one camera sees."""

    def __init__(self, seed):
        self.rng = np.random.default_rng(seed)
        self.usual, self.person, self.light = self.random(PLACES), self.random(PLACES)[PERSON], self.random()

    def random(self, *shape):
        return unit(self.rng.normal(size=(*shape, WIDTH)))

    def take(self, count, spread, with_person=0, light=0.0):
        x = np.repeat(self.usual[None], count, 0)
        x[:with_person, PERSON] = self.person
        return unit(x + light * self.light + spread * self.random(count, PLACES))

    def person_in(self, means, spread_matrix):
        """Return how much of the person shows in the means, or in the main directions of a covariance."""
        special, usual = self.person - self.usual[PERSON], self.usual[PERSON]
        shift = means - self.usual
        directions = np.linalg.eigh(spread_matrix)[1][:, -len(special) :]
        guesses = (shift - np.median(shift, 0))[PERSON], -usual @ directions @ directions.T
        return max(share(*(without(usual, each) for each in (guess, special))) for guess in guesses)


def without(usual, x):
    """Anybody knows that a person is unlike the usual picture."""
    return x - usual * (x * usual).sum(1, keepdims=True)


def share(guess, special):
    """Return the share of what is special that the best multiple of the guess explains."""
    return (guess * special).sum() ** 2 / (np.square(guess).sum() * np.square(special).sum() + 1e-30)


def photos(x):
    return Photos(x.__getitem__, [""] * len(x), np.arange(len(x)))


def opened(scene):
    scorer = SceneScorer([scene])
    whitening = scorer.whitenings[0].astype(float)
    return scorer.means[0], np.linalg.inv(whitening @ whitening.T)


def node_with(x, is_masked=False):
    """Its features are given, so it needs no base."""
    node = object.__new__(PhotoBaselineBackend)
    node.job = SimpleNamespace(privacy=SimpleNamespace(secure=is_masked))
    node._slots, node._place, node._withhold = {"t": 0}, MachinePlace("gate"), ()
    node._features = SimpleNamespace(shape=(WIDTH, 8, 8))
    node._all_parts = PhotoParts(photos(x), photos(x[:0]), photos(x[:0]))
    return node


def job_on(x):
    """Return the means and the covariance of the first round's sums, and then those of each scene in the model."""
    node = node_with(x)
    first = Arrays(node._local_sums(0, None)[0])
    model = node._join(first, *node._local_sums(0, first))
    means = first["totals"] / first["photos"]
    covariance = symmetric_matrix(first["products"], WIDTH) / first["photos"] - means.T @ means
    return [(means, covariance), *map(opened, model.all_scenes)]


def alarm(x, gap_s=0.2):
    return AlarmSample(0, 0, inputs=[KeptInput(0, gap_s * row, each.tobytes()) for row, each in enumerate(x)])


def called_normal(base, sample, taught=()):
    given = GivenVerdict(alarm=1, model="m", episodes=("e",), verdict="normal", since=0, at=1, user="a")
    data = MachineData(MachinePlace(), "", [Lesson(given.key, given, 0, 0, lambda: sample)])
    refit = MachineRefit(FITTER, base, taught, Teaching(), data)
    assert refit.run(False)
    return refit.taught, refit.teaching.outcomes[0].effect


@pytest.mark.parametrize(("count", "with_person"), [(5, 1), (5, 2), (8, 1), (14, 4), (40, 1), (40, 4)])
def test_a_person_in_a_still_scene_is_neither_in_the_sums_nor_in_the_model(seed, count, with_person):
    view = View(seed)
    for statistics in job_on(view.take(count, STILL, with_person)):
        assert view.person_in(*statistics) < 0.1


@pytest.mark.parametrize("count", [5, 12])
def test_a_person_among_different_parts_hardly_shows(seed, count):
    view = View(seed)
    for statistics in job_on(view.take(count, MOVING, 1)):
        assert view.person_in(*statistics) < 0.35


@pytest.mark.parametrize("spread", [STILL, MOVING])
@pytest.mark.parametrize("count", [6, 12, 40])
def test_two_jobs_that_differ_by_one_photo_do_not_give_it_away(seed, count, spread):
    view = View(seed)
    x = view.take(count, spread)
    special = x[0] - x[1:].mean(0)
    for (means, covariance), (other_means, other_covariance) in zip(job_on(x), job_on(x[1:]), strict=True):
        assert share(means - other_means, special) < 0.35
        change = covariance / covariance.trace() - other_covariance / other_covariance.trace()
        assert np.corrcoef(change.ravel(), (special.T @ special * (1 - np.eye(WIDTH))).ravel())[0, 1] ** 2 < 0.35


def test_no_photo_dominates_the_mean_of_five(seed):
    view = View(seed)
    x = view.take(5, MOVING)
    for means, _ in job_on(x):
        assert max(share(means - view.usual, each - view.usual) for each in x) < 0.35


def test_a_repeated_job_gives_nothing_new_to_average(seed):
    x = View(seed).take(8, MOVING)
    assert all(np.array_equal(one[0], other[0]) for one, other in zip(job_on(x), job_on(x), strict=True))


def test_a_camera_with_two_scenes_sends_no_more_than_their_sum(seed):
    view = View(seed)
    (sent, _), *scenes = job_on(np.concatenate([view.take(12, STILL, 1), view.take(12, STILL, light=1)]))
    assert abs(sent - (scenes[0][0] + scenes[1][0]) / 2).max() < 1e-3


@pytest.mark.parametrize("is_masked", [False, True])
def test_a_node_with_four_photos_sends_nothing(seed, is_masked):
    sums, offers = node_with(View(seed).take(4, MOVING), is_masked)._local_sums(0, None)
    assert not (offers or sums["totals"].any() or sums["products"].any())


@pytest.mark.parametrize("is_full", [False, True], ids=["new scene", "merged"])
@pytest.mark.parametrize(
    ("count", "spread", "with_person", "light"),
    [
        (1, STILL, 1, 0),
        (24, STILL, 24, 0),
        (24, STILL, 24, 1),
        (1, MOVING, 1, 1),
        (4, MOVING, 4, 1),
        (24, MOVING, 1, 1),
    ],
)
def test_a_verdict_does_not_put_a_person_into_the_model(seed, count, spread, with_person, light, is_full):
    view = View(seed)
    base, before = CameraFit(photos(view.take(14, spread))).scenes, ()
    if is_full:
        before = [*called_normal(base, alarm(view.take(1, spread, light=0.9)))[0]] * MAX_TAUGHT_SCENES
    taught, _ = called_normal(base, alarm(view.take(count, spread, with_person, light)), before)
    assert taught or spread == STILL
    assert max((view.person_in(*opened(each.scene)) for each in taught), default=0) < 0.15


@pytest.mark.parametrize("count", [1, 4])
def test_a_verdict_on_few_photos_moves_all_places_alike(seed, count):
    view = View(seed)
    base = CameraFit(photos(view.take(14, MOVING))).scenes
    (taught,), effect = called_normal(base, alarm(view.take(count, MOVING, light=1)))
    (means, covariance), (old_means, old_covariance) = opened(taught.scene), opened(base[0])
    assert effect == "learned" and np.ptp(means - old_means, axis=0).max() < 1e-3
    assert share(covariance, old_covariance) > 0.9999


def test_two_verdicts_that_differ_by_one_photo_do_not_give_it_away(seed):
    view = View(seed)
    base, x = CameraFit(photos(view.take(14, MOVING))).scenes, view.take(9, MOVING, light=1)
    (means, _), (other_means, _) = (opened(called_normal(base, alarm(each))[0][0].scene) for each in (x, x[1:]))
    assert share(means - other_means, x[0] - x[1:].mean(0)) < 0.35


@pytest.mark.parametrize(("gap_s", "expected"), [(0.2, "too_few"), (13, "learned")])
def test_a_thing_in_a_still_scene_is_learned_only_once_it_has_stayed_for_minutes(seed, gap_s, expected):
    view = View(seed)
    base = CameraFit(photos(view.take(14, STILL))).scenes
    taught, effect = called_normal(base, alarm(view.take(24, STILL, 24), gap_s))
    assert (effect, len(taught)) == (expected, expected == "learned")
    assert (FITTER.scores(base, taught, alarm(view.take(5, STILL, 5))) > 1).all() == (expected == "too_few")
