"""Opens a camera or a video file with PyAV, and says in plain words why that failed.

PyAV's errors quote the address, which may hold a password. Only `explain` may turn one into text.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterator
from typing import Any, Final

import av
from av.container import InputContainer

from fog_agent.sources.camera_tls import TlsTunnel
from fog_agent.sources.decoder_messages import OPEN_TIMEOUT_S, NoVideo, VideoKind

READ_TIMEOUT_S: Final = 4.0
_FILE_FORMATS: Final = (
    "mov,matroska,avi,mpegts,mpeg,flv,asf,ogg,mxf,dhav,gif,ivf,yuv4mpegpipe,h264,hevc,m4v,mpegvideo,mjpeg,jpeg_pipe"
)
"""The formats that hold their own frames. Playlists and lists of files are left out, since they name other addresses."""
HTTP_STREAM_FORMATS: Final = ("mpjpeg", "mjpeg")
_HTTP_FORMATS: Final = ",".join((*HTTP_STREAM_FORMATS, "jpeg_pipe", "png_pipe", "bmp_pipe"))
HTTP_READ_TIMEOUT_S: Final = 10.0
"""Over HTTP, FFmpeg cannot go on after a timeout, so a slow camera gets longer."""
_DEFAULT_FILE_RATE: Final = 25
_LENIENT_METADATA: Final[dict[str, Any]] = (
    {"metadata_errors": "replace"} if int(av.__version__.split(".")[0]) < 19 else {}
)
"""PyAV 18 needs this for a file whose title is not UTF-8. Later releases accept such a file, but not the argument."""

_NETWORK_OPTIONS: Final[dict[VideoKind, dict[str, str]]] = {
    "rtsp": {"rtsp_transport": "tcp", "protocol_whitelist": "tcp", "allowed_media_types": "video"},
    "http": {
        "protocol_whitelist": "http,https,tcp,tls",
        "format_whitelist": _HTTP_FORMATS,
        "seekable": "0",
        "tls_verify": "0",  # only a redirect leads FFmpeg to TLS, and it takes no password along
        "http_proxy": "none",  # in place of the environment's, which would get the password
    },
}

_NO_PICTURES: Final = (
    "the address gives neither MJPEG nor a photo; look up the path of the stream or the snapshot in the camera's manual"
)
_WRONG_LOGIN: Final = "the camera refuses the user name or password (401); correct them"
_NO_ANSWER: Final = "the camera does not answer; check its power, its cable and its address"
_NO_ROUTE: Final = "the camera cannot be reached; check its power, its cable and its address"
_CLOSED: Final = "the camera closed the connection; if that goes on, check how many viewers it allows"
_DEVICE_FORBIDDEN: Final = (
    "the device may not be opened; for the service, run `sudo fog-agent install`, or else join the group video"
)
_NO_CAPTURE: Final = "the device gives no video, or was unplugged; `v4l2-ctl --list-devices` lists the cameras"
_NO_VIDEO: Final = (
    "the file is no video, or is damaged or incomplete; use a file such as MP4, MKV or AVI, not a playlist"
)
_PROBLEMS_BY_CLASS: Final[dict[type[Exception], str]] = {
    av.error.HTTPUnauthorizedError: _WRONG_LOGIN,
    av.error.HTTPForbiddenError: "the camera forbids this user to watch (403); allow it in the camera's settings",
    av.error.HTTPNotFoundError: "the camera has no stream at this path (404); look the path up in the camera's manual",
    av.error.DecoderNotFoundError: "the video's codec is unknown; use H.264, H.265 or MJPEG",
    av.error.ExitError: _NO_ANSWER,
}
_PROBLEMS_BY_ERRNO: Final[dict[VideoKind, dict[int, str]]] = {
    "rtsp": {
        errno.ECONNREFUSED: "the camera refuses the connection; check the port, and that RTSP or HTTP is switched on",
        errno.ETIMEDOUT: _NO_ANSWER,
        errno.EHOSTUNREACH: _NO_ROUTE,
        errno.ENETUNREACH: _NO_ROUTE,
        errno.ECONNRESET: _CLOSED,
        errno.EPIPE: _CLOSED,
        errno.EIO: "the camera's host name is unknown, or the connection broke; check the address",
    },
    "device": {
        errno.ENOENT: "there is no such device; plug the camera in, and for the service run `sudo fog-agent install`",
        errno.EBUSY: "the device is busy; stop the other program or job that reads it",
        errno.EACCES: _DEVICE_FORBIDDEN,
        errno.EPERM: _DEVICE_FORBIDDEN,
        errno.ENODEV: _NO_CAPTURE,
        errno.ENOTTY: _NO_CAPTURE,
    },
    "video": {
        errno.ENOENT: "there is no such file; check the path (the service sees neither /home nor /tmp)",
        errno.EACCES: "the file may not be read; make it and its folders readable",
    },
}


def open_video(
    kind: VideoKind, address: str, tunnel: TlsTunnel | None = None, size: tuple[int, int] | None = None
) -> InputContainer:
    """Open an input that has a video stream which can be decoded. Pass any error to `explain`.

    A camera with TLS is reached through its `tunnel`.
    """
    if kind in _NETWORK_OPTIONS:
        options = _NETWORK_OPTIONS[kind] | {
            "probesize": "32"
        }  # the least; frames that are read for probing arrive late
        if tunnel:
            address = tunnel.address
            options |= {"tls_verify": "1", "ca_file": tunnel.tls_ca} if tunnel.tls_ca else {}
            options |= {"headers": f"Host: {tunnel.authority}\r\n"} if kind == "http" else {}
        if kind == "http":  # FFmpeg may take an address that ends in .jpg for numbered files, and drop these options
            address += "#"
        timeouts = (OPEN_TIMEOUT_S, READ_TIMEOUT_S if kind == "rtsp" else HTTP_READ_TIMEOUT_S)
        try:
            container = av.open(
                address, format="rtsp" if kind == "rtsp" else None, container_options=options, timeout=timeouts
            )
        except av.FFmpegError as error:
            raise tunnel.error if tunnel and tunnel.error else error from None
    elif kind == "device":
        options = {"probesize": "32"} | ({"video_size": f"{size[0]}x{size[1]}"} if size else {})
        container = av.open(address, format="v4l2", container_options=options)
    else:
        if not stat.S_ISREG(os.stat(address).st_mode):
            raise NoVideo("this is not a file; give the path of a video file")
        options = {"protocol_whitelist": "file", "format_whitelist": _FILE_FORMATS}
        container = av.open(f"file:{address}", container_options=options, **_LENIENT_METADATA)
    if not container.streams.video or container.streams.video[0].codec_context is None:
        container.close()
        raise NoVideo("there is no video in a known codec; use H.264, H.265 or MJPEG")
    return container


def decode_packet(packet: av.Packet[av.VideoStream], on_damage: Callable[[], None]) -> list[av.VideoFrame]:
    """Return the frames that a packet completes. Call `on_damage` if the decoder had to drop or patch something."""
    try:
        frames = packet.decode()
    except av.FFmpegError:
        on_damage()
        return []
    if packet.is_corrupt or any(frame.is_corrupt for frame in frames):
        on_damage()
    return frames


def file_frames(container: InputContainer, on_damage: Callable[[], None]) -> Iterator[tuple[float, av.VideoFrame]]:
    """Yield each frame of a file with its seconds since the first. Raises NoVideo if there is none.

    Where timestamps are missing or go back, as in joined recordings, time goes on at the file's frame rate.
    """
    stream = container.streams.video[0]
    default_step_s = 1 / float(stream.guessed_rate or _DEFAULT_FILE_RATE)
    seconds: float | None = None
    offset_s = 0.0
    for packet in container.demux(stream):
        for frame in decode_packet(packet, on_damage):
            if seconds is not None and frame.time is not None and frame.time + offset_s > seconds:
                seconds = frame.time + offset_s
            else:
                seconds = 0.0 if seconds is None else seconds + default_step_s
                offset_s = seconds - (frame.time or 0.0)
            yield seconds, frame
    if seconds is None:
        raise NoVideo(_NO_VIDEO)


def explain(kind: VideoKind, error: Exception) -> str:
    """Return what went wrong and what to do, without the address."""
    if isinstance(error, NoVideo):
        return str(error)
    if kind == "http":
        is_other_content = isinstance(error, av.error.InvalidDataError) or getattr(error, "errno", 0) == errno.EINVAL
        return _NO_PICTURES if is_other_content else explain("rtsp", error)
    problem = _PROBLEMS_BY_CLASS.get(type(error)) or _PROBLEMS_BY_ERRNO[kind].get(getattr(error, "errno", 0))
    if problem:
        return problem
    if kind == "video":
        return _NO_VIDEO
    if kind == "rtsp" and isinstance(error, EOFError):
        return _CLOSED
    reason = getattr(error, "strerror", None) or type(error).__name__
    if kind == "rtsp":  # FFmpeg also reports a camera that hangs as invalid data
        return f"the camera gives no proper answer ({reason}); restart it, and check that a player such as VLC shows it"
    return f"the camera cannot be read ({reason}); check that a player such as VLC shows it"
