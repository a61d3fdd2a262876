"""Decodes a camera's frames as they come, keeps the newest or those of parts, and connects again after any failure."""

from __future__ import annotations

import contextlib
import math
import statistics
import threading
import time
from collections import deque
from collections.abc import Callable, Hashable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

import av
from av.container import InputContainer

from fog_agent.sources.camera_tls import TlsTunnel
from fog_agent.sources.decoder_messages import MAX_WAITING_PARTS, NoVideo, Open, Report
from fog_agent.sources.frozen_pictures import FrozenPicture
from fog_agent.sources.part_frames import PartFinder
from fog_agent.sources.video_input import (
    HTTP_STREAM_FORMATS,
    READ_TIMEOUT_S,
    decode_packet,
    explain,
    file_frames,
    open_video,
)
from fog_common.system.credentials import user_state_dir

REPORT_INTERVAL_S: Final = 0.5
MIN_SILENCE_S: Final = 3.0
SILENT_INTERVALS: Final = 3
"""A camera is silent after this many of its usual intervals without a frame, but not before `MIN_SILENCE_S`."""
MAX_INTERVAL_S: Final = 60.0
RECONNECT_AFTER_S: Final = 4.0
"""How long a silent camera keeps its connection."""
MIN_SNAPSHOT_INTERVAL_S: Final = 0.04
FIRST_RETRY_S: Final = 0.25
MAX_RETRY_S: Final = 2.0
LOGIN_RETRY_S: Final = 10.0
"""A refused login is repeated slowly, since cameras lock a user out after many."""
MAX_BUSY_S: Final = 1.0
MIN_WAITING_SHARE: Final = 0.1
"""A decoder is falling behind the camera if it has waited for packets less than this share of `MAX_BUSY_S`. Short waits
prove nothing, since they may have been for the CPU.
"""
MAX_SHARED_AGE_S: Final = 10.0
_MAX_JITTER_S: Final = 0.1


class ArrivedFrame(NamedTuple):
    frame: av.VideoFrame
    time: float
    arrived_at: float
    number: int = 0
    """It counts the parts, or else the frames that have been due."""
    is_part: bool = False
    problem: str = ""
    """It says so if the picture is frozen."""


class NewestFrame:
    """Holds the newest frame, and gives each taker at most `rate` frames a second. One thread puts, and any may take."""

    def __init__(self, rate: float) -> None:
        self._period_s = 1 / rate
        self._changed = threading.Condition()
        self._newest: ArrivedFrame | None = None
        self._next_due_at = -math.inf
        self._due_count = 0
        self._last_taken: dict[Hashable, ArrivedFrame] = {}

    def put(self, arrived: ArrivedFrame) -> None:
        with self._changed:
            if arrived.arrived_at >= self._next_due_at:
                # The next frame may be a little early, or a camera that sends at exactly the rate would lose frames.
                earliest = arrived.arrived_at + self._period_s - min(self._period_s / 2, _MAX_JITTER_S)
                self._next_due_at = max(self._next_due_at + self._period_s, earliest)
                self._due_count += 1
                self._changed.notify_all()
                oldest = arrived.arrived_at - MAX_SHARED_AGE_S
                self._last_taken = {key: each for key, each in self._last_taken.items() if each.arrived_at > oldest}
            self._newest = arrived._replace(number=self._due_count)

    def take(self, timeout_s: float, after: int, group: Hashable = None) -> ArrivedFrame | None:
        """Wait for a frame whose number is above `after`, which is 0 for a new taker.

        A taker gets the frame that another of its `group` has taken last, unless it has had that. Slow models thus fall
        into step, and can share their work.
        """
        with self._changed:
            if not self._changed.wait_for(lambda: self._newest and self._due_count > after, timeout_s):
                return None
            assert self._newest is not None
            last = self._last_taken.get(group)
            if last is None or last.number <= (after or self._due_count - 1):
                last = self._last_taken[group] = self._newest
            return last

    def release(self, number: int) -> None:
        """Nothing piles up here."""

    def clear(self) -> None:
        with self._changed:
            self._newest, self._last_taken = None, {}


