"""What verdicts and learning periods do to a camera, on made-up features. `test_watch_camera.py` has a live one."""

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from fog_common.wire.data.baselines import MachinePlace
from fog_common.wire.data.media import ImageInput
from fog_common.wire.serving.verdicts import GivenVerdict, LearningPeriod, Teaching
from fog_learning.models.photo_baseline import MAX_TAUGHT_SCENES, Camera, PhotoBaselines, Tallies
from fog_learning.sums.baseline.photos.fitter import PhotoFitter
from fog_learning.sums.baseline.photos.period import MAX_PHOTOS, PhotoSampler, photos_in
from fog_learning.sums.baseline.teaching.refit import MachineRefit
from fog_learning.sums.baseline.teaching.samples import AlarmSample, KeptInput, Lesson, MachineData, PeriodRecording
from fog_learning.sums.baseline.teaching.stored_inputs import pack_inputs, unpack_inputs
from support.serving import SIGNATURE

PHOTOS = replace(SIGNATURE, image=ImageInput((8, 8)))
FITTER = PhotoFitter(lambda content: np.frombuffer(content, np.float32).reshape(36, 24), lambda: None)


def parts(count, light=0, cracked=False, seed=0, noise=0.4, since=0):
    usual = np.random.default_rng(0).normal(size=(36, 24)) + 2 * np.random.default_rng([1, light]).normal(size=24)
    x = usual + np.random.default_rng(seed + 2).normal(0, noise, (count, 36, 24))
    x[:, : 8 * cracked] *= -1
    x = (x / np.linalg.norm(x, axis=-1, keepdims=True)).astype(np.float32)
    return AlarmSample(
        since, since + count - 1, inputs=[KeptInput(0, since + at, each.tobytes()) for at, each in enumerate(x)]
    )


def slowly(sample):
    """These parts are as alike as the frames of a still scene, which count as different photos only over minutes."""
    return replace(sample, inputs=[replace(each, at=60 * each.at) for each in sample.inputs])


def recording(*samples):
    stored = [msgspec.msgpack.encode(each) for sample in samples for each in sample.inputs]
    return PeriodRecording(LearningPeriod("p", 0, 1), True, len(stored), stored.copy)


def lesson(number, verdict, sample):
    given = GivenVerdict(
        alarm=number, model="m", episodes=(f"e{number}",), verdict=verdict, since=0, at=number, user="a"
    )
    return Lesson(given.key, given, sample.first_time, sample.last_time, lambda: sample)


BASE = FITTER.learn(recording(parts(60)), ())


def alarm_share(taught, base=BASE, **keys):
    return (FITTER.scores(base, taught, parts(40, seed=9, **keys)) > 1).mean()


@pytest.mark.parametrize("count", [1, 4, 24])
def test_a_new_light_is_learned_and_cracks_are_caught_in_both(count):
    taught = FITTER.teach(BASE, (), "1", alarm := parts(count, light=1))
    assert FITTER.teach(BASE, taught, "2", alarm) is taught and alarm_share((), light=1) == 1
    assert alarm_share(taught, light=1) <= (0.1 if count > 1 else 0.6) and alarm_share(taught) == alarm_share(())
    assert alarm_share(taught, light=1, cracked=True) == alarm_share(taught, cracked=True) == 1


def test_a_camera_holds_few_scenes_and_they_count_for_no_other():
    taught = []
    for light in range(1, MAX_TAUGHT_SCENES + 3):
        taught = FITTER.teach(BASE, taught, str(light), parts(8, light))
    assert len(taught) == MAX_TAUGHT_SCENES and sum(len(each.keys) for each in taught) == MAX_TAUGHT_SCENES + 2
    model = PhotoBaselines(None, (Camera("a", 60, scenes=BASE, taught=tuple(taught)),), 60, Tallies())
    assert model.scenes_of(0) == BASE and model.scenes_of(1) == model.all_scenes


def test_a_period_that_goes_on_with_another_disk_keeps_only_the_scenes_that_it_lacks():
    before = Teaching(period="p", count=60, disk_id="old")
    for light, kept in ((1, 1), (0, 0)):
        photos = parts(70, light, seed=1)
        data = MachineData(MachinePlace(), "", [lesson(1, "normal", photos)], replace(recording(photos), disk_id="new"))
        refit = MachineRefit(FITTER, BASE, (), before, data)
        assert refit.run(True) and refit.has_new_base and sum(each.keys == ("old",) for each in refit.taught) == kept
        assert alarm_share(refit.taught, refit.base) <= 0.1 and alarm_share(refit.taught, refit.base, cracked=True) == 1


def test_a_confirmed_crack_cannot_be_called_normal():
    lessons = [lesson(1, "fault", parts(5, cracked=True)), lesson(2, "normal", slowly(parts(9, 0, True, 1)))]
    refit = MachineRefit(FITTER, BASE, (), Teaching(), MachineData(MachinePlace(), "", lessons))
    assert refit.run(False) and not refit.taught
    assert {each.effect for each in refit.teaching.outcomes} == {"test", "conflict"}


def test_a_fault_is_left_out_of_a_period_also_where_it_has_outlasted_its_alarm():
    alarm, rest = parts(5, cracked=True, since=30), parts(30, cracked=True, seed=1, since=35)
    period = recording(parts(30), alarm, rest)
    assert alarm_share((), FITTER.learn(period, ()), cracked=True) < 0.5
    assert alarm_share((), FITTER.learn(period, [lesson(1, "fault", alarm)]), cracked=True) == 1


@pytest.mark.parametrize("seen_elsewhere", [0, 500])
@pytest.mark.parametrize(("sampled", "comes_back"), [(40, False), (0, False), (40, True)])
def test_a_camera_does_not_learn_cracks_that_have_not_stopped(sampled, comes_back, seen_elsewhere):
    alarm = slowly(parts(24, cracked=True, since=76))
    period = recording(parts(60), parts(sampled, cracked=True, seed=1, since=60), parts(60 * comes_back, since=100))
    unasked = Lesson("e", None, 60, 99, lambda: alarm, is_provisional=True, is_over=comes_back)
    refit = MachineRefit(
        FITTER, BASE, (), Teaching(period="p", count=seen_elsewhere), MachineData(MachinePlace(), "", [unasked], period)
    )
    assert refit.run(True) and refit.teaching.is_complete
    assert (alarm_share(refit.taught, refit.base, cracked=True) == 1) == (refit.teaching.lasting == "e") != comes_back


def test_a_long_period_keeps_an_even_sample_within_its_room():
    sampler, pixels = PhotoSampler(0), np.zeros((1, 3, 8, 8), np.float32)
    for time in range(20_000):
        sampler.add(time, {"input": pixels}, PHOTOS)
    stored = sampler.take()
    times = [each.at for each in photos_in(sampler.compact(stored, 10**9, PHOTOS))]
    assert len(stored) < 8 * MAX_PHOTOS and len(times) == MAX_PHOTOS and 7000 < np.median(times) < 13_000
    assert sum(map(len, sampler.compact(stored, 10_000, PHOTOS))) <= 10_000


@pytest.mark.parametrize(
    "change", [lambda x: x, lambda x: x[:, [0, 0, 0]], lambda x: x / 7], ids=["rgb", "grey", "fractions"]
)
def test_a_stored_photo_comes_back_exactly(change):
    pixels = change(np.random.default_rng(0).integers(0, 256, (1, 3, 8, 6)).astype(np.float32))
    assert np.array_equal(unpack_inputs(pack_inputs({"input": pixels}, PHOTOS))["input"], pixels)
