"""The drift detector, on signals that are correlated, cyclic, slow or faulty. A window is 500 rows, a second apart."""

import tracemalloc

import msgspec
import numpy as np
import pytest
from bench.loop import signals
from bench.loop.alarms import ks_alarms, our_alarms
from bench.loop.signals import DAY, HOUR, WEEK

from fog_common.wire.serving.deployment import ServedColumn, Signature, SoundInput, TensorSpec
from fog_common.wire.serving.monitoring import DriftState
from fog_learning.serving.drift_features import features_of, kind_of
from fog_learning.serving.drift_statistics import DriftDetector, DriftRecord

SIX_HOURS = 43
"""In windows."""


@pytest.fixture
def random():
    return np.random.default_rng(0)


def watch(detector, features):
    """Feed whole windows, and return the state after each as a letter: learning, steady or drifting."""
    states = ""
    for start in range(0, len(next(iter(features.values()))), 500):
        detector.add({name: values[start : start + 500] for name, values in features.items()})
        states += detector.record.drift_state.state[0]
    return states


def trained(features):
    detector = DriftDetector(500, 4)
    assert "d" not in watch(detector, features)
    return detector


def noise(random, windows, shift=0.0):
    return {"level": signals.noise(random, 500 * windows)["level"] + shift}


def table(random, windows, **changed):
    rows = 500 * windows
    default = {
        "noise": random.normal(size=rows),
        "constant": np.ones(rows),
        "flag": 1.0 * (random.random(rows) < 0.05),
        "class": random.integers(1000, size=rows),
    }
    return default | {name: np.full(rows, value) for name, value in changed.items()}


def frames(random, windows):
    """Return pictures that are brighter at the top."""
    return random.random((500 * windows, 1, 4, 4)) + np.linspace(0.5, 0, 4)[:, None]


def features(x, declared_shape=None, **fields):
    """Return the features of a model whose output says nothing."""
    spec = TensorSpec("x", "FP64", declared_shape or (-1, *x.shape[1:]))
    signature = Signature((spec,), (TensorSpec("y", "FP64", (-1,)),), **fields)
    return features_of(signature, {"x": x}, np.zeros(len(x)))


def hourly_alarms(level):
    """Return whether the alarm is on in each hour of a signal that has 50 rows an hour, which make one window."""
    detector, alarms = DriftDetector(500, 4), []
    for hour, rows in enumerate(level.reshape(-1, 50)):
        detector.add({"level": rows[:1]}, at=hour * HOUR)
        detector.add({"level": rows[1:]}, at=(hour + 1) * HOUR)
        alarms.append(detector.record.drift_state.state == "drifting")
    return np.array(alarms), detector


def test_correlated_noise_raises_no_alarm_where_a_test_for_independent_rows_does(random):
    healthy = signals.noise(random, 2 * DAY)
    assert our_alarms(healthy).mean() <= 0.02 and ks_alarms(healthy).mean() > 0.8


@pytest.mark.parametrize("change", [signals.jump, signals.stronger_noise])
def test_a_change_in_correlated_noise_is_found_within_two_hours(change):
    runs = [our_alarms(change(np.random.default_rng(seed), 8 * HOUR, 6 * HOUR)) for seed in range(10)]
    assert sum(alarms[6 * HOUR :].any() and not alarms[: 6 * HOUR].any() for alarms in runs) >= 9


def test_a_slow_ramp_is_found_and_not_learned(random):
    alarms = our_alarms(signals.ramp(random, 3 * DAY, 6 * HOUR))
    assert not alarms[: 6 * HOUR].any() and alarms[30 * HOUR :].mean() > 0.95


@pytest.mark.parametrize("first_hour", [0, 5, 11])
def test_a_smooth_daily_cycle_is_no_alarm_even_on_the_first_day(first_hour):
    hours = first_hour + np.arange(36 * HOUR) / HOUR
    assert not our_alarms({"load": 20 + 15 * np.clip(2 * np.sin(hours * np.pi / 12), -1, 1) + hours / 100}).any()


@pytest.mark.parametrize("steepness", [10, 1000])
def test_the_first_change_of_class_in_a_smooth_daily_cycle_is_no_alarm(random, steepness):
    x = np.sin(np.arange(DAY) / HOUR * np.pi / 12)[:, None] + random.normal(0, 0.01, (DAY, 1))
    signature = Signature((TensorSpec("x", "FP64", (-1, 1)),), (TensorSpec("y", "FP64", (-1, 3)),), ("a", "b", "c"))
    scores = steepness * np.hstack([-x - 0.5, 0 * x, x - 0.5])
    assert not our_alarms(features_of(signature, {"x": x}, scores)).any()


