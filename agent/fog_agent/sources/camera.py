"""A network camera, a V4L2 device or a video file as a source.

FFmpeg parses whatever the camera sends, and may hang or crash on it. It therefore runs in a child process
(`decoder.py`), which is replaced if it ends or stops reporting.
"""

from __future__ import annotations

import contextlib
import importlib.util
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Sequence
from typing import Final, cast
from urllib.parse import quote, unquote, urlsplit

import numpy as np
from msgspec.structs import replace

from fog_agent.shared.source_config import SourceConfig
from fog_agent.sources.base import Example, Photo
from fog_agent.sources.decoder_messages import (
    MAX_REPORT_GAP_S,
    Crashed,
    Open,
    PartSettings,
    Report,
    Take,
    Taken,
    TakeWhole,
    VideoKind,
    WholePicture,
    receive_message,
    send_message,
)
from fog_agent.sources.image_rows import WHOLE_IMAGE, model_inputs
from fog_common.errors import ConfigError
from fog_common.system.child_process import add_child_cpu_time, child_environment, cpu_seconds
from fog_common.system.credentials import read_credential
from fog_common.system.die_with_parent import command_tied_to_parent
from fog_common.wire.data.baselines import MachinePlace
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.sources import SourceHealth, SourceStatus
from fog_common.wire.text import printable

START_TIMEOUT_S: Final = 60.0
"""The time that a new decoder has for its imports, which are slow on a busy board."""
FIRST_RESTART_S: Final = 0.25
MAX_RESTART_S: Final = 4.0
CONVERSION_S: Final = 2.0
"""How long a caller waits beyond its timeout for a frame that is being converted."""
MAX_LOGIN_CHARS: Final = 127
"""FFmpeg cuts a longer `user:password` short."""


class _DecoderError(Exception):
    """An exception has ended the decoder. The message is its type."""


