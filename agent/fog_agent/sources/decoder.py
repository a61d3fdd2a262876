"""The program that decodes one camera. A `SharedDecoder` starts it with a socket as its standard input.

The main thread decodes and reports. Each open request has a thread of its own, so that none waits behind one that
waits for a frame.

It also prepares a camera's frames for the models that take one kind of image, and tells which frames have not changed.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from fractions import Fraction
from functools import lru_cache, partial
from typing import Final, NamedTuple

import numpy as np
from msgspec.structs import replace

from fog_agent.sources.decoder_messages import (
    Crashed,
    Message,
    Open,
    Take,
    Taken,
    TakeWhole,
    WholePicture,
    receive_message,
    send_message,
)
from fog_agent.sources.frame_converter import FrameConverter
from fog_agent.sources.frame_reader import ArrivedFrame, FrameReader
from fog_agent.sources.image_rows import jpeg_bytes, preview_jpeg
from fog_agent.sources.scene_changes import Thumbnail
from fog_common.system.threads import start_thread
from fog_common.wire.data.media import ImageInput
from fog_learning.data.images.pixels import Region

CELL_PIXELS: Final = 4
"""Frames are compared in cells of this many of the model's pixels square, which averages a sensor's noise away."""
MIN_CELLS: Final = 56
MAX_UNCHANGED_LEVELS: Final = 12
"""A frame has changed if one colour of one cell differs by more than this, of 255."""
LOOK_AGAIN_S: Final = 10.0


class _Reference(NamedTuple):
    cells: Thumbnail
    taken: Taken


class FrameView:
    """Gives pixels for `image_input`, or JPEG files if it is None. One thread may use it at a time."""

    def __init__(self, region: Region, image_input: ImageInput | None) -> None:
        self._converter = FrameConverter(region)
        self._image_input = image_input
        self._converted = Taken()
        self._compared = Taken()
        """Both are the newest results, for the next model that asks for the same frame."""
        self._reference: _Reference | None = None

    def converted(self, arrived: ArrivedFrame) -> Taken:
        if _is_of(self._converted, arrived):
            return self._converted
        converter, frame = self._converter, arrived.frame
        taken = Taken(b"", arrived.time, arrived.arrived_at, number=arrived.number, converted_at=arrived.arrived_at)
        problem = "" if arrived.is_part else self._problem(arrived)
        if self._image_input is None:
            image = converter.image(frame)
            self._converted = replace(taken, content=jpeg_bytes(image), size=image.size, problem=problem)
        else:
            content = converter.pixels(frame, self._image_input).tobytes()
            seen, size = converter.framing(frame, self._image_input)
            self._converted = replace(taken, content=content, size=size, seen=seen, problem=problem)
        return self._converted

    def converted_if_changed(self, arrived: ArrivedFrame) -> Taken:
        """Give a frame the pixels of the last one that had changed, if it looks like that. So a slow change adds up."""
        if _is_of(self._compared, arrived):
            return self._compared
        assert self._image_input is not None
        height, width = (max(MIN_CELLS, side // CELL_PIXELS) for side in self._image_input.size)
        cells = self._converter.thumbnail(arrived.frame, (width, height))
        if self._reference is None or self._has_changed(self._reference, arrived, cells):
            self._reference = _Reference(cells, self.converted(arrived))
        taken = self._reference.taken
        self._compared = replace(taken, time=arrived.time, arrived_at=arrived.arrived_at, number=arrived.number)
        return self._compared

    def _has_changed(self, reference: _Reference, arrived: ArrivedFrame, cells: Thumbnail) -> bool:
        assert self._image_input is not None
        return bool(
            not 0 <= arrived.arrived_at - reference.taken.arrived_at < LOOK_AGAIN_S
            or np.abs(cells - reference.cells).max() > MAX_UNCHANGED_LEVELS
            or self._converter.framing(arrived.frame, self._image_input).size != reference.taken.size
            or self._problem(arrived) != reference.taken.problem
        )

    def _problem(self, arrived: ArrivedFrame) -> str:
        return arrived.problem or self._converter.problem(arrived.frame)


def _is_of(taken: Taken, arrived: ArrivedFrame) -> bool:
    return (taken.number, taken.arrived_at) == (arrived.number, arrived.arrived_at)


MAX_VIEWS: Final = 8

_converting = threading.Lock()
"""PyAV changes a frame's colour tags while it converts it."""


def main() -> None:
    connection = socket.socket(fileno=0)
    sending = threading.Lock()

    def send(message: Message) -> None:
        with sending:
            send_message(connection, message)

    settings = receive_message(connection)
    assert isinstance(settings, Open)
    reader = FrameReader(settings, send)
    start_thread("requests", _answer_requests, connection, send, reader, settings.region)
    with _ending_on_error(send):
        reader.run()


@contextlib.contextmanager
def _ending_on_error(send: Callable[[Message], None]) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        try:
            send(Crashed(type(error).__name__))
        finally:
            os._exit(1)  # the parent has gone, or will start a new decoder


def _answer_requests(
    connection: socket.socket, send: Callable[[Message], None], reader: FrameReader, region: Region
) -> None:
    view_for = lru_cache(MAX_VIEWS)(partial(FrameView, region))

    def answer(request: Message) -> None:
        with _ending_on_error(send):
            if isinstance(request, TakeWhole):
                send(WholePicture(_whole_picture(reader, request.max_side), request.ticket))
            elif isinstance(request, Take):
                send(replace(_take(request, reader, view_for), ticket=request.ticket))

    threads = ThreadPoolExecutor(sys.maxsize)  # it starts one only if all are busy
    with _ending_on_error(send):
        while True:
            threads.submit(answer, receive_message(connection))


def _whole_picture(reader: FrameReader, max_side: int) -> bytes | None:
    if (frame := reader.last_frame) is None:
        return None
    with _converting:
        image = FrameConverter().image(frame, Fraction(max_side, max(frame.width, frame.height, max_side)))
    return preview_jpeg(image, max_side)


def _take(request: Take, reader: FrameReader, view_for: Callable[[ImageInput | None], FrameView]) -> Taken:
    image_input = request.declared_image or request.image
    reader.frames.release(request.all_after)
    if (arrived := reader.frames.take(request.timeout_s, request.after, image_input)) is None:
        return Taken()
    with _converting:
        view = view_for(image_input)
        taken = view.converted_if_changed(arrived) if request.skips else view.converted(arrived)
    return replace(taken, content=b"") if taken.converted_at == request.converted_at else taken


if __name__ == "__main__":
    main()
