"""One frame for each part that passes."""

from __future__ import annotations

import av
import numpy as np
import pytest

from fog_agent.shared.source_config import SourceConfig
from fog_agent.sources.frame_reader import MAX_WAITING_PARTS, ArrivedFrame, WaitingParts
from fog_agent.sources.image_rows import WHOLE_IMAGE
from fog_agent.sources.part_frames import PartFinder
from fog_agent.sources.video_frames import video_rows
from support.belts import BELT, MIDDLE, RATE, filmed, moving, with_part
from support.cameras import image_signature
from support.source import ROOT

GREY, BLACK = np.full_like(BELT, 100), np.full_like(BELT, 5)
GREEN_BELT, BLUE_SCREEN = np.full_like(BELT, (50, 130, 80)), np.full_like(BELT, (10, 20, 230))
SIDE_LIGHT = BELT * np.linspace(0.6, 1.4, 128)[:, None]
WITH_TOOL = with_part(BELT, 30, 80, side=22)
SHIFTED = np.roll(BELT, (6, 9), (0, 1))
ANY = pytest.approx(0, abs=1000)


def watch(pictures, region=WHOLE_IMAGE, rate=RATE):
    """Return the numbers of the chosen frames, the faults, and the problem at the end."""
    faults = []
    finder = PartFinder(region, None, lambda fault, _: faults.append(fault))
    frames = [av.VideoFrame.from_ndarray(each, "rgb24") for each in filmed(pictures)]
    chosen = [finder.follow(index / rate, frame, index) for index, frame in enumerate(frames)]
    return [index for index in (*chosen, finder.finish()) if index is not None], faults, finder.problem


def stopping_at(x):
    return moving(end=x) + [with_part(BELT, x)] * 30 + moving(start=x)


def patterned_belt():
    pattern = np.random.default_rng(0).normal(0, 7, (24, 32, 1)).repeat(4, 0).repeat(4, 1)
    return [each + np.roll(pattern, 8 * index, 1) for index, each in enumerate(moving() * 2)]


CASES = {
    "two parts": (lambda: moving() * 2, [14, 43]),
    "low contrast": (lambda: moving(contrast=-18), [14]),
    "small": (lambda: moving(side=14), [14]),
    "large": (lambda: moving(side=90), [14]),
    "slow": (lambda: moving(start=-16, end=144, step=1), [pytest.approx(80, abs=1)]),
    "in one frame only": (lambda: moving(step=112), [1]),
    "close together": (lambda: moving(start=-16, end=144) * 3, [10, 30, 50]),
    "in view at the start": (lambda: moving(start=MIDDLE) + moving(), [ANY, 29]),
    "in view at the start of a plain belt": (lambda: moving(GREY, start=MIDDLE) + moving(GREY), [ANY, 29]),
    "in view at the end": (lambda: moving(end=88), [14]),
    "stops": (lambda: stopping_at(MIDDLE) + moving(), [pytest.approx(34, abs=1), 73]),
    "stops half in view": (lambda: stopping_at(0) + moving(), [44, 73]),
    "stops on its way out": (lambda: stopping_at(128) + moving(), [14, 73]),
    "less light": (lambda: moving() + moving(0.5 * BELT), [14, 43]),
    "light from the side": (lambda: moving() + moving(SIDE_LIGHT), [14, 43]),
    "a thing is left in view": (lambda: [BELT] + [WITH_TOOL] * 29 + moving(WITH_TOOL) * 2, [ANY, 44, 73]),
    "a thing is taken away": (lambda: moving(WITH_TOOL) + moving(), [14, 43]),
    "the camera is moved": (lambda: [BELT] * 5 + [SHIFTED] * 25 + moving(SHIFTED), [44]),
    "a running belt with a pattern": (patterned_belt, [14, 43]),
    "a plain belt": (lambda: [GREY] * 30 + moving(GREY) + [GREY] * 30, [44]),
    "a green belt": (lambda: [GREEN_BELT] * 30 + moving(GREEN_BELT) + [GREEN_BELT] * 30, [44]),
    "a black belt": (lambda: moving(BLACK) + [BLACK] * 30, [14]),
}


@pytest.mark.parametrize("case", CASES)
def test_each_part_is_taken_once_in_the_middle(case):
    pictures, expected = CASES[case]
    assert watch(pictures()) == (expected, [], "")


def test_only_the_region_is_watched():
    assert watch(moving(y=24) + moving(y=72), region=(0, 0.5, 0.5, 1))[0] == [39]


def test_an_hour_of_an_empty_belt_at_dusk_is_no_part_and_no_problem():
    assert watch([BELT * light for light in np.linspace(1, 0.5, 60)], rate=1 / 60) == ([], [], "")


@pytest.mark.parametrize(("belt", "cover"), [(BELT, BLACK), (BELT, GREY), (GREY, BLACK), (GREY, BLUE_SCREEN)])
def test_a_covered_lens_is_a_problem_until_it_sees_again_and_is_no_part(belt, cover):
    covered = [belt] * 5 + [cover] * 25
    assert "the picture is all" in watch(covered)[2]
    assert watch(covered + moving(belt)) == ([44], ["no_picture"], "")


def test_a_lens_that_is_covered_from_the_start_is_a_problem():
    assert "all black" in watch([BLACK] * 25)[2]
    assert "all one colour" in watch([BLUE_SCREEN] * 25)[2]
    assert watch([BLACK] * 25 + [BELT] * 25 + moving()) == ([64], ["no_picture"], "")


def test_parts_without_a_gap_are_a_fault():
    assert watch([BELT, *moving(start=16, end=112) * 3], rate=0.5)[1] == ["no_gap"]


def test_parts_wait_in_order_for_each_taker_until_they_are_released():
    waiting = WaitingParts()
    for part in range(1, MAX_WAITING_PARTS + 2):
        waiting.put(ArrivedFrame(None, 0, 0, part))
    assert [waiting.take(0, after).number for after in (0, 2, 0)] == [2, 3, 2]
    waiting.release(5)
    assert waiting.take(0, 0).number == 6
    assert waiting.take(0, MAX_WAITING_PARTS + 1) is None


def test_only_a_video_has_parts():
    with pytest.raises(ValueError, match="parts: it does not apply to a source with `folder`"):
        SourceConfig(folder="/srv/gate", parts=True)


def test_three_passages_of_real_cars():
    clip = ROOT.parent / "shared/data/videos/car-detection.mp4"
    if not clip.exists():
        pytest.skip("Intel's sample videos are not here")
    rows = video_rows(str(clip), image_signature(), None, parts=True)
    assert [row.seconds for row in rows] == pytest.approx([6, 17, 27], abs=0.7)
