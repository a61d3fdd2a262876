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
    newest = NewestFrame(rate)
    taken = dropped = 0
    for index in range(100 * fps):
        dropped += newest.put(frame_at(index / fps + 0.01 * (index % 3)))
        taken += newest.take(0) is not None
    assert expected <= taken <= expected + 1
    assert dropped == 0


def test_a_slow_taker_gets_the_newest_frame_and_only_due_ones_count_as_dropped():
    newest = NewestFrame(5)
    assert newest.take(0) is None
    dropped = sum(newest.put(frame_at(index / 32)) for index in range(32))
    assert newest.take(0).arrived_at == 31 / 32
    assert dropped == 5
    assert newest.take(0) is None


def test_nothing_is_dropped_while_the_model_is_still_loading():
    newest = NewestFrame(5)
    assert not any(newest.put(frame_at(index)) for index in range(10))


def test_a_pause_earns_no_burst_of_frames():
    newest = NewestFrame(1)
    taken = 0
    for seconds in (0, 3600, 3600.1, 3600.2, 3600.3):
        newest.put(frame_at(seconds))
        taken += newest.take(0) is not None
    assert taken == 2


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
