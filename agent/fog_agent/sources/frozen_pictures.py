"""Notices that a camera keeps sending the same picture. It uses no clock.

A live picture has noise. At a low bit rate only the keyframes show it, and between them a still scene stands as still
as a frozen one. So the evidence is keyframes that repeat each other. Every frame of MJPEG or of a device is one.
"""

from __future__ import annotations

from collections import deque
from math import inf
from typing import Final, TypeAlias

import numpy as np
from av import VideoFrame
from av.video.reformatter import VideoReformatter
from numpy.typing import NDArray

from fog_agent.sources.blank_pictures import CAPTION_ROWS, SAMPLE_SIDE

Sample: TypeAlias = NDArray[np.int16]

FROZEN_AFTER_S: Final = 60.0
LOOK_EVERY_S: Final = 0.25
REST_S: Final = 2.0
"""After a sign of life, only a keyframe that follows other frames is looked at for this long."""
MAX_KEYFRAME_SHARE: Final = 0.2
"""Encoding one picture again and again changes up to this share of its detail. Faint noise changes twice as much."""
MAX_REFINED_SHARE: Final = 0.1
"""The same between two keyframes, where the encoder only refines the picture."""
MAX_CODING_LEVELS: Final = 40
MAX_KNOWN_KEYFRAMES: Final = 8
MIN_REPEATED_SHARE: Final = 0.25
"""An encoder may waver among a few qualities, so a keyframe that is like an earlier one is no sign of life."""
FROZEN: Final = "the picture is frozen; restart the camera, or the recorder or encoder that passes its picture on"


class FrozenPicture:
    def __init__(self) -> None:
        self.problem = ""
        self._sampler = VideoReformatter()
        self._alive_at = self._looked_at = -inf
        self._was_keyframe = True
        self._keyframe: Sample | None = None
        self._known: deque[Sample] = deque(maxlen=MAX_KNOWN_KEYFRAMES)
        self._keyframes = self._repeats = 0
        """Since the last sign of life, how many keyframes have come, and how many have repeated the one before."""
        self._between: Sample | None = None
        """The first frame that was looked at since the last keyframe."""
        self._has_stirred = False
        """Whether a later one has differed from it."""

    def follow(self, seconds: float, frame: VideoFrame, is_rewound: bool = False) -> None:
        """Take the next frame. If a file `is_rewound`, we repeat its first keyframe ourselves, which proves nothing."""
        # Keyframes in a row are encoded each on its own, so the same picture gives exactly the same pixels.
        is_exact, self._was_keyframe = frame.key_frame and self._was_keyframe, frame.key_frame
        is_rare = frame.key_frame and not is_exact
        if not is_rare and seconds < max(self._looked_at + LOOK_EVERY_S, self._alive_at + REST_S):
            return
        self._looked_at = seconds
        small = self._sampler.reformat(frame, SAMPLE_SIDE, SAMPLE_SIDE, "gray", interpolation="POINT", threads=1)
        sample = small.to_ndarray()[CAPTION_ROWS:-CAPTION_ROWS].astype(np.int16)
        is_alive = _differs(sample, self._keyframe, 1.0)
        if frame.key_frame:
            is_alive |= self._is_new_keyframe(sample, is_exact, may_repeat=not (is_rewound or self._has_stirred))
            self._keyframe, self._between, self._has_stirred = sample, None, False
        elif self._between is None:
            self._between = sample
        else:
            self._has_stirred = self._has_stirred or _differs(sample, self._between, MAX_REFINED_SHARE)
        if is_alive:
            self._alive_at, self._keyframes, self._repeats = seconds, 0, 0
        has_repeated = self._repeats > MIN_REPEATED_SHARE * self._keyframes
        self.problem = FROZEN if has_repeated and seconds >= self._alive_at + FROZEN_AFTER_S else ""

    def _is_new_keyframe(self, sample: Sample, is_exact: bool, may_repeat: bool) -> bool:
        self._keyframes += 1
        if not _differs(sample, self._keyframe, 0.0 if is_exact else MAX_KEYFRAME_SHARE):
            self._repeats += may_repeat
            return False
        may_be_known = self._repeats > 0 and not is_exact
        if may_be_known and not all(_differs(sample, known, MAX_KEYFRAME_SHARE) for known in self._known):
            return False
        self._known.append(sample)
        return True


def _differs(sample: Sample, earlier: Sample | None, max_share: float) -> bool:
    """Whether a pixel has changed much, or over `max_share` of those with detail at all. Plain areas hide noise."""
    if earlier is None:
        return True
    difference = np.abs(sample - earlier)
    if difference.max() > MAX_CODING_LEVELS:
        return True
    has_detail = sample[:, 1:] != sample[:, :-1]
    details = np.count_nonzero(has_detail)
    return bool(not details or np.count_nonzero(has_detail & (difference[:, 1:] > 0)) > max_share * details)
