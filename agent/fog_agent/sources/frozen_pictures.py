"""Notices that a camera keeps sending the same picture. It uses no clock.

A live picture has noise. At a low bit rate only the keyframes show it, and between them a still scene stands as still
as a frozen one. So the evidence is keyframes that repeat each other. Every frame of MJPEG or of a device is one.
"""

from __future__ import annotations

from math import inf
from typing import Final

import numpy as np
from av import VideoFrame
from av.video.reformatter import VideoReformatter
from numpy.typing import NDArray

from fog_agent.sources.blank_pictures import CAPTION_ROWS, SAMPLE_SIDE

Sample = NDArray[np.int16]

FROZEN_AFTER_S: Final = 60.0
LOOK_EVERY_S: Final = 0.25
REST_S: Final = 2.0
"""After a sign of life, only a keyframe that follows other frames is looked at for this long."""
MAX_KEYFRAME_SHARE: Final = 0.2
"""Encoding one picture again and again changes up to this share of its detail. Faint noise changes twice as much."""
MAX_REFINED_SHARE: Final = 0.1
"""The same between two keyframes, where the encoder only refines the picture."""
MAX_CODING_LEVELS: Final = 32
FROZEN: Final = "the picture is frozen; restart the camera, or the recorder or encoder that passes its picture on"


class FrozenPicture:
    def __init__(self) -> None:
        self.problem = ""
        self._sampler = VideoReformatter()
        self._alive_at = self._looked_at = -inf
        self._keyframe: Sample | None = None
        self._between: Sample | None = None
        """The first frame that was looked at since the last keyframe."""
        self._was_keyframe = True
        self._has_repeated = False
        """Whether a keyframe has repeated another since the last sign of life."""

    def follow(self, seconds: float, frame: VideoFrame, is_rewound: bool = False) -> None:
        """Take the next frame. If a file `is_rewound`, we repeat its first keyframe ourselves, which proves nothing."""
        # Keyframes in a row are encoded each on its own, so the same picture gives exactly the same pixels.
        is_exact, self._was_keyframe = frame.key_frame and self._was_keyframe, frame.key_frame
        if frame.key_frame:
            self._between = None
        is_rare = frame.key_frame and not is_exact
        if not is_rare and seconds < max(self._looked_at + LOOK_EVERY_S, self._alive_at + REST_S):
            return
        self._looked_at = seconds
        small = self._sampler.reformat(frame, SAMPLE_SIDE, SAMPLE_SIDE, "gray", interpolation="POINT", threads=1)
        sample = small.to_ndarray()[CAPTION_ROWS:-CAPTION_ROWS].astype(np.int16)
        if frame.key_frame:
            is_alive = _differs(sample, self._keyframe, 0.0 if is_exact else MAX_KEYFRAME_SHARE)
            self._keyframe, self._has_repeated = sample, self._has_repeated or not is_rewound
        else:
            self._between = sample if self._between is None else self._between
            is_alive = _differs(sample, self._keyframe, 1.0) or _differs(sample, self._between, MAX_REFINED_SHARE)
        if is_alive:
            self._alive_at, self._has_repeated = seconds, False
        self.problem = FROZEN if self._has_repeated and seconds >= self._alive_at + FROZEN_AFTER_S else ""


def _differs(sample: Sample, earlier: Sample | None, max_share: float) -> bool:
    """Whether a pixel has changed much, or over `max_share` of those with detail at all. Plain areas hide noise."""
    if earlier is None:
        return True
    difference = np.abs(sample - earlier)
    detail = difference[:, 1:][sample[:, 1:] != sample[:, :-1]]
    return bool(not detail.size or difference.max() > MAX_CODING_LEVELS or (detail > 0).mean() > max_share)
