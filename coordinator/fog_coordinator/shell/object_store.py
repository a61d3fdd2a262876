"""The store of files, such as models, that a leading coordinator shares with its standby.

It is a shared folder or an S3 bucket, in which each file is named by its BLAKE3 digest. Each fleet has its own
subfolder or prefix. S3 is accessed with the library obstore.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
import re
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, Protocol
from urllib.parse import urlsplit

from blake3 import blake3

from fog_common.bus.address import parse_endpoint
from fog_common.bus.tls import is_loopback
from fog_common.errors import ConfigError
from fog_common.files.folder import FolderFileStore
from fog_common.identity.pem_files import read_certificate_der
from fog_common.system.credentials import read_credential
from fog_common.urls import without_password
from fog_coordinator.shell.config import StoreConfig

CHUNK_BYTES: Final = 8 << 20
MIN_PART_BYTES: Final = 5 << 20
MAX_PARTS: Final = 10_000
"""S3's limit on the parts of one upload."""
is_digest: Final = re.compile(r"[0-9a-f]{64}").fullmatch
_WRONG_ENDPOINT: Final = "the bucket is in another region than store.endpoint and store.region name"
_S3_ERRORS: Final = {
    "NoSuchBucket": "the bucket does not exist",
    "InvalidAccessKeyId": "it does not know access_key",
    "SignatureDoesNotMatch": "secret_key is wrong",
    "RequestTimeTooSkewed": "this machine's clock is wrong",
    "AuthorizationHeaderMalformed": "store.region is not the bucket's region",
    "InvalidRegion": "store.region is not the bucket's region",
    "IllegalLocationConstraintException": _WRONG_ENDPOINT,
    "redirect without LOCATION": _WRONG_ENDPOINT,  # obstore's words for S3's PermanentRedirect
    "AccessDenied": "this key may not use the bucket",
    "InvalidCertificate": "its certificate is not from a trusted CA, or not for this name",
    "ConnectionRefused": "connection refused",
    "TimedOut": "no answer",
}


class ObjectStore(Protocol):
    """A content-addressed store of files. Every method may block on the network and may raise OSError."""

    name: str
    idle_listing_s: float
    """How often the store is listed while nothing suggests that it has changed."""

    def sizes(self) -> dict[str, int]:
        """Return the size in bytes of every file, by digest."""

    def read(self, digest: str, offset: int, length: int) -> bytes:
        """Read a range of bytes, which must lie within the file."""

    def write(self, digest: str, source: Path) -> None:
        """Store a file atomically and durably."""

    def delete(self, digest: str) -> None: ...


def open_store(config: StoreConfig, fleet: str) -> ObjectStore:
    """Return the configured store without contacting it. Raise ConfigError for settings that cannot work."""
    if os.path.isabs(config.url):
        return FolderStore(Path(config.url), fleet)
    if not (url := re.fullmatch(r"s3://([\w.-]+)(/[\w./=-]*)?", config.url)):
        raise ConfigError(
            "store.url: expected s3://BUCKET[/PREFIX] or the absolute path of a folder, "
            f"got {without_password(config.url)!r}"
        )
    bucket = url[1]
    prefix = (url[2] or "").strip("/")
    return S3Store(config, bucket, f"{prefix}/{fleet}".lstrip("/"))


def describe_store_error(store: ObjectStore, error: OSError) -> str:
    return (
        f"the store {store.name} cannot be used ({error.strerror or error}); "
        "check it, and `store` in the coordinator's configuration"
    )


def download(store: ObjectStore, digest: str, size_bytes: int, folder: FolderFileStore) -> bool:
    """Copy a file into the folder. Return False if its bytes do not match its digest. I/O failures raise OSError."""
    temp_name = f"{digest}.{os.urandom(4).hex()}"
    hasher = blake3()
    try:
        folder.append(temp_name, b"")  # creates the file even if it is empty
        for offset in range(0, size_bytes, CHUNK_BYTES):
            chunk = store.read(digest, offset, min(CHUNK_BYTES, size_bytes - offset))
            hasher.update(chunk)
            folder.append(temp_name, chunk)
        intact = hasher.hexdigest() == digest
        if intact:
            folder.rename(temp_name, digest)
        return intact
    finally:
        folder.delete(temp_name)


class FolderStore:
    """An ObjectStore in a shared folder, with a subfolder for each fleet."""

    idle_listing_s = 0.0  # at every opportunity, since it is free

    def __init__(self, root: Path, fleet: str) -> None:
        self.name = str(root)
        self._files = FolderFileStore(root / fleet)

    def sizes(self) -> dict[str, int]:
        self._make_folder()
        return {
            name: size
            for name in filter(is_digest, os.listdir(self._files.folder))
            if (size := self._files.size(name)) is not None
        }

    def read(self, digest: str, offset: int, length: int) -> bytes:
        return self._files.read(digest, offset, length)

    def write(self, digest: str, source: Path) -> None:
        self._make_folder()
        temp_name = f"{digest}.{os.urandom(4).hex()}"
        try:
            with source.open("rb") as file:
                self._files.append(temp_name, b"")  # creates the file even if it is empty
                while chunk := file.read(CHUNK_BYTES):
                    self._files.append(temp_name, chunk)
            self._files.rename(temp_name, digest)
        finally:
            self._files.delete(temp_name)

    def delete(self, digest: str) -> None:
        self._files.path(digest).unlink(missing_ok=True)

    def _make_folder(self) -> None:
        """Create the fleet's folder, with its parent's owner and mode even under `sudo fog-coordinator migrate`.

        The parent is not created, so that an unmounted network drive gives an error and does not look empty.
        """
        if not (folder := self._files.folder).is_dir():
            folder.mkdir(exist_ok=True)
            with contextlib.suppress(PermissionError):
                parent = folder.parent.stat()
                folder.chmod(parent.st_mode)
                os.chown(folder, parent.st_uid, parent.st_gid)


