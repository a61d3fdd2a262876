"""`fogctl model key`: the key with which an operator signs modules."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fog_common import signing
from fog_common.errors import ConfigError
from fogctl.session import Session

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

KeyOption = Annotated[
    Path | None,
    typer.Option("--key", metavar="FILE", help="Private Ed25519 key of OpenSSL or OpenSSH (default: ~/.config/foglearn/signing.pem)."),
]


def key_(session: Session, key: KeyOption = None, new: Annotated[bool, typer.Option("--new", help="Make the key first.")] = False) -> None:
    """Print the public key of your signed modules, for policy.modules.keys of the agents."""
    path = _path(key)
    if new:
        _write(path, signing.new_key())
        session.out.note(f"wrote {path}; keep it secret: with it, anybody's code runs on the nodes that trust this line")
    line = signing.public_line(read_key(path))
    session.out.result({"file": str(path), "key": line}, [line], wrap=False)


def read_key(given: Path | None) -> Ed25519PrivateKey:
    """A passphrase is asked at the terminal. ConfigError if the file has no such key."""
    path = _path(given)

    def passphrase() -> str:
        return str(typer.prompt(f"Passphrase of {path}", hide_input=True, err=True)) if sys.stdin.isatty() else ""

    try:
        return signing.private_key(path.read_bytes(), passphrase)
    except OSError as error:
        raise ConfigError(f"key {path}: {error.strerror}; `fogctl model key --new` makes one, --key FILE names another") from None
    except ValueError as error:
        raise ConfigError(f"key {path}: {error}") from None


def _path(given: Path | None) -> Path:
    from fogctl.settings import config_home

    return config_home() / "signing.pem" if given is None else given.expanduser()


def _write(path: Path, content: bytes) -> None:
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(content)
    except OSError as error:
        raise ConfigError(f"cannot write a new key to {path}: {error.strerror}; --key FILE names another place") from None
