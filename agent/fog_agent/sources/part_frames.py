"""Finds the parts in decoded frames, alike for serving, recording and `fogctl predict`.

A plain belt without a part looks like a covered lens. So a blank frame is a problem only if the empty scene was not
like it, or if it is black, white or a pure colour and no part has passed yet.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final, Generic

import numpy as np
from av import VideoFrame
from numpy.typing import NDArray

from fog_agent.sources.blank_pictures import MAX_DARK_LEVEL, MAX_NOISE, MIN_BLIND_S
from fog_agent.sources.frame_converter import FrameConverter
from fog_agent.sources.part_gate import MAX_PASSAGE_S, Frame, PartGate
from fog_agent.sources.scene_changes import THUMBNAIL_SIZE, Thumbnail, middle
from fog_learning.data.images.pixels import Region

MIN_PLAIN_SHARE: Final = 0.75
MAX_LIGHT_RATIO: Final = 2.0
NO_GAP: Final = (
    f"the picture was neither empty nor still for {MAX_PASSAGE_S:g} s, so parts were missed; "
    "choose a `region` that is empty between two parts"
)


class PartFinder(Generic[Frame]):
    """Looks at `rate` frames a second, or at all. `on_fault` gets a fault's name and its description."""

    def __init__(self, region: Region, rate: float | None, on_fault: Callable[[str, str], None]) -> None:
        self.problem = ""
        """Why the camera has been seeing nothing, if so."""
        self._converter = FrameConverter(region)
        self._rate = rate
        self._on_fault = on_fault
        self._period = -1
        self._gate: PartGate[Frame] | None = None
        self._has_seen_part = False
        self._blind_since = math.inf
        self._covered_at = -math.inf

    def follow(self, seconds: float, frame: VideoFrame, item: Frame) -> Frame | None:
        """Take the next frame. If a part has now passed, return the `item` that came with its best frame."""
        period = self._period + 1 if self._rate is None else math.floor(seconds * self._rate)
        if period == self._period:
            return None
        self._period = period
        picture = self._converter.thumbnail(frame, THUMBNAIL_SIZE)
        gate = self._gate = self._gate or PartGate(seconds, picture)
        colour = _plain_colour(picture)
        blank = "" if colour is None else self._converter.problem(frame)
        if colour is not None and blank:
            if not _is_plain_in(gate.scene, colour):
                return self._follow_cover(gate, seconds, blank)
            if self._has_seen_part or MAX_DARK_LEVEL <= colour.min() <= colour.max() <= 255 - MAX_DARK_LEVEL:
                blank = ""
        self._follow_blindness(seconds, blank)
        overruns = gate.overruns
        part = gate.follow(seconds, picture, item)
        if gate.overruns > overruns:
            self._on_fault("no_gap", NO_GAP)
        self._has_seen_part = self._has_seen_part or part is not None
        return part

    def finish(self) -> Frame | None:
        """Return the part that is passing when the frames end."""
        return self._gate.end_passage() if self._gate else None

    def _follow_cover(self, gate: PartGate[Frame], seconds: float, blank: str) -> Frame | None:
        """Keep a blank frame from the gate, which then still knows the scene when the camera sees again."""
        if self._blind_since == math.inf and gate.empty_at < self._covered_at:
            # Something has passed between two blank spells, and the old scene did not show. So this is the scene.
            self._gate, self._has_seen_part, self._covered_at = None, False, -math.inf
            return gate.end_passage()
        self._covered_at = seconds
        self._follow_blindness(seconds, blank)
        return gate.end_passage() if self.problem else None

    def _follow_blindness(self, seconds: float, blank: str) -> None:
        self._blind_since = min(self._blind_since, seconds) if blank else math.inf
        problem = blank if seconds >= self._blind_since + MIN_BLIND_S else ""
        if problem and not self.problem:
            self._on_fault("no_picture", problem)
        self.problem = problem


def _plain_colour(picture: Thumbnail) -> NDArray[np.float32] | None:
    """Return the colour that most of the picture has, if there is one."""
    pixels = picture[:, ::2, ::2].reshape(3, -1)
    grey = pixels.mean(0)
    return middle(pixels) if (np.abs(grey - middle(grey)) <= MAX_NOISE).mean() >= MIN_PLAIN_SHARE else None


def _is_plain_in(scene: Thumbnail, colour: NDArray[np.float32]) -> bool:
    usual = _plain_colour(scene)
    if usual is None:
        return False
    return bool((np.maximum(usual, colour) <= MAX_LIGHT_RATIO * np.minimum(usual, colour) + MAX_NOISE).all())
