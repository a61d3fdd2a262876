"""Searches for secrets in what foglearn's processes expose, for tests that no key or password leaks.

The places searched are the command lines and environments of given processes, logs, and world-readable files.
"""

from __future__ import annotations

import base64
import contextlib
import stat
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import psutil

from fog_common.identity.keys import read_key


def private_keys(folder: Path) -> dict[str, bytes]:
    """Return the secret number of each elliptic-curve key below the folder, by file name."""
    return {
        path.name: read_key(str(path), "key").private_numbers().private_value.to_bytes(32)
        for path in folder.rglob("*.key")
    }


def encodings(secret: bytes) -> Iterator[bytes]:
    """Yield the forms in which a secret might appear: raw, hex, decimal, as Python prints it, and base64.

    Base64 depends on the secret's position in a longer text, so both alphabets are tried at each of the three offsets.
    """
    yield from (
        secret,
        secret.hex().encode(),
        secret.hex().upper().encode(),
        str(int.from_bytes(secret)).encode(),
        repr(secret)[2:-1].encode(),
    )
    for encode in (base64.b64encode, base64.urlsafe_b64encode):
        yield from (encode(secret[skip:])[: (len(secret) - skip) // 3 * 4] for skip in range(3))


def process_contents(pids: Iterable[int]) -> dict[str, bytes]:
    """Return the command lines and environments of these processes and their descendants, by description."""
    contents = {}
    for root in map(psutil.Process, pids):
        for process in (root, *root.children(recursive=True)):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                contents |= {
                    f"{part} of {process.pid}": Path(f"/proc/{process.pid}/{part}").read_bytes()
                    for part in ("cmdline", "environ")
                }
    return contents


def readable_file_contents(folder: Path) -> dict[str, bytes]:
    """Return the logs and world-readable files below the folder, by path. The modes of folders are ignored."""
    contents = {}
    for path in folder.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            if path.is_file() and (path.suffix == ".log" or path.stat().st_mode & stat.S_IROTH):
                contents[str(path.relative_to(folder))] = path.read_bytes()
    return contents


def find_leaks(secrets: Mapping[str, bytes], contents: Mapping[str, bytes]) -> set[tuple[str, str]]:
    """Return (name of the secret, name of the place) for each leak. Line breaks, as in PEM files, are ignored."""
    texts = {location: content.replace(b"\n", b"") for location, content in contents.items()}
    forms = {name: [form.replace(b"\n", b"") for form in encodings(secret)] for name, secret in secrets.items()}
    return {
        (name, location)
        for name in secrets
        for location, text in texts.items()
        if any(form in text for form in forms[name])
    }