class S3Store:
    """An ObjectStore in an S3 bucket.

    Most requests give up quickly, so that an outage is reported. Uploads have a longer timeout, and those in several
    parts also retry for longer, because one failed part discards them all.
    """

    idle_listing_s = 300.0  # providers bill each request

    def __init__(self, config: StoreConfig, bucket: str, prefix: str) -> None:
        _check_s3_config(config)
        try:
            import obstore.store
        except ImportError:
            raise ConfigError("store: an S3 store needs `pip install 'foglearn[cluster]'`") from None
        self.name = f"{config.url} at {config.endpoint}"
        client_options: Any = {"allow_http": config.endpoint.startswith("http:"), "connect_timeout": "2s"}
        if config.tls_ca:
            read_certificate_der(config.tls_ca, "store.tls_ca")  # only to refuse a file without a certificate
            client_options["root_certificate"] = read_credential(config.tls_ca, "store.tls_ca")

        def make_client(timeouts: dict[str, str], retries: int = 1, retry_s: float = 1.0) -> obstore.store.S3Store:
            return obstore.store.S3Store(
                bucket,
                prefix=prefix,
                endpoint=config.endpoint,
                region=config.region,
                access_key_id=config.access_key.strip(),
                secret_access_key=config.secret_key.strip(),
                client_options=client_options | timeouts,
                retry_config={"max_retries": retries, "retry_timeout": timedelta(seconds=retry_s)},
            )

        try:
            with _as_os_error():
                self._short_timeout_client = make_client({"read_timeout": "3s"})
                self._upload_client = make_client({"timeout": "120s"})
                # A retry keeps the request's signature, which obstore advises to use for less than five minutes.
                self._multipart_client = make_client({"timeout": "120s"}, retries=10, retry_s=280.0)
        except OSError as error:
            raise ConfigError(describe_store_error(self, error)) from None

    def sizes(self) -> dict[str, int]:
        with _as_os_error():
            return {
                file["path"]: file["size"]
                for page in self._short_timeout_client.list(chunk_size=1000)
                for file in page
                if is_digest(file["path"])
            }

    def read(self, digest: str, offset: int, length: int) -> bytes:
        with _as_os_error():
            return bytes(self._short_timeout_client.get_range(digest, start=offset, length=length))

    def write(self, digest: str, source: Path) -> None:
        size_bytes = source.stat().st_size
        part_bytes = max(MIN_PART_BYTES, size_bytes // MAX_PARTS + 1)
        client = self._multipart_client if size_bytes > part_bytes else self._upload_client
        with _as_os_error():
            client.put(digest, source, chunk_size=part_bytes, max_concurrency=4)

    def delete(self, digest: str) -> None:
        with _as_os_error():
            self._short_timeout_client.delete(digest)


def _check_s3_config(config: StoreConfig) -> None:
    """Raise ConfigError for invalid settings, because obstore panics on a malformed address or header."""
    if not (config.endpoint and config.access_key and config.secret_key):
        raise ConfigError("store: an S3 store needs endpoint, access_key and secret_key")
    if not re.fullmatch(r"[!-~]+", config.access_key.strip() + config.region):
        raise ConfigError(
            "store: access_key and region are single words in ASCII; look for a space or a line break in them"
        )
    url = re.fullmatch(r"https?://([\w.:\[\]-]+)(/[\w./-]*)?", config.endpoint, re.ASCII)
    try:
        host = parse_endpoint(url[1] if url else "", 0)[0]
        looks_like_ip_address = ":" in host or host.rpartition(".")[2].isdecimal()
        if looks_like_ip_address:
            ipaddress.ip_address(urlsplit(config.endpoint).hostname or "")
    except ValueError:
        raise ConfigError(
            f"store.endpoint: expected a URL such as https://10.0.0.5:8333, got {without_password(config.endpoint)!r}"
        ) from None
    if config.endpoint.startswith("http:") and not (config.insecure or is_loopback(host)):
        raise ConfigError(
            f"store.endpoint: the network can read all that goes to {config.endpoint}; "
            "use https, or set store.insecure: true"
        )


@contextlib.contextmanager
def _as_os_error() -> Iterator[None]:
    """Turn obstore's errors into a short OSError.

    The originals are very long and quote the server's answer, which may repeat the request's credentials.
    """
    try:
        yield
    except Exception as error:
        text = str(error)
        status = re.search(r"status code: (\d{3}[ A-Za-z]*)", text)
        fallback_message = f"it answers {status[1]}" if status else "no answer as from an S3 service"
        message = next((message for code, message in _S3_ERRORS.items() if code in text), fallback_message)
        if "store.region" in message and (region := re.search(r"<Region>([a-z0-9-]{1,32})</Region>", text)):
            message += f", which is {region[1]}"
        raise OSError(message) from None
