"""Reads a video file or a camera in this process, for trying a model on the user's own machine."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from numpy.typing import NDArray

from fog_agent.shared.source_config import SourceConfig
from fog_agent.sources.camera import require_pyav, video_kind
from fog_agent.sources.decoder_messages import PARTS_DROPPED, NoVideo, Open, PartSettings, Report, VideoKind
from fog_agent.sources.image_rows import WHOLE_IMAGE
from fog_common.errors import ConfigError
from fog_common.system.threads import start_thread
from fog_common.wire.serving.deployment import Signature
from fog_learning.data.images.pixels import Framing
from fog_learning.serving.inference.frames import model_row

if TYPE_CHECKING:
    from av import VideoFrame

log = logging.getLogger(__name__)
_ROUNDING_S: Final = 0.001
"""Some file formats store their timestamps in whole milliseconds."""
_ANY_RATE: Final = 1000.0
_POLL_S: Final = 0.2


class FrameRow(NamedTuple):
    seconds: float
    """Since the first frame."""
    row: NDArray[Any]
    framing: Framing
    """The part of the frame that the row shows, and the size of the frame."""


def video_rows(
    location: str,
    signature: Signature,
    rate: float | None,
    parts: bool = False,
    duration_s: float = math.inf,
    on_file_end: Callable[[float], None] = lambda _: None,
) -> Iterator[FrameRow]:
    """Yield one row of the model's input for each frame, or for `rate` frames a second, or for each of the `parts`.

    A file is read once, as fast as possible. A camera gives its newest frame, and is connected again after an outage.
    Both end `duration_s` after the first frame. If a file ends before, `on_file_end` gets the time of its last frame.

    Raises:
        ConfigError: The video cannot be read, or the model takes no images. The message has no password.
    """
    kind, shown = _describe(location)
    require_pyav(shown)
    from fog_agent.sources.frame_converter import FrameConverter

    image_input = signature.accepted_image
    if image_input is None:
        raise ConfigError(f"{shown} gives images, but the model takes none")
    converter = FrameConverter()
    if kind == "video":
        frames = _file_frames(location, rate, duration_s, on_file_end)
        frames = _best_of_parts(frames, shown) if parts else frames
    else:
        frames = _live_frames(kind, location, shown, rate, parts, duration_s)
    for seconds, frame in frames:
        row = model_row(converter.pixels(frame, image_input), signature)
        yield FrameRow(seconds, row, converter.framing(frame, image_input))


def _describe(location: str) -> tuple[VideoKind, str]:
    """Return the kind of a location, and its name for messages."""
    if "://" in location:
        try:
            config = SourceConfig(rtsp=location)
            return video_kind(config), config.text
        except ValueError:
            raise ConfigError(
                "expected a video file, or a camera's address such as rtsp://user:password@10.0.0.9/main; "
                "in a password, write / as %2F, ? as %3F and # as %23"
            ) from None
    return "device" if location.startswith(("/dev/video", "/dev/v4l/")) else "video", location


def _best_of_parts(frames: Iterator[tuple[float, VideoFrame]], shown: str) -> Iterator[tuple[float, VideoFrame]]:
    from fog_agent.sources.part_frames import PartFinder

    finder: PartFinder[tuple[float, VideoFrame]]
    finder = PartFinder(WHOLE_IMAGE, None, lambda _, text: log.warning("%s: %s", shown, text))
    for seconds, frame in frames:
        if best := finder.follow(seconds, frame, (seconds, frame)):
            yield best
    if best := finder.finish():
        yield best


def _file_frames(
    path: str, rate: float | None, duration_s: float, on_end: Callable[[float], None]
) -> Iterator[tuple[float, VideoFrame]]:
    import av

    from fog_agent.sources.video_input import explain, file_frames, open_video

    damaged_packets = 0

    def count_damage() -> None:
        nonlocal damaged_packets
        damaged_packets += 1

    previous_period = -1
    try:
        with open_video("video", path) as container:
            for seconds, frame in file_frames(container, count_damage):
                if seconds >= duration_s:
                    return
                period = previous_period + 1 if rate is None else math.floor((seconds + _ROUNDING_S) * rate)
                if period > previous_period:
                    previous_period = period
                    yield seconds, frame
    except (av.FFmpegError, OSError, NoVideo) as error:
        raise ConfigError(f"{path}: {explain('video', error)}") from None
    if damaged_packets:
        log.warning("%s is damaged in %d of its packets, so some frames are missing or wrong", path, damaged_packets)
    on_end(seconds)


def _live_frames(
    kind: VideoKind, address: str, shown: str, rate: float | None, parts: bool, duration_s: float
) -> Iterator[tuple[float, VideoFrame]]:
    from fog_agent.sources.frame_reader import FrameReader

    problem = ""
    first_at: float | None = None

    def on_report(report: Report) -> None:
        nonlocal problem, first_at
        if parts and report.received:
            first_at = first_at or time.monotonic()
        if report.faults.keys() & {"no_gap", "no_picture"}:
            log.warning("%s: %s", shown, report.last_fault)
        if report.problem and not problem and first_at is not None:
            log.warning("%s: %s", shown, report.problem)
        problem = report.problem

    settings = PartSettings(WHOLE_IMAGE, rate) if parts else None
    reader = FrameReader(Open(kind, address, rate or _ANY_RATE, WHOLE_IMAGE, parts=settings), on_report)
    thread = start_thread("camera", reader.run)
    number = 0
    try:
        while thread.is_alive():
            reader.frames.release(number)
            arrived = reader.frames.take(_POLL_S, number)
            if first_at is not None and (arrived.arrived_at if arrived else time.monotonic()) >= first_at + duration_s:
                return
            if arrived is not None:
                if parts and arrived.number > number + 1:
                    log.warning("%s: %s", shown, PARTS_DROPPED)
                first_at, number = first_at or arrived.arrived_at, arrived.number
                yield arrived.arrived_at - first_at, arrived.frame
            elif problem and first_at is None:
                raise ConfigError(f"{shown}: {problem}")
        raise ConfigError(f"{shown}: the decoder failed; try another codec")
    finally:
        reader.stop()
        thread.join(_POLL_S)