class WaitingParts:
    """Holds the frames of the newest parts until they are released. One thread puts, and any may take."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._parts: deque[ArrivedFrame] = deque(maxlen=MAX_WAITING_PARTS)

    def put(self, arrived: ArrivedFrame) -> None:
        with self._changed:
            self._parts.append(arrived)
            self._changed.notify_all()

    def take(self, timeout_s: float, after: int, group: Hashable = None) -> ArrivedFrame | None:
        """Wait for the oldest part whose number is above `after`."""
        with self._changed:
            return self._changed.wait_for(
                lambda: next((each for each in self._parts if each.number > after), None), timeout_s
            )

    def release(self, number: int) -> None:
        """Forget the parts up to this one, which every taker has had."""
        with self._changed:
            while self._parts and self._parts[0].number <= number:
                self._parts.popleft()

    def clear(self) -> None:
        """Keep all, since a part needs its verdict even if the camera has failed since."""


class CatchUp:
    """Decides which packets to skip on a machine that decodes more slowly than the camera sends.

    Otherwise they would pile up in the network's buffers, and even the newest decoded frame would be old.
    """

    def __init__(self, now: float) -> None:
        self.is_skipping = False
        self._previous_at = now
        self._busy_s = 0.0
        """The recent time for which the waits have not made up."""

    def admits(self, now: float, waited_s: float, is_keyframe: bool) -> bool:
        """Return whether to decode a packet, which came `waited_s` after it was asked for."""
        self._busy_s = max(0.0, self._busy_s + now - self._previous_at - waited_s / MIN_WAITING_SHARE)
        self._previous_at = now
        if self._busy_s > MAX_BUSY_S:
            self.is_skipping = True
        elif is_keyframe and self._busy_s == 0:
            self.is_skipping = False
        return not self.is_skipping


class FrameReader:
    """Fills `frames` from the thread that calls `run`, and calls `on_report` from that thread every few seconds."""

    def __init__(self, settings: Open, on_report: Callable[[Report], None]) -> None:
        address, rate, parts = settings.address, settings.rate, settings.parts
        self.frames = WaitingParts() if parts else NewestFrame(rate)
        self.last_frame: av.VideoFrame | None = None
        """The newest frame of this connection, whether or not it went into `frames`."""
        self._finder = PartFinder[ArrivedFrame](parts.region, parts.rate, self._count) if parts else None
        self._frozen = FrozenPicture()
        self._part_count = parts.counted if parts else 0
        self._played_s = 0.0
        """The length of a file's earlier loops. Its parts are found by its own time, whatever the node's load."""
        self._kind = settings.kind
        self._address = address
        has_tls = address.lower().startswith(("https://", "rtsps://"))
        self._tunnel = (
            TlsTunnel(address, settings.tls_ca, Path(settings.pin_folder or user_state_dir())) if has_tls else None
        )
        self._wanted_size = settings.size
        self._snapshot_every_s = max(1 / rate, MIN_SNAPSHOT_INTERVAL_S)
        self._on_report = on_report
        self._stopped = threading.Event()
        self._report = Report()
        self._reported_at = -math.inf
        self._intervals = deque([1 / rate], maxlen=5)
        self._last_frame_at: float | None = None
        self._size: tuple[int, int] | None = None
        self._retry_s = FIRST_RETRY_S

    def run(self) -> None:
        """Read until `stop` is called."""
        while not self._stopped.is_set():
            self._send_report()
            opened_at = time.monotonic()
            try:
                with open_video(self._kind, self._address, self._tunnel, self._wanted_size) as container:
                    if self._kind == "video":
                        self._play(container)
                    elif self._kind == "http" and container.format.name not in HTTP_STREAM_FORMATS:
                        self._take_snapshot(container)
                    else:
                        self._follow(container)
                if self._kind == "http":
                    self._sleep_until(opened_at + self._snapshot_every_s)
            except (av.FFmpegError, OSError, EOFError, NoVideo) as error:
                self.frames.clear()
                self.last_frame = None
                self._keep_part(self._finder.finish() if self._finder else None)
                self._report.problem = explain(self._kind, error)
                self._send_report()
                is_login_refused = isinstance(error, av.error.HTTPUnauthorizedError)
                self._stopped.wait(LOGIN_RETRY_S if is_login_refused else self._retry_s)
                self._retry_s = min(2 * self._retry_s, MAX_RETRY_S)
        if self._tunnel:
            self._tunnel.close()

    def stop(self) -> None:
        self._stopped.set()

    def _play(self, container: InputContainer) -> None:
        """Play a file once, at its own speed."""
        started_at = time.monotonic()
        for seconds, frame in file_frames(container, self._count_damage):
            self._sleep_until(started_at + seconds)
            if self._stopped.is_set():
                return
            self._keep(frame, file_s=self._played_s + seconds)
        length_s = seconds + (float((frame.duration or 0) * (frame.time_base or 0)) or _MAX_JITTER_S)
        self._played_s += length_s
        self._sleep_until(started_at + length_s)

    def _take_snapshot(self, container: InputContainer) -> None:
        has_frame = False
        # FFmpeg takes the end of a reply that states no length for a broken connection.
        with contextlib.suppress(OSError):
            for packet in container.demux(container.streams.video[0]):
                for frame in decode_packet(packet, self._count_damage):
                    self._keep(frame)
                    has_frame = True
                if self._stopped.is_set():
                    return
        if not has_frame:
            raise NoVideo(
                "the snapshot is no picture; check that a browser shows one at this address, without a login page"
            )

    def _sleep_until(self, moment: float) -> None:
        while (remaining_s := moment - time.monotonic()) > MIN_SILENCE_S and not self._stopped.wait(MIN_SILENCE_S):
            self._send_report()
        self._stopped.wait(max(remaining_s, 0))

    def _follow(self, container: InputContainer) -> None:
        """Decode a live stream until it fails or the reader is stopped."""
        connected_at = time.monotonic()
        catch_up = CatchUp(connected_at)
        has_keyframe = False
        for packet, waited_s in _live_packets(container):
            now = time.monotonic()
            if self._stopped.is_set():
                return
            if packet is not None:
                # A stream is joined between two keyframes, and what comes before the first one is not damaged.
                has_keyframe = has_keyframe or packet.is_keyframe
                was_skipping = catch_up.is_skipping
                # FFmpeg holds a frame back until the next one begins, or until its timeout.
                age_s = waited_s if waited_s > READ_TIMEOUT_S - _MAX_JITTER_S and self._kind != "http" else 0.0
                if catch_up.admits(now, waited_s, packet.is_keyframe):
                    for frame in decode_packet(packet, self._count_damage if has_keyframe else lambda: None):
                        self._keep(frame, age_s)
                elif not was_skipping:
                    text = "this machine decodes too slowly and skips frames; use the camera's smaller stream"
                    self._count("decoder_behind", text)
                if catch_up.is_skipping or not has_keyframe:
                    connected_at = now  # the camera does send, and a new connection would bring no keyframe sooner
            else:
                catch_up.admits(now, waited_s, is_keyframe=False)  # a silence is a wait too
            silent_s = now - max(connected_at, self._last_frame_at or 0.0)
            if silent_s > self._silence_limit_s() + RECONNECT_AFTER_S:
                self._count("stalled", "the camera stopped sending frames")
                raise NoVideo("the camera has stopped sending frames; check its power and its cable")
            self._report_if_due(now)
        raise EOFError

    def _keep(self, frame: av.VideoFrame, age_s: float = 0.0, file_s: float | None = None) -> None:
        now = time.monotonic() - age_s
        is_back = now > self._report.live_until or bool(self._report.problem)
        if self._last_frame_at is not None:
            self._intervals.append(min(now - self._last_frame_at, MAX_INTERVAL_S))
            if self._report.problem:
                self._count("reconnected", f"connected again after this: {self._report.problem}")
            elif is_back:
                self._count("stalled", f"no frame came for {now - self._last_frame_at:.0f} s")
        size = (frame.width, frame.height)
        if self._size not in (None, size):
            self._count("resolution_changed", f"the resolution changed to {frame.width} x {frame.height}")
        self._size = size
        self._last_frame_at = now
        self._retry_s = FIRST_RETRY_S
        self._report.problem = ""
        self._report.live_until = now + self._silence_limit_s()
        self._report.received += 1
        seconds, earlier_problem = now if file_s is None else file_s, self._frozen.problem
        self._frozen.follow(seconds, frame, is_rewound=file_s == self._played_s)
        if self._frozen.problem and not earlier_problem:
            self._count("no_picture", self._frozen.problem)
        if is_back or self._frozen.problem != earlier_problem:  # so that the state is known before the frame is taken
            self._send_report()
        arrived = ArrivedFrame(frame, time.time() - age_s, now, problem=self._frozen.problem)
        part = self._finder.follow(seconds, frame, arrived) if self._finder else None
        self.last_frame = frame  # only now, because two threads must not convert one frame at once
        if self._finder:
            self._keep_part(part)
        elif age_s < self._silence_limit_s():
            self.frames.put(arrived)
        self._report_if_due(now)

    def _keep_part(self, best: ArrivedFrame | None) -> None:
        if best is None:
            return
        self._part_count += 1
        self._report.parts += 1
        self._send_report()  # so that the next decoder does not use this number again
        self.frames.put(best._replace(number=self._part_count, is_part=True))

    def _silence_limit_s(self) -> float:
        return max(MIN_SILENCE_S, SILENT_INTERVALS * statistics.median_high(self._intervals))

    def _count_damage(self) -> None:
        self._count("damaged_packet", "a part of the video was damaged")

    def _count(self, fault: str, text: str) -> None:
        self._report.faults[fault] = self._report.faults.get(fault, 0) + 1
        self._report.last_fault = text

    def _report_if_due(self, now: float) -> None:
        if now - self._reported_at >= REPORT_INTERVAL_S:
            self._send_report()

    def _send_report(self) -> None:
        report = self._report
        report.blindness = (self._finder and self._finder.problem) or self._frozen.problem
        self._report = Report(problem=report.problem, live_until=report.live_until)
        self._reported_at = time.monotonic()
        self._on_report(report)


def _live_packets(container: InputContainer) -> Iterator[tuple[av.Packet[av.VideoStream] | None, float]]:
    """Yield each packet with the seconds that it was waited for, and None whenever none has come for a few seconds."""
    while True:
        try:
            idle_s = _idle_clock()
            for packet in container.demux(container.streams.video[0]):
                if packet.size:
                    yield packet, _idle_clock() - idle_s
                idle_s = _idle_clock()
            return
        except av.error.ExitError:
            yield None, READ_TIMEOUT_S


def _idle_clock() -> float:
    """Return a clock that runs only while this thread does not compute."""
    return time.monotonic() - time.thread_time()
