"""Uploads files, such as models and code, to the coordinator's store and downloads them, over MQTT.

A file is named by its digest (its BLAKE3 hash). The receiver asks for it in chunks, so a transfer resumes where an
earlier attempt stopped. If the client has a signer (the user's key and certificate), the chunks are sealed, that is,
encrypted for their receiver, who opens them. `client.session` is the id by which the coordinator tells apart the
clients of one user.
"""

from __future__ import annotations

import contextlib
import errno
import io
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import BinaryIO, Final

from blake3 import blake3

from fog_common.errors import ConfigError, FogError, TimedOut, explain_os_error
from fog_common.files.digest_check import STEP_BYTES
from fog_common.files.fetch import FileFetch
from fog_common.files.folder import FolderFileStore
from fog_common.files.sealed_chunks import ChunkOpener, ChunkPolicy, ChunkSealer
from fog_common.files.sender import ChunkSender
from fog_common.files.store import FileStore
from fog_common.system.bounded_reads import check_size
from fog_common.wire import topics
from fog_common.wire.api.files import MAX_FILE_BYTES, MAX_ONNX_BYTES
from fog_common.wire.api.requests import OpenFile, PutFile, ReadUpload
from fog_common.wire.files.chunks import ChunkRefusalReason
from fog_common.wire.serving.deployment import StoredFile
from foglearn.client import Client
from foglearn.long_work import long_work

STALL_TIMEOUT_S: Final = 60.0
"""Seconds without new bytes after which a transfer is abandoned. There is no limit on its total duration."""
MIN_VERIFY_BYTES_PER_S: Final = 10e6
"""The lowest rate at which the coordinator is assumed to re-read a complete upload to verify it."""
POLL_S: Final = 0.1
REOPEN_AFTER_S: Final = 3.0
"""Seconds without progress before a download reopens the file, since a restarted coordinator forgets the session."""


def check_upload(file: Path, is_served: bool = False) -> None:
    """Raise ConfigError unless the file exists and is small enough for the coordinator. The file is not read.

    `is_served` selects the size limit for files that become ONNX models.
    """
    try:
        check_size(file, MAX_ONNX_BYTES if is_served else MAX_FILE_BYTES)
    except FileNotFoundError:
        raise ConfigError(f"{file}: no such file") from None
    except OSError as error:
        hint = ""
        if is_served and error.errno == errno.EFBIG:
            hint = " for a model that is served; larger safetensors can be pushed with --weights"
        raise ConfigError(f"{file} cannot be pushed: {error.strerror}{hint}") from None


def upload(client: Client, source: bytes | Path) -> StoredFile:
    """Upload a file, which the coordinator keeps for an hour unless a request refers to it.

    The user needs the permission level `submit`.

    Raises:
        ConfigError: The file cannot be read or is too large.
        FogError: The coordinator cannot store it.
        TimedOut: The transfer stalled.
    """
    if not isinstance(source, Path):
        return _upload(client, io.BytesIO(source))
    check_upload(source)
    with explain_os_error(f"cannot read {source}"), open(source, "rb") as stream:
        return _upload(client, stream)


def download(client: Client, file: StoredFile, destination: Path) -> None:
    """Download a stored file to `destination` atomically.

    Until it is complete, the file is DIGEST.part in the same folder. Raises the errors of `fetch_into`, and ConfigError
    if the destination cannot be written.
    """
    folder = FolderFileStore(destination.parent)
    fetch_into(client, file.digest, folder)
    try:
        folder.path(file.digest).replace(destination)
    except OSError as error:
        folder.delete(file.digest)
        raise ConfigError(f"cannot write {destination}: {error.strerror}") from None


