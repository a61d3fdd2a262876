"""The baseline for transfers over a bad link: a resumable copy over one TLS connection, which reconnects every 2 s.

    python -m bench.links.plain_copy serve ADDRESS CERTIFICATE KEY
    python -m bench.links.plain_copy copy ADDRESS CA SIZE...

The client copies SIZE zero bytes for each size in turn. It downloads the first, uploads the second, and so on. At the
end it prints the monotonic time.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
import struct
import sys
import threading
import time
from typing import Final

PORT: Final = 7000
RETRY_S: Final = 2.0
DEAD_PEER_TIMEOUT_S: Final = 15
BLOCK: Final = bytes(16384)
_REQUEST: Final = struct.Struct("!QQQ")
"""Starts or resumes a copy: its number (even for a download), its size, and the bytes that the client already has."""
_OFFSET: Final = struct.Struct("!Q")
"""The bytes of an upload that the server has. It sends this before the upload resumes, and again at its end."""


def serve(address: str, certificate: str, key: str) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    received: dict[int, int] = {}

    def handle_connection(raw_socket: socket.socket) -> None:
        with (
            contextlib.suppress(OSError),
            context.wrap_socket(_with_keepalive(raw_socket), server_side=True) as connection,
        ):
            while True:
                copy_number, size, offset = _REQUEST.unpack(_read(connection, _REQUEST.size))
                if copy_number % 2 == 0:
                    _send(connection, size - offset)
                    continue
                offset = received.get(copy_number, 0)
                connection.sendall(_OFFSET.pack(offset))
                while offset < size:
                    offset += len(_read(connection, min(len(BLOCK), size - offset)))
                    received[copy_number] = max(received.get(copy_number, 0), offset)
                connection.sendall(_OFFSET.pack(offset))

    with socket.create_server((address, PORT)) as listener:
        while True:
            threading.Thread(target=handle_connection, args=(listener.accept()[0],), daemon=True).start()


def copy(address: str, ca: str, sizes: list[int]) -> None:
    context = ssl.create_default_context(cafile=ca)
    copy_number = offset = 0
    while copy_number < len(sizes):
        retry_at = time.monotonic() + RETRY_S
        with (
            contextlib.suppress(OSError),
            context.wrap_socket(
                _with_keepalive(socket.create_connection((address, PORT), RETRY_S)), server_hostname=address
            ) as connection,
        ):
            while copy_number < len(sizes):
                size = sizes[copy_number]
                connection.sendall(_REQUEST.pack(copy_number, size, offset))
                if copy_number % 2 == 0:
                    while offset < size:
                        offset += len(_read(connection, min(len(BLOCK), size - offset)))
                else:
                    (uploaded,) = _OFFSET.unpack(_read(connection, _OFFSET.size))
                    _send(connection, size - uploaded)
                    _read(connection, _OFFSET.size)
                copy_number += 1
                offset = 0
            return
        time.sleep(max(0.0, retry_at - time.monotonic()))


def _with_keepalive(connection: socket.socket) -> socket.socket:
    """Make the kernel end the connection once the other end has acknowledged nothing for DEAD_PEER_TIMEOUT_S."""
    connection.settimeout(None)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        (socket.TCP_KEEPIDLE, 5),
        (socket.TCP_KEEPINTVL, 2),
        (socket.TCP_USER_TIMEOUT, DEAD_PEER_TIMEOUT_S * 1000),
        (socket.TCP_NODELAY, 1),
    ):
        connection.setsockopt(socket.IPPROTO_TCP, option, value)
    return connection


def _send(connection: socket.socket, size: int) -> None:
    for start in range(0, size, len(BLOCK)):
        connection.sendall(BLOCK[: size - start])


def _read(connection: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        chunk = connection.recv(size - len(data))
        if not chunk:
            raise ConnectionError("closed by the other end")
        data += chunk
    return data


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve(*sys.argv[2:])
    else:
        copy(sys.argv[2], sys.argv[3], [int(size) for size in sys.argv[4:]])
        sys.stdout.write(f"{time.monotonic()}\n")
