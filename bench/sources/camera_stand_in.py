"""A network camera for tests and benchmarks: mediamtx on loopback, and a process that sends it a clip in real time.

python -m bench.sources.camera_stand_in ADDRESS CLIP START_FILE    # the sending process
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from fractions import Fraction
from pathlib import Path
from typing import Any, Final, Self

import av
from av.video.reformatter import VideoReformatter
from numpy.typing import NDArray

from fog_common.system.die_with_parent import command_tied_to_parent

USERNAME: Final = "viewer"
PASSWORD: Final = "s3cr@t /#?%41+é"
"""It has the characters that an address must quote. mediamtx refuses a password with a colon."""
_START_TIMEOUT_S: Final = 60.0


def find_mediamtx() -> str | None:
    return os.environ.get("FOGLEARN_MEDIAMTX") or shutil.which("mediamtx")


def write_clip(
    path: Path,
    images: Iterable[NDArray[Any]],
    *,
    fps: float = 25,
    codec: str = "libx264",
    pixel_format: str = "yuv420p",
    colorspace: str = "itu601",
    full_range: bool = False,
    rotation: int = 0,
    quality: int = 18,
) -> Path:
    """Encode RGB images of shape (height, width, 3) as a camera would: a keyframe every second, and no B-frames.

    `rotation` is the number of degrees by which a player must turn them to the left, and `quality` is x264's CRF.
    """
    options = {
        "libx264": {"preset": "veryfast", "tune": "zerolatency", "crf": str(quality)},
        "libx265": {"preset": "ultrafast", "tune": "zerolatency", "x265-params": f"log-level=none:crf={quality}"},
        "mjpeg": {"huffman": "default", "qmin": "2", "qmax": "2", "force_duplicated_matrix": "1"},  # as RTP needs it
    }[codec]
    color_range = "JPEG" if full_range or codec == "mjpeg" else "MPEG"
    reformatter = VideoReformatter()  # PyAV's shared one keeps threads, on which a later fork would hang
    with av.open(f"file:{path}", "w") as file:
        stream = file.add_stream(codec, rate=Fraction(fps).limit_denominator(1000), options=options)
        for index, image in enumerate(images):
            frame = av.VideoFrame.from_ndarray(image, format="rgb24")
            frame = reformatter.reformat(
                frame, format=pixel_format, dst_colorspace=colorspace, dst_color_range=color_range, threads=1
            )
            if index == 0:
                encoder = stream.codec_context
                encoder.width, encoder.height, encoder.pix_fmt = frame.width, frame.height, pixel_format
                stream.codec_context.colorspace = frame.colorspace
                stream.codec_context.color_range = frame.color_range
                stream.codec_context.gop_size = max(1, round(fps))
                if codec == "mjpeg":
                    stream.codec_context.thread_count = 1  # FFmpeg cannot send a JPEG in slices over RTP
                if rotation:
                    stream.set_display_rotation(rotation)
            file.mux(stream.encode(frame))
        file.mux(stream.encode())
    return path


class StandInCamera:
    """Shows a clip again and again at `address`, to those who know `USERNAME` and `PASSWORD`.

    `source` is its entry under `sources` in an agent's configuration.
    """

    def __init__(self, mediamtx: str, folder: Path, clip: Path, host: str = "127.0.0.1") -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._mediamtx = mediamtx
        self._folder = folder
        self._clip = clip
        self._host = host
        with socket.create_server((host, 0)) as listener:
            self.port: int = listener.getsockname()[1]
        self.address = f"rtsp://{host}:{self.port}/main"
        password_file = folder / "camera-password"
        password_file.write_text(PASSWORD + "\n", encoding="utf-8")
        self.source = {"rtsp": self.address, "username": USERNAME, "password_file": str(password_file)}
        self._start_file = folder / "clip-started-at"
        self._server: subprocess.Popen[bytes] | None = None
        self._sender: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self.stop()

    def start(self) -> None:
        """Switch the camera on, and wait until it streams."""
        config = self._folder / "mediamtx.yml"
        config.write_text(json.dumps(self._server_config()))
        self._server = self._spawn(self._mediamtx, str(config))
        self.show(self._clip)

    def stop(self) -> None:
        """Switch the camera off."""
        for process in (self._sender, self._server):
            _end(process)

    def show(self, clip: Path) -> None:
        """Stream another clip. The server ends the connections of its viewers."""
        _end(self._sender)
        self._clip = clip
        self._start_file.unlink(missing_ok=True)
        self._sender = self._spawn(sys.executable, "-P", __file__, self.address, str(clip), str(self._start_file))
        deadline = time.monotonic() + _START_TIMEOUT_S
        while not self._start_file.exists():
            if time.monotonic() > deadline:
                raise TimeoutError(f"the camera does not stream:\n{(self._folder / 'camera.log').read_text()[-2000:]}")
            time.sleep(0.02)

    @property
    def clip_started_at(self) -> float:
        """When the clip's first frame was sent, by `time.monotonic`. All others follow at the clip's own rate."""
        return float(self._start_file.read_text())

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """Let the camera keep its connections open, but send and answer nothing."""
        assert self._server is not None
        self._server.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._server.send_signal(signal.SIGCONT)

    def _server_config(self) -> dict[str, Any]:
        hashed = "sha256:" + base64.b64encode(hashlib.sha256(PASSWORD.encode()).digest()).decode()
        return {
            "logLevel": "warn",
            "rtspAddress": f"{self._host}:{self.port}",
            "rtspTransports": ["tcp"],
            **dict.fromkeys(("rtmp", "hls", "webrtc", "srt"), False),  # by default they listen on all interfaces
            "authInternalUsers": [
                {"user": "any", "permissions": [{"action": "publish"}]},
                {"user": USERNAME, "pass": hashed, "permissions": [{"action": "read"}]},
            ],
            "paths": {"all_others": {}},
        }

    def _spawn(self, *command: str) -> subprocess.Popen[bytes]:
        with open(self._folder / "camera.log", "ab") as log:
            return subprocess.Popen(command_tied_to_parent(*command), cwd=self._folder, stdout=log, stderr=log)


def _end(process: subprocess.Popen[bytes] | None) -> None:
    if process is not None:
        process.kill()
        process.wait()


def _send(address: str, clip: str, start_file: Path) -> None:
    """Send the clip's packets at their times, in a loop, until the connection fails."""
    with av.open(clip) as file, av.open(address, "w", format="rtsp", options={"rtsp_transport": "tcp"}) as output:
        stream = output.add_stream_from_template(file.streams.video[0])
        output.start_encoding()
        started_at = time.monotonic()
        start_file.with_suffix(".new").write_text(repr(started_at))
        start_file.with_suffix(".new").replace(start_file)
        next_dts = 0
        while True:
            file.seek(0)
            offset = None
            for packet in file.demux(video=0):
                if packet.dts is None:
                    continue
                offset = next_dts - packet.dts if offset is None else offset
                packet.dts += offset
                packet.pts += offset
                next_dts = packet.dts + (packet.duration or 1)
                time.sleep(max(0.0, started_at + float(packet.dts * packet.time_base) - time.monotonic()))
                packet.stream = stream
                output.mux(packet)


if __name__ == "__main__":
    while True:
        with contextlib.suppress(av.FFmpegError):
            _send(sys.argv[1], sys.argv[2], Path(sys.argv[3]))
        time.sleep(0.1)