def fetch_into(client: Client, digest: str, store: FileStore) -> None:
    """Download the file with this digest into a local store.

    Raises:
        FogError: The file is missing or damaged at the coordinator, or cannot be written here.
        TimedOut: The transfer stalled.
    """
    request = OpenFile(digest, client.session)
    file = client.ask(request)
    opened_at = client.now()
    if client.signer is None:
        chunk_policy = ChunkPolicy()
    else:
        # Unencrypted chunks are accepted only with the setting `insecure`.
        chunk_policy = ChunkPolicy(client.settings.broker.insecure, ChunkOpener(client.signer.keys))
    fetch = FileFetch(opened_at, store, file, policy=chunk_policy)
    with (
        _receive_file_payloads(client, lambda payload: fetch.on_frame(client.now(), payload)),
        long_work("downloading", "bytes") as report,
    ):
        while (next_timer_at := fetch.next_timer()) is not None:
            report(fetch.stored_bytes, file.size_bytes)
            client.process_next_event(next_timer_at)
            now = client.now()
            if now >= fetch.progress_at + STALL_TIMEOUT_S:
                raise _stalled_error(file, fetch.stored_bytes)
            if now >= max(opened_at, fetch.progress_at) + REOPEN_AFTER_S:
                client.ask(request)
                opened_at = client.now()
            fetch.on_timer(now)
            _publish(client, fetch.take_frames())
    if fetch.error:
        raise FogError(f"cannot get file {digest[:12]}: {fetch.error}")


def _upload(client: Client, stream: BinaryIO) -> StoredFile:
    hasher = blake3()
    sender = ChunkSender()
    while content := stream.read(STEP_BYTES):
        hasher.update(content)
    file = StoredFile(str(hasher.hexdigest()), stream.tell())

    def read(digest: str, offset: int, length: int) -> bytes | ChunkRefusalReason:
        stream.seek(offset)
        return stream.read(length) if digest == file.digest else "missing"

    def on_payload(payload: bytes) -> None:
        signer = client.signer
        sealer = None
        if signer is not None and signer.coordinator is not None:
            sealer = ChunkSealer(signer.keys, signer.coordinator)
        # A request for chunks can arrive before the coordinator's identity is known. Do not answer it unencrypted,
        # unless the settings allow that.
        if sealer is not None or signer is None or client.settings.broker.insecure:
            # The coordinator is the only receiver, so None serves as its id.
            _publish(client, sender.on_frame(client.now(), None, payload, read, sealer=sealer))

    with _receive_file_payloads(client, on_payload), long_work("uploading", "bytes") as report:
        put_file = PutFile(file.digest, file.size_bytes, client.session)
        status = client.ask(put_file)
        progress_at = client.now()
        while status.state not in ("stored", "failed"):
            report(status.have_bytes, file.size_bytes)
            poll_at = client.now() + POLL_S
            previous_status = status
            while client.now() < poll_at:
                client.process_next_event(poll_at)
            if status.state == "receiving":
                status = client.ask(ReadUpload(file.digest, client.session))
            else:  # the coordinator has forgotten the upload, perhaps in a restart, and PutFile resumes it
                status = client.ask(put_file)
            is_verifying = status.have_bytes == file.size_bytes
            verify_s = file.size_bytes / MIN_VERIFY_BYTES_PER_S if is_verifying else 0.0
            if status != previous_status:
                progress_at = client.now()
            elif client.now() >= progress_at + STALL_TIMEOUT_S + verify_s:
                raise _stalled_error(file, status.have_bytes)
    if status.why:
        raise FogError(f"the coordinator cannot store the file: {status.why}")
    return file


@contextlib.contextmanager
def _receive_file_payloads(client: Client, on_payload: Callable[[bytes], None]) -> Iterator[None]:
    client.on_file = on_payload
    try:
        yield
    finally:
        client.on_file = lambda payload: None


def _publish(client: Client, payloads: list[bytes]) -> None:
    for payload in payloads:
        client.publish(
            topics.to_coordinator(client.settings.fleet, client.user, topics.files_kind(client.session)), payload
        )


def _stalled_error(file: StoredFile, transferred_bytes: int) -> TimedOut:
    return TimedOut(
        f"the transfer stopped {STALL_TIMEOUT_S:g} s ago, at {transferred_bytes} of {file.size_bytes} B; "
        "try again, or check the connection with `fogctl doctor`"
    )
