"""The program that decodes one camera. A `SharedDecoder` starts it with a socket as its standard input.

The main thread decodes and reports. Each open request has a thread of its own, so that none waits behind one that
waits for a frame.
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
from typing import Final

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
from fog_agent.sources.frame_reader import FrameReader
from fog_agent.sources.frame_views import FrameView
from fog_agent.sources.image_rows import preview_jpeg
from fog_common.system.threads import start_thread
from fog_common.wire.data.media import ImageInput
from fog_learning.data.images.pixels import Region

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
    reader = FrameReader(
        settings.kind,
        settings.address,
        settings.rate,
        send,
        settings.tls_ca,
        settings.size,
        settings.parts,
        settings.pin_folder,
    )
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
