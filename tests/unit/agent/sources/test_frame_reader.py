"""Which frames of a camera are decoded and handed on."""

from __future__ import annotations

import pytest

from fog_agent.sources.frame_reader import ArrivedFrame, CatchUp, NewestFrame


def frame_at(seconds):
    return ArrivedFrame(None, seconds, seconds)


@pytest.mark.parametrize(
    ("fps", "rate", "expected"), [(30, 5, 500), (25, 7, 700), (5, 5, 500), (2, 5, 200), (25, 0.1, 10)]
)
def test_frames_are_given_out_at_the_rate_despite_jitter(fps, rate, expected):
    numbers = taken_numbers(NewestFrame(rate), (index / fps + 0.01 * (index % 3) for index in range(100 * fps)))
    assert expected <= len(numbers) <= expected + 1
    assert numbers[-1] == len(numbers)


def taken_numbers(newest, times):
    numbers = [0]
    for seconds in times:
        newest.put(frame_at(seconds))
        if arrived := newest.take(0, numbers[-1]):
            numbers.append(arrived.number)
    return numbers[1:]


def test_a_slow_taker_gets_the_newest_frame_and_only_due_ones_are_counted():
    newest = NewestFrame(5)
    assert newest.take(0, 0) is None
    for index in range(32):
        newest.put(frame_at(index / 32))
    arrived = newest.take(0, 0)
    assert (arrived.arrived_at, arrived.number) == (31 / 32, 6)
    assert newest.take(0, 6) is None


def test_a_pause_earns_no_burst_of_frames():
    assert taken_numbers(NewestFrame(1), (0, 3600, 3600.1, 3600.2, 3600.3)) == [1, 2]


def test_takers_of_a_group_get_the_same_frames_and_a_slow_one_holds_none_back():
    newest = NewestFrame(1)
    for seconds in (0, 1):
        newest.put(frame_at(seconds))
    assert newest.take(0, 1, "small").number == 2
    for seconds in (1.1, 2, 3):
        newest.put(frame_at(seconds))
    assert newest.take(0, 1, "small").arrived_at == 1
    assert newest.take(0, 1, "large").arrived_at == 3
    assert newest.take(0, 0, "small").arrived_at == 3  # a new taker gets nothing old
    newest.put(frame_at(4))
    assert newest.take(0, 4, "small").arrived_at == 4


def test_a_decoder_that_hardly_waits_skips_to_the_first_keyframe_after_the_backlog():
    catch_up = CatchUp(0.0)
    assert catch_up.admits(0.9, waited_s=0.01, is_keyframe=False)
    assert not catch_up.admits(1.3, waited_s=0.01, is_keyframe=False)
    assert not catch_up.admits(1.4, waited_s=0.0, is_keyframe=True)
    assert not catch_up.admits(1.6, waited_s=0.2, is_keyframe=False)
    assert catch_up.admits(1.7, waited_s=0.1, is_keyframe=True)


def test_a_camera_that_sends_in_bursts_loses_no_packet():
    catch_up = CatchUp(0.0)
    for second in range(60):
        for index in range(25):
            assert catch_up.admits(second + 0.5 + index / 50, 0.0 if index else 0.5, is_keyframe=index == 0)