class Camera:
    """Implements `Source`.

    Raises:
        ConfigError: PyAV is not installed, or the password or `tls_ca` cannot be read.
    """

    def __init__(self, name: str, config: SourceConfig, place: MachinePlace = MachinePlace()) -> None:
        self._place = place
        require_pyav(f"sources.{name}")
        address = address_with_login(name, config) if config.address else config.device or config.video
        if config.tls_ca:
            _check_ca_file(name, config.tls_ca)
        region = config.region or WHOLE_IMAGE
        parts = PartSettings(region, config.rate) if config.parts else None
        self._settings = Open(video_kind(config), address, config.frame_rate, region, config.tls_ca, config.size, parts)
        self._supervisor = threading.Thread(target=self._supervise, name=f"camera-{name}", daemon=True)
        self._closed = threading.Event()
        self._changed = threading.Condition()
        """Guards everything below."""
        self._process: subprocess.Popen[bytes] | None = None
        self._connection: socket.socket | None = None
        """The connection to a decoder that is ready for requests."""
        self._reply_due_at: float | None = None
        """When the decoder should answer the open request, if there is one."""
        self._request = Take(0.0)
        self._reply = Taken()
        self._picture_reply: list[bytes | None] | None = None
        """Where the reply to the open `TakeWhole` goes, if there is one."""
        self._totals = Report()
        self._faults: Counter[str] = Counter()

    @property
    def decoder_pid(self) -> int | None:
        process = self._process
        return process.pid if process else None

    def start(self) -> None:
        self._supervisor.start()

    def read(self, timeout_s: float) -> Sequence[Photo]:
        taken = self._take(Take(timeout_s))
        return [Photo(taken.time, taken.content, ".jpg", taken.size, taken.problem)] if taken.content else []

    def examples(self, signature: Signature, timeout_s: float, limit: int) -> Sequence[Example]:
        image_input = signature.accepted_image
        assert image_input is not None
        taken = self._take(Take(timeout_s, signature.image or None, signature.declared_image or None))
        if not taken.content:
            unusable = Example(taken.time, taken.arrived_at, (), problem=taken.problem, part=taken.part)
            return [unusable] if taken.part else []
        pixels = np.frombuffer(taken.content, np.uint8).reshape(image_input.shape)
        inputs = model_inputs(pixels, signature, self._place)
        framing = (taken.seen, taken.size, self._settings.region)
        return [Example(taken.time, taken.arrived_at, inputs, {}, *framing, taken.problem, taken.part)]

    def whole_picture(self, max_side: int, timeout_s: float) -> bytes | None:
        deadline = time.monotonic() + timeout_s
        reply: list[bytes | None] = []
        with self._changed:
            if not self._changed.wait_for(lambda: self._picture_reply is None, timeout_s) or self._connection is None:
                return None
            self._picture_reply = reply
            with contextlib.suppress(OSError):  # the supervisor notices a decoder that has gone
                send_message(self._connection, TakeWhole(max_side))
            self._changed.wait_for(lambda: self._picture_reply is not reply, deadline - time.monotonic())
        return reply[0] if reply else None

    def health(self) -> SourceHealth:
        with self._changed:
            totals = self._totals
            state, problem = self._state()
            return SourceHealth(
                state=state,
                problem=problem,
                received=totals.received,
                dropped=totals.dropped,
                faults=dict(self._faults),
                last_fault=totals.last_fault,
            )

    def close(self) -> None:
        with self._changed:
            self._closed.set()
            if self._process is not None:
                self._process.kill()
            self._changed.notify_all()
        if self._supervisor.is_alive():
            self._supervisor.join(MAX_REPORT_GAP_S)

    def _state(self) -> tuple[SourceStatus, str]:
        if self._totals.problem:
            return "failed", self._totals.problem
        if not self._totals.received:
            return "connecting", "no frame has come yet"
        if time.monotonic() > self._totals.live_until:
            return "silent", "no more frames are coming; check the camera's power and its cable"
        if self._totals.blindness:
            return "failed", self._totals.blindness
        return "live", ""

    def _take(self, request: Take) -> Taken:
        """Ask the decoder for a frame. The late reply to an earlier request is old, and is returned only for a part."""
        deadline = time.monotonic() + request.timeout_s
        with self._changed:
            is_ready = self._changed.wait_for(
                lambda: self._closed.is_set() or (self._connection is not None and self._reply_due_at is None),
                request.timeout_s,
            )
            if self._reply.part:
                late, self._reply = self._reply, Taken()
                if (request.image, request.declared_image) == (self._request.image, self._request.declared_image):
                    return late
                return replace(late, content=b"", problem="the model was replaced while this part was prepared for it")
            if not is_ready or self._closed.is_set() or self._connection is None:
                return Taken()
            remaining_s = max(deadline - time.monotonic(), 0.0)
            self._request, self._reply = request, Taken()
            self._reply_due_at = deadline
            with contextlib.suppress(OSError):  # the supervisor notices a decoder that has gone
                send_message(self._connection, replace(request, timeout_s=remaining_s))
            self._changed.wait_for(
                lambda: self._closed.is_set() or self._reply_due_at is None, remaining_s + CONVERSION_S
            )
            reply, self._reply = self._reply, Taken()
            return reply

    def _supervise(self) -> None:
        """Run one decoder after another. The kernel kills a decoder when this thread ends."""
        pause_s = FIRST_RESTART_S
        while not self._closed.is_set():
            started_at = time.monotonic()
            remedy = "check the free memory, or try another codec"
            try:
                fault, text = self._run_decoder()
            except _DecoderError as error:
                fault, text = "decoder_crashed", f"the decoder crashed with {error}"
                if str(error) != "MemoryError":
                    remedy = "try another release of PyAV, and report it as a bug"
            except OSError as error:
                fault, text = "decoder_crashed", f"the decoder could not be started ({error.strerror})"
            if self._closed.is_set():
                return
            with self._changed:
                self._faults[fault] += 1
                self._totals.last_fault = text
                self._totals.problem = f"{text}; if that goes on, {remedy}"
            has_lasted = time.monotonic() - started_at > START_TIMEOUT_S
            pause_s = FIRST_RESTART_S if has_lasted else min(2 * pause_s, MAX_RESTART_S)
            self._closed.wait(pause_s)

    def _run_decoder(self) -> tuple[str, str]:
        """Run a decoder until it ends or hangs. Return the fault's name and its description."""
        ours, theirs = socket.socketpair()
        with ours:
            with theirs:
                process = subprocess.Popen(
                    command_tied_to_parent(sys.executable, "-m", "fog_agent.sources.decoder"),
                    stdin=theirs.fileno(),
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,  # FFmpeg's messages and tracebacks quote the address
                    env=child_environment(OPENBLAS_NUM_THREADS="1"),
                    start_new_session=True,  # Ctrl-C is for the parent
                )
            has_hung = False
            try:
                with self._changed:
                    self._process = process
                self._listen(ours, process.pid)
            except TimeoutError:
                has_hung = True
            except (EOFError, OSError):
                pass
            finally:
                with self._changed:
                    self._process = self._connection = self._reply_due_at = self._picture_reply = None
                    self._changed.notify_all()
                process.kill()
                process.wait()
        if has_hung:
            return "decoder_hung", "the decoder hung and was stopped"
        return "decoder_crashed", f"the decoder crashed with exit code {process.returncode}"

    def _listen(self, connection: socket.socket, pid: int) -> None:
        """Take in the decoder's messages. Raises TimeoutError if either of its threads hangs."""
        connection.settimeout(START_TIMEOUT_S)
        parts = self._settings.parts and replace(self._settings.parts, counted=self._totals.parts)
        send_message(connection, replace(self._settings, parts=parts))
        counted_cpu_s = 0.0
        with connection.makefile("rb") as stream:
            while not self._closed.is_set():
                message = receive_message(stream)
                if isinstance(message, Crashed):
                    raise _DecoderError(printable(message.exception_type, 60))
                if isinstance(message, Report):
                    cpu_s = max(cpu_seconds(pid), counted_cpu_s)
                    add_child_cpu_time(cpu_s - counted_cpu_s)
                    counted_cpu_s = cpu_s
                with self._changed:
                    if self._connection is None:
                        connection.settimeout(MAX_REPORT_GAP_S)
                        self._connection = connection
                        self._changed.notify_all()
                    if isinstance(message, Taken):
                        self._reply = message
                        self._reply_due_at = None
                        self._changed.notify_all()
                    elif isinstance(message, WholePicture) and self._picture_reply is not None:
                        self._picture_reply.append(message.jpeg)
                        self._picture_reply = None
                        self._changed.notify_all()
                    elif isinstance(message, Report):
                        self._add(message)
                    if self._reply_due_at is not None and time.monotonic() > self._reply_due_at + MAX_REPORT_GAP_S:
                        raise TimeoutError

    def _add(self, report: Report) -> None:
        totals = self._totals
        totals.received += report.received
        totals.dropped += report.dropped
        totals.parts += report.parts
        totals.last_fault = report.last_fault or totals.last_fault
        self._faults.update(report.faults)
        if report.problem or report.live_until:  # a new decoder that knows nothing yet leaves the state as it is
            totals.problem = report.problem
            totals.blindness = report.blindness
            totals.live_until = report.live_until


