"""Speaks TLS with a camera on FFmpeg's behalf, so that its password goes only to a certificate that we trust.

Cameras sign their own certificates, so without `tls_ca` the first one is pinned, as SSH does with a host's key. FFmpeg
cannot do that: it either verifies nothing, or refuses the many certificates that have expired or name no host.
"""

from __future__ import annotations

import contextlib
import os
import select
import shlex
import socket
import ssl
import tempfile
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from blake3 import blake3

from fog_agent.sources.decoder_messages import OPEN_TIMEOUT_S, NoVideo
from fog_common.system.threads import start_thread

_UNTRUSTED: Final = (
    "the camera's certificate is not signed by `tls_ca`, or has expired; check that file, and this machine's clock"
)
_OTHER_HOST: Final = (
    "the camera's certificate is for another host; in its address, use the name that the certificate has"
)


class TlsTunnel:
    """Carries each connection to a port of loopback on to an `https://` or `rtsps://` camera.

    The pinned certificate is a file in `pin_folder`, which all readers of that host and port share.
    """

    def __init__(self, address: str, tls_ca: str, pin_folder: Path) -> None:
        parts = urlsplit(address)
        self._host, self._port = parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 322)
        self.tls_ca = tls_ca
        self._pin = pin_folder.absolute() / f"camera-{blake3(f'{self._host}:{self._port}'.encode()).hexdigest(8)}.pem"
        self._listener = socket.create_server(("127.0.0.1", 0))
        login, at, self.authority = parts.netloc.rpartition("@")
        path = address.partition(parts.netloc)[2]
        self.address = f"{parts.scheme[:-1]}://{login}{at}127.0.0.1:{self._listener.getsockname()[1]}{path}"
        """What FFmpeg opens in place of the camera's address."""
        self.error: Exception | None = None
        """Why the last connection has failed. FFmpeg sees only that it was closed."""
        start_thread("camera-tls", self._accept)

    def close(self) -> None:
        with self._listener:
            self._listener.shutdown(socket.SHUT_RDWR)  # this ends `accept`

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                start_thread("camera-tls", self._carry, self._listener.accept()[0])

    def _carry(self, ffmpeg: socket.socket) -> None:
        self.error = None
        with ffmpeg:
            try:
                with (
                    socket.create_connection((self._host, self._port), 2 * OPEN_TIMEOUT_S) as connection,
                    self._context().wrap_socket(connection, server_hostname=self._host) as camera,
                ):
                    if not self.tls_ca:
                        self._check_pin(ssl.DER_cert_to_PEM_cert(camera.getpeercert(binary_form=True) or b"").encode())
                    with contextlib.suppress(OSError):
                        _relay(ffmpeg, camera)
            except ssl.SSLCertVerificationError as error:
                self.error = NoVideo(_OTHER_HOST if "mismatch" in error.verify_message else _UNTRUSTED)
            except TimeoutError:
                pass  # FFmpeg has given up before
            except (OSError, NoVideo) as error:
                self.error = error

    def _context(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.MINIMUM_SUPPORTED  # cameras outlive their TLS versions and key sizes
        context.set_ciphers("DEFAULT:@SECLEVEL=0")
        if self.tls_ca:
            context.load_verify_locations(self.tls_ca)
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        else:
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        return context

    def _check_pin(self, certificate: bytes) -> None:
        try:
            if not self._pin.exists():
                self._pin.parent.mkdir(0o700, parents=True, exist_ok=True)
                with tempfile.NamedTemporaryFile(dir=self._pin.parent) as file, contextlib.suppress(FileExistsError):
                    file.write(certificate)
                    file.flush()
                    os.fchmod(file.fileno(), 0o644)  # `fog-agent check` runs as another user than the service
                    os.fsync(file.fileno())
                    self._pin.hardlink_to(file.name)  # of two readers, the first wins
            is_known = self._pin.read_bytes() == certificate
        except OSError as error:
            raise NoVideo(f"the camera's certificate cannot be kept in {self._pin}: {error.strerror}") from None
        if not is_known:
            raise NoVideo(
                "the camera's certificate has changed, so it gets no password; if the camera was replaced or reset, "
                f"accept the new one on its node with `sudo rm {shlex.quote(str(self._pin))}`"
            )


def _relay(ffmpeg: socket.socket, camera: ssl.SSLSocket) -> None:
    """Pass bytes both ways until either side closes."""
    camera.setblocking(False)  # what makes it readable may be a record of TLS without data
    while True:
        for sender in select.select([ffmpeg, camera], [], [])[0]:
            with contextlib.suppress(ssl.SSLWantReadError):
                if not (data := sender.recv(65_536)):
                    return
                if data.startswith(b"RTSP/1.0 3"):  # FFmpeg would take the password along, and without TLS
                    raise NoVideo("the camera redirects to another address; give the source that address")
                (ffmpeg if sender is camera else camera).sendall(data)
