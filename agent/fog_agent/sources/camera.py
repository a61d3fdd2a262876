"""A network camera, a V4L2 device or a video file as a source."""

from __future__ import annotations

import importlib.util
import ssl
import time
from collections import Counter
from collections.abc import Sequence
from typing import Final, cast
from urllib.parse import quote, unquote, urlsplit

import numpy as np
from msgspec import UNSET
from msgspec.structs import replace

from fog_agent.shared.source_config import SourceConfig
from fog_agent.sources.base import Example, Photo
from fog_agent.sources.decoder_messages import (
    MAX_WAITING_PARTS,
    PARTS_DROPPED,
    Open,
    PartSettings,
    Take,
    Taken,
    TakeWhole,
    VideoKind,
    WholePicture,
)
from fog_agent.sources.image_rows import WHOLE_IMAGE, model_inputs
from fog_agent.sources.shared_decoder import SharedDecoder
from fog_common.errors import ConfigError
from fog_common.system.credentials import read_credential
from fog_common.wire.data.baselines import MachinePlace
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.sources import SourceHealth, SourceStatus
from fog_learning.serving.inference.flat_answers import is_anomaly_detector
from fog_learning.serving.inference.held_inputs import HeldInputs

CONVERSION_S: Final = 2.0
"""How long a caller waits beyond its timeout for a frame that is being converted."""
MAX_LOGIN_CHARS: Final = 127
"""FFmpeg cuts a longer `user:password` short."""


class Camera:
    """Implements `Source`. Its counts begin at `start`, even if another job has been reading the camera for longer.

    Raises:
        ConfigError: PyAV is not installed, or the password or `tls_ca` cannot be read.
    """

    def __init__(
        self, name: str, config: SourceConfig, place: MachinePlace = MachinePlace(), pin_folder: str = ""
    ) -> None:
        self._place = place
        require_pyav(f"sources.{name}")
        address = address_with_login(name, config) if config.address else config.device or config.video
        if config.tls_ca:
            _check_ca_file(name, config.tls_ca)
        region = config.region or WHOLE_IMAGE
        parts = PartSettings(region, config.rate) if config.parts else None
        self._settings = Open(
            video_kind(config), address, config.frame_rate, region, config.tls_ca, config.size, parts, pin_folder
        )
        self._skip_unchanged = False if config.parts else config.skip_unchanged
        self._decoder = SharedDecoder(name, self._settings)
        self._is_closed = False
        self._earlier_frames = self._earlier_parts = 0
        self._earlier_faults: Counter[str] = Counter()
        self._dropped = self._skipped = 0
        self._held: tuple[Signature, float, HeldInputs] | None = None
        """The inputs that an unchanged frame gets, with the signature and the `converted_at` for which they were made."""

    @property
    def decoder_pid(self) -> int | None:
        process = self._decoder.process
        return process.pid if process else None

    def start(self) -> None:
        decoder = self._decoder.join(self)
        with decoder.changed:
            self._earlier_frames, self._earlier_parts = decoder.totals.received, decoder.takers[self]
            self._earlier_faults = decoder.faults.copy()
            self._decoder = decoder

    def read(self, timeout_s: float) -> Sequence[Photo]:
        taken = self._take(Take(timeout_s))
        return [Photo(taken.time, taken.content, ".jpg", taken.size, taken.problem)] if taken.number else []

    def examples(self, signature: Signature, timeout_s: float, limit: int) -> Sequence[Example]:
        image_input = signature.accepted_image
        assert image_input is not None
        # A faint defect may change no cell enough.
        skips = not is_anomaly_detector(signature) if self._skip_unchanged is None else self._skip_unchanged
        _, converted_at, held = self._held if self._held and self._held[0] == signature else (None, None, None)
        image, declared_image = signature.image or None, signature.declared_image or None
        taken = self._take(Take(timeout_s, image, declared_image, skips, converted_at))
        if not taken.number:
            return []
        if held and not taken.content:
            inputs = held.inputs
            self._skipped += 1
        else:
            pixels = np.frombuffer(taken.content, np.uint8).reshape(image_input.shape)
            inputs = model_inputs(pixels, signature, self._place)
            self._held = (signature, taken.converted_at, HeldInputs(inputs)) if skips else None
        framing = (taken.seen, taken.size, self._settings.region)
        part = taken.number - self._earlier_parts if self._settings.parts else 0
        return [Example(taken.time, taken.arrived_at, inputs, {}, *framing, taken.problem, part)]

    def whole_picture(self, max_side: int, timeout_s: float) -> bytes | None:
        with self._decoder.changed:
            reply = self._decoder.ask(TakeWhole(max_side), timeout_s, lambda: self._is_closed)
        return reply.jpeg if isinstance(reply, WholePicture) else None

    def health(self) -> SourceHealth:
        decoder = self._decoder
        with decoder.changed:
            state, problem = self._state()
            faults = decoder.faults - self._earlier_faults
            last_fault = decoder.totals.last_fault if faults else ""
            dropped = self._dropped
            if self._settings.parts and self in decoder.takers:
                dropped += max(0, decoder.totals.parts - MAX_WAITING_PARTS - decoder.takers[self])
            if self._settings.parts and dropped:
                faults["part_dropped"], last_fault = dropped, last_fault or PARTS_DROPPED
            return SourceHealth(
                state=state,
                problem=problem,
                received=decoder.totals.received - self._earlier_frames,
                dropped=dropped,
                faults=dict(faults),
                last_fault=last_fault,
                skipped=self._skipped or UNSET,
            )

    def close(self) -> None:
        self._is_closed = True
        self._decoder.leave(self)

    def _state(self) -> tuple[SourceStatus, str]:
        totals = self._decoder.totals
        if totals.problem:
            return "failed", totals.problem
        if not totals.received:
            return "connecting", "no frame has come yet"
        if time.monotonic() > totals.live_until:
            return "silent", "no more frames are coming; check the camera's power and its cable"
        if totals.blindness:
            return "failed", totals.blindness
        return "live", ""

    def _take(self, request: Take) -> Taken:
        """Ask the decoder for the next frame. A part whose reply comes too late is asked for again by the next call."""
        decoder = self._decoder
        deadline = time.monotonic() + request.timeout_s
        with decoder.changed:
            decoder.changed.wait_for(lambda: self._is_closed or decoder.connection, request.timeout_s)
            if self not in decoder.takers:
                return Taken()
            after = decoder.takers[self]
            remaining_s = max(deadline - time.monotonic(), 0.0)
            request = replace(request, timeout_s=remaining_s, after=after, all_after=min(decoder.takers.values()))
            reply = decoder.ask(request, remaining_s + CONVERSION_S, lambda: self._is_closed)
            if not (isinstance(reply, Taken) and reply.number and self in decoder.takers):
                return Taken()
            if after or self._settings.parts:  # no frame is due while the model is still loading
                self._dropped += reply.number - after - 1
            decoder.takers[self] = reply.number
            return reply


def video_kind(config: SourceConfig) -> VideoKind:
    return "http" if config.address.lower().startswith("http") else cast(VideoKind, config.kind)


def require_pyav(subject: str) -> None:
    if importlib.util.find_spec("av") is None:
        raise ConfigError(f"{subject}: cameras and videos need the extra `video`; pip install 'foglearn[video]'")


def _check_ca_file(name: str, path: str) -> None:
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