def video_kind(config: SourceConfig) -> VideoKind:
    return "http" if config.address.lower().startswith("http") else cast(VideoKind, config.kind)


def require_pyav(subject: str) -> None:
    if importlib.util.find_spec("av") is None:
        raise ConfigError(f"{subject}: cameras and videos need the extra `video`; pip install 'foglearn[video]'")


def _check_ca_file(name: str, path: str) -> None:
    """FFmpeg goes on without a file that it cannot read, and then blames the camera."""
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(path)
    except ssl.SSLError:
        raise ConfigError(f"sources.{name}.tls_ca: {path} holds no certificate; give a file in PEM format") from None
    except OSError as error:
        raise ConfigError(f"sources.{name}.tls_ca: cannot read {path}: {error.strerror}") from None


def address_with_login(name: str, config: SourceConfig) -> str:
    """Return the address with the login in it. `username` and `password_file` replace those in the address."""
    parts = urlsplit(config.address)
    if not config.username and not config.password_file:
        return config.address
    username = config.username or unquote(parts.username or "")
    if not username:
        raise ConfigError(f"sources.{name}.username: a password needs a user name, such as admin")
    if config.password_file:
        password = read_credential(config.password_file, f"sources.{name}.password_file")
    else:
        password = unquote(parts.password or "")
    login = quote(f"{username}:{password}", safe=":!$&'()*,;=")
    if len(login) > MAX_LOGIN_CHARS:
        raise ConfigError(f"sources.{name}: the user name and password are too long for FFmpeg; use a shorter password")
    host = parts.netloc.rpartition("@")[2]
    path_and_query = config.address.partition(f"//{parts.netloc}")[2]
    return f"{parts.scheme}://{login}@{host}{path_and_query}"
