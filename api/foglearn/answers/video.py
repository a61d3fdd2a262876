"""Runs a model on the frames of a video or a camera for `fogctl predict`, and gives the fields that events would have."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from fog_agent.shared.source_config import SourceConfig
from fog_common.errors import ConfigError
from fog_learning.serving.inference.arrays import array_tensor
from fog_learning.serving.inference.boxes import with_boxes_in_photos
from fog_learning.serving.inference.flat_answers import FlatAnswer, flat_answers
from fog_learning.serving.inference.photo_answers import pack_boxes
from foglearn.answers.local_model import LocalModel
from foglearn.answers.named_camera import NamedCamera

MAX_FRAME_VALUES: Final = 10_000
"""An output with more values in a frame, such as a mask, is left out."""
MAX_NOTES: Final = 20
MAX_MISSING_END_S: Final = 2.0
"""A file's frames may end so much before the length that it declares, as when its sound goes on."""
_READER_LOG: Final = logging.getLogger("fog_agent.sources")


def frame_answers(
    model: LocalModel, source: SourceConfig, rate: float | None, duration_s: float | None, camera: str = ""
) -> Generator[FlatAnswer, None, None]:
    """Yield the answer for each frame or part as it comes, with its `time` in seconds since the start.

    Raises ConfigError if the source cannot be read, also after some frames.
    """
    from fog_agent.sources.video_frames import video_rows

    signature = model.signature
    asked = NamedCamera(model, camera) if camera else model
    location = source.rtsp or source.device or source.video
    check_end = partial(_check_file_is_whole, location)
    frames = video_rows(location, signature, rate, source.parts, duration_s or math.inf, check_end)
    for number, (seconds, row, framing) in enumerate(frames, 1):
        batch = row.reshape(1, *signature.file_row_shape)
        if signature.detector:
            outputs = pack_boxes(model.find_boxes(batch, [framing]))
        else:
            _, reply = asked.infer([array_tensor(signature.inputs[0], batch)])
            outputs = with_boxes_in_photos(signature, reply.outputs, [framing.seen])
        (answer,) = flat_answers(signature, outputs, max_values=MAX_FRAME_VALUES)
        yield {"time": round(seconds, 3), **answer, **({"part": number} if source.parts else {})}


def _check_file_is_whole(file: str, last_frame_s: float) -> None:
    """Raise ConfigError if the file's index has frames beyond its end, since FFmpeg stops there without a word.

    Without such an index, only a warning is possible.
    """
    import av

    from fog_agent.sources.video_input import open_video

    if not Path(file).is_file():  # a pipe cannot be read again
        return
    size_bytes = Path(file).stat().st_size
    with open_video("video", file) as container:
        is_truncated = any(entry.pos + entry.size > size_bytes for entry in container.streams.video[0].index_entries)
        declared_s = (container.duration or 0) / av.time_base
    ending = f"its frames end after about {last_frame_s:.0f} of {declared_s:.0f} s"
    if is_truncated:
        raise ConfigError(f"{file} is truncated, so {ending}; copy all of it, or try its beginning with --for")
    if declared_s > last_frame_s + MAX_MISSING_END_S:
        _READER_LOG.warning("%s may be truncated, because %s", file, ending)


@contextmanager
def reader_notes(notes: list[str], show: Callable[[str], None]) -> Iterator[None]:
    """Show the reader's warnings, such as of a damaged file or a lost camera, and add the first ones to `notes`."""

    class NoteHandler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            show(record.getMessage())
            if len(notes) < MAX_NOTES:
                notes.append(record.getMessage())

    handler = NoteHandler(logging.WARNING)
    _READER_LOG.addHandler(handler)
    try:
        yield
    finally:
        _READER_LOG.removeHandler(handler)
