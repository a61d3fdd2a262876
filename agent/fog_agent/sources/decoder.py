"""The program that decodes one camera. A `Camera` starts it with a socket as its standard input.

The main thread decodes and reports. Two more convert a frame whenever the camera asks for one, so that a request
for the whole picture is answered while another waits for a part.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
from collections.abc import Callable, Iterator
from fractions import Fraction
from io import BufferedIOBase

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

_receiving = threading.Lock()
_converting = threading.Lock()
"""PyAV changes a frame's colour tags while it converts it."""


def main() -> None:
    connection = socket.socket(fileno=0)
    requests = connection.makefile("rb")
    sending = threading.Lock()

    def send(message: Message) -> None:
        with sending:
            send_message(connection, message)

    settings = receive_message(requests)
    assert isinstance(settings, Open)
    reader = FrameReader(
        settings.kind, settings.address, settings.rate, send, settings.tls_ca, settings.size, settings.parts
    )
    arguments = (requests, send, reader, FrameConverter(settings.region))
    for _ in range(2):
        threading.Thread(target=_answer_requests, args=arguments, daemon=True).start()
    with _ending_the_process(send):
        reader.run()


@contextlib.contextmanager
def _ending_the_process(send: Callable[[Message], None]) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        send(Crashed(type(error).__name__))
    finally:
        os._exit(1)  # the parent has gone, or will start a new decoder


def _answer_requests(
    requests: BufferedIOBase,
    send: Callable[[Message], None],
    reader: FrameReader,
    converter: FrameConverter,
) -> None:
    with _ending_the_process(send):
        while True:
            with _receiving:
                request = receive_message(requests)
            if isinstance(request, TakeWhole):
                send(WholePicture(_whole_picture(reader, request.max_side)))
            elif isinstance(request, Take):
                send(_take(request, reader, converter))


def _whole_picture(reader: FrameReader, max_side: int) -> bytes | None:
    if (frame := reader.last_frame) is None:
        return None
    with _converting:
        image = FrameConverter().image(frame, Fraction(max_side, max(frame.width, frame.height, max_side)))
    return preview_jpeg(image, max_side)


def _take(request: Take, reader: FrameReader, converter: FrameConverter) -> Taken:
    arrived = reader.frames.take(request.timeout_s)
    with _converting:
        return Taken() if arrived is None else _convert(request, arrived, converter)


def _convert(request: Take, arrived: ArrivedFrame, converter: FrameConverter) -> Taken:
    problem = "" if arrived.part else converter.problem(arrived.frame)
    image_input = request.declared_image or request.image
    if image_input is not None:
        content = converter.pixels(arrived.frame, image_input).tobytes()
        seen, size = converter.framing(arrived.frame, image_input)
        return Taken(content, arrived.time, arrived.arrived_at, size, seen, problem, arrived.part)
    image = converter.image(arrived.frame)
    return Taken(jpeg_bytes(image), arrived.time, arrived.arrived_at, image.size, problem=problem, part=arrived.part)


if __name__ == "__main__":
    main()
