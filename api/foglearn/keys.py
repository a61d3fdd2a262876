"""Reads and creates the private key with which a user signs the code that is sent to the nodes.

A node runs such code only if it trusts the key, or has been told the code's hash.
"""

from __future__ import annotations

import getpass
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from fog_common.crypto import code_signing
from fog_common.errors import ConfigError, explain_os_error
from fog_common.system.bounded_reads import MAX_SECRET_BYTES, read_at_most
from foglearn.settings import config_home

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey


def key_path(configured_path: Path | str | None) -> Path:
    return Path(configured_path).expanduser() if configured_path else config_home() / "signing.pem"


def read_key(configured_path: Path | str | None) -> Ed25519PrivateKey:
    """Read the signing key, prompting at the terminal for its passphrase if it has one.

    Raises ConfigError if the file cannot be read or holds no valid key.
    """
    path = key_path(configured_path)

    def passphrase() -> str:
        return getpass.getpass(f"Passphrase of {path}: ") if sys.stdin.isatty() else ""

    try:
        return code_signing.load_private_key(bytes(read_at_most(path, MAX_SECRET_BYTES)), passphrase)
    except OSError as error:
        hint = (
            "`fogctl model key --new` makes one, and --key FILE or $FOGLEARN_SIGNING_KEY names another (on the demo, "
            "use the one that it printed)"
        )
        raise ConfigError(f"key {path}: {error.strerror}; {hint}") from None
    except ValueError as error:
        raise ConfigError(f"key {path}: {error}") from None


def write_new_key(path: Path) -> None:
    """Generate a signing key and write it. Raise ConfigError if the file exists or cannot be written."""
    content = code_signing.generate_key_pem()
    with explain_os_error(f"cannot write a new key to {path}", "--key FILE names another place"):
        path.parent.mkdir(parents=True, exist_ok=True)
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(content)