def test_a_calm_spell_of_a_slow_signal_does_not_stay_its_reference(random):
    hours = np.arange(2 * DAY) / HOUR
    weather = np.where(hours < 6, 0, 10 - 3 * np.cos(hours * np.pi / 12)) * np.clip((hours - 6) / 3, 0, 1)
    alarms = our_alarms({"heat": weather + random.normal(0, 0.2, len(hours))})
    assert alarms[:DAY].any() and not alarms[DAY:].any()


def test_nights_and_weekends_are_learned_once_they_come_again_and_a_change_still_counts(random):
    hours = 8 + np.arange(22 * 24 * 50) / 50
    is_weekend, is_night = hours // 24 % 7 >= 5, (hours % 24 < 6) | (hours % 24 >= 22)
    level = np.select([hours >= 21 * 24 + 8, is_weekend, is_night], [45, -20, 5], 20) + random.normal(size=len(hours))
    alarms, detector = hourly_alarms(level)
    assert alarms[:24].any() and not alarms[28 : 4 * 24].any() and alarms[5 * 24 : 6 * 24].any()
    assert not alarms[8 * 24 : 21 * 24].any() and alarms[-1] and detector.record.drift_state.learning_left_s == 0


def test_the_state_is_learning_until_a_week_has_come_twice(random):
    _, detector = hourly_alarms(random.normal(size=(2 * WEEK // HOUR - 1) * 50))
    assert (detector.record.drift_state.state, detector.record.drift_state.learning_left_s) == ("learning", HOUR)
    detector.add({"level": random.normal(size=500)}, at=2 * WEEK)
    assert detector.record.drift_state.state == "steady"


def test_a_clock_that_is_set_does_not_end_the_learning(random):
    detector = DriftDetector(500, 4)
    for at in (1000.0, 1500.0, 1.8e9, 1.8e9 + 500, 5.0):
        detector.add({"level": random.normal(size=500)}, at)
    assert detector.record.age_s == 1000


@pytest.mark.parametrize(
    ("name", "value", "cause"),
    [
        ("noise", np.nan, "changed"),
        ("noise", 1e300, "stuck"),
        ("constant", 0.0, "changed"),
        ("constant", 2.0, "changed"),
        ("flag", 1.0, "changed"),
        ("class", 1200, "changed"),
    ],
)
def test_a_gross_change_begins_an_alarm_that_ends_with_it_and_begins_again(random, name, value, cause):
    detector = trained(table(random, 20))
    for _ in range(2):
        assert watch(detector, table(random, 6, **{name: value})) == "lddddd"
        state = detector.record.drift_state
        assert (state.feature, state.cause) == (name, cause) and state.score > 1 and state.distance > 0.5
        assert watch(detector, table(random, 20)).lstrip("d").startswith("l" * 10)


def test_one_odd_window_and_wild_readings_neither_alarm_nor_deafen(random):
    healthy = table(random, SIX_HOURS)
    healthy["noise"][::300] = 1e9
    healthy["noise"][10_000:10_500] += 1000
    detector = trained(healthy)
    assert watch(detector, table(random, 3) | {"noise": random.normal(1, size=1500)}).endswith("d")


def test_a_fifth_of_the_frames_upside_down_is_noticed(random):
    detector, changed = trained(features(frames(random, SIX_HOURS))), frames(random, 14)
    changed[::5] = changed[::5, :, ::-1]
    assert watch(detector, features(changed)).endswith("d") and detector.record.drift_state.cause == "changed"


def test_a_stronger_vibration_around_the_same_mean_is_noticed(random):
    def swings(windows, size):
        return features(size * np.sin(np.arange(8) * np.pi / 2 + random.uniform(0, 7, (500 * windows, 2, 1))) + 1)

    detector = trained(swings(20, 1))
    assert watch(detector, swings(3, 3)).endswith("d") and "spread of x" in detector.record.drift_state.feature


@pytest.mark.parametrize(
    ("rows", "cause"), [(slice(None, None, 10), "black"), (slice(None), "black"), (None, "frozen")]
)
@pytest.mark.parametrize("channels_last", [False, True])
def test_a_black_or_frozen_camera_is_named(random, rows, cause, channels_last):
    def seen(pictures):
        return features(np.moveaxis(np.tile(pictures, (1, 1, 2, 1)), 1, 3) if channels_last else pictures)

    detector, changed = trained(seen(frames(random, 20))), frames(random, 6)
    if rows is None:
        changed[:] = changed[0]
    else:
        changed[rows] *= 0.02
    assert watch(detector, seen(changed)).endswith("dd") and detector.record.drift_state.cause == cause


def test_a_frozen_camera_is_named_from_the_start_of_the_alarm_to_its_prompt_end(random):
    detector = trained(features(frames(random, SIX_HOURS)))
    for frozen_windows in (4, 12, 4):
        causes, frozen = "", np.repeat(frames(random, 1)[:1], 500, 0)
        for window in [frozen] * frozen_windows + [frames(random, 1) for _ in range(14)]:
            detector.add(features(window))
            causes += (detector.record.drift_state.cause or ".")[0]
        assert causes == "." + "f" * (frozen_windows + 1) + "." * 12


@pytest.mark.parametrize(("brightness", "cause"), [(0, "black"), (1, "frozen")])
def test_a_camera_that_was_never_live_is_named_too(random, brightness, cause):
    detector = DriftDetector(500, 4)
    assert watch(detector, features(brightness * frames(random, 1)[[0] * 7000])).endswith("ddd")
    assert detector.record.drift_state.cause == cause


def test_a_sensor_that_sticks_at_a_usual_value_is_named_until_that_is_accepted(random):
    detector, stuck = trained(noise(random, SIX_HOURS)), {"level": np.zeros(500 * 6)}
    assert watch(detector, stuck).endswith("dd") and detector.record.drift_state.cause == "stuck"
    detector.accept()
    assert "d" not in watch(detector, {"level": np.zeros(500 * 60)})


def test_a_rest_that_was_accepted_early_may_come_again_at_its_whole_length(random):
    detector = trained(noise(random, SIX_HOURS))
    assert watch(detector, {"level": np.zeros(500 * 6)}).endswith("d")
    detector.accept()
    for _ in range(2):
        assert "d" not in watch(detector, {"level": np.zeros(500 * 40)}) + watch(detector, noise(random, 20))
    assert watch(detector, {"level": np.zeros(500 * 120)}).endswith("d")


def test_accepting_a_change_does_not_hide_a_sensor_that_is_getting_stuck(random):
    def readings(windows, shift):
        return {"load": random.normal(shift, size=500 * windows), "heat": np.full(500 * windows, 0.5)}

    detector = trained(readings(SIX_HOURS, 0) | {"heat": np.sin(np.arange(500 * SIX_HOURS) / 500)})
    assert watch(detector, readings(2, 5)) == "ld" and detector.record.drift_state.cause == "changed"
    detector.accept()
    assert watch(detector, readings(40, 5)).endswith("d") and detector.record.drift_state.cause == "stuck"


def test_a_slow_value_may_rest_for_hours_but_not_for_a_day():
    detector = trained({"heat": np.sin(np.arange(500 * SIX_HOURS) / 5000)})
    states = watch(detector, {"heat": np.full(500 * 60, np.sin(SIX_HOURS / 10))})
    assert "d" not in states[:20] and detector.record.drift_state.cause == "stuck"


def test_a_slow_line_gets_an_alarm_within_two_hours_of_its_start(random):
    alarms = our_alarms({"level": random.normal(size=720) + 3 * (np.arange(720) >= 360)}, every_s=10)
    assert not alarms[:360].any() and alarms[-1]


def test_less_traffic_is_no_drift(random):
    detector = DriftDetector(500, 4)
    times = np.cumsum([50] * 600 + [500] * 100)
    assert not any(any(detector.add({"level": random.normal(size=50)}, float(at))) for at in times)


def test_an_accepted_change_is_normal_beside_the_old_state_and_a_further_one_is_found(random):
    detector = trained(noise(random, 2 * SIX_HOURS))
    assert watch(detector, noise(random, 14, 4)).endswith("d") and detector.record.drift_state.since > 12 * HOUR
    detector.accept()
    assert (detector.record.drift_state.state, detector.record.drift_state.since) == ("learning", None)
    assert "d" not in "".join(watch(detector, noise(random, SIX_HOURS, shift)) for shift in (4, 0, 4))
    assert watch(detector, noise(random, 14, 8)).endswith("d")


def test_accepting_at_the_first_alarm_covers_what_the_long_span_shows_later(random):
    detector = trained(table(random, SIX_HOURS))
    assert watch(detector, table(random, 2) | {"noise": random.normal(2, size=1000)}) == "ld"
    detector.accept()
    assert "d" not in watch(detector, table(random, 40) | {"noise": random.normal(2, size=20_000)})


def test_a_detector_goes_on_from_its_stored_record_as_if_it_had_not_stopped(random):
    first, changed = trained(features(frames(random, 20))), features(frames(random, 6) / 2)
    second = DriftDetector(500, 4, msgspec.json.decode(msgspec.json.encode(first.record), type=DriftRecord))
    assert watch(first, changed) == watch(second, changed) == "lddddd" and first.record == second.record
    assert msgspec.json.decode(msgspec.json.encode(first.record.drift_state), type=DriftState).state == "drifting"


def test_the_reference_of_other_features_is_learned_again(random):
    detector = DriftDetector(500, 4, trained(table(random, 6)).record)
    assert watch(detector, noise(random, 2, 50)) == "ll" and detector.record.drift_state.windows == 2


def test_drift_features_of_a_table_are_the_score_and_all_columns_but_times():
    columns = (ServedColumn("heat"), ServedColumn("tool", "word"), ServedColumn("at", "time"))
    inputs = (TensorSpec("numbers", "FP64", (-1, 2)), TensorSpec("words", "BYTES", (-1, 1)))
    signature = Signature(
        inputs, (TensorSpec("score", "FP64", (-1,)),), features=("heat", "tool", "at"), columns=columns
    )
    found = features_of(
        signature, {"numbers": np.array([[1.0, 9], [2, 9]]), "words": np.array([["a"], ["b"]], object)}, np.zeros(2)
    )
    assert [*found] == ["score", "heat", "tool"] and found["heat"].tolist() == [1, 2] and len(set(found["tool"])) == 2


@pytest.mark.parametrize("declared", [(-1, 3, -1, -1), (-1, -1, -1, 3), (-1, -1, -1, -1)])
def test_pictures_of_all_sizes_have_the_same_features(declared):
    shapes = [[side if size < 0 else size for size in declared] for side in (1, 4, 9)]
    assert len({tuple(features(np.ones(shape), declared)) for shape in shapes}) == 1


def test_a_window_with_a_height_of_one_is_no_picture():
    assert [*features(np.ones((1, 2, 1, 50)))] == ["y", "x[0]", "x[1]", "spread of x[0]", "spread of x[1]"]


def test_a_large_photo_is_measured_in_less_memory_than_it_takes():
    photo = np.zeros((1, 1500, 2000, 3), np.uint8)
    photo[:, :750] = 200
    tracemalloc.start()
    try:
        found = features(photo)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < photo.nbytes
    names = ("brightness of x[0]", "contrast of x", "brightness at the top of x")
    assert [found[name][0] for name in names] == pytest.approx([100] * 3)


def test_a_recording_gives_its_loudness_and_not_its_single_samples():
    found = features(np.tile([0.5, -0.5], (1, 8000)), sound=SoundInput(16_000, 16_000))
    assert {name: values[0] for name, values in found.items()} == {"y": 0, "x": 0, "spread of x": 0.5}


def test_an_output_with_the_name_of_a_column_is_watched_beside_it():
    found = features(np.array([[1.0, 2]]), features=("x", "y"))
    assert {name: values[0] for name, values in found.items()} == {"y (output)": 0, "x": 1, "y": 2}
    assert [kind_of(name) for name in found] == ["output", "reading", "reading"]


def test_named_columns_on_an_axis_of_any_length_count_as_one():
    assert [*features(np.ones((1, 2)), (-1, -1), features=("a", "b"))] == ["y", "x", "spread of x"]


def test_an_answer_without_any_word_is_a_category_of_its_own():
    signature = Signature((TensorSpec("x", "FP64", (1,)),), (TensorSpec("found", "BYTES", (1, -1)),))
    empty, dent = (features_of(signature, {"x": np.ones(1)}, np.array([words], object)) for words in ([], ["dent"]))
    assert empty["found"].shape == (1,) and empty["found"] != dent["found"]
