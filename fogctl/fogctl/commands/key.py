"""`fogctl model key` creates or shows the key with which an operator signs the code that nodes are to run.

That code is a project (a folder of training code) or a module (a Python file that defines a model).
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from fog_common.crypto import code_signing
from fogctl.session import Session, switch

KeyOption = Annotated[
    Path | None,
    typer.Option(
        "--key",
        metavar="FILE",
        help="Private Ed25519 signing key in OpenSSL or OpenSSH format (default: ~/.config/foglearn/signing.pem).",
    ),
]


def key_(
    session: Session,
    key: KeyOption = None,
    new: bool = switch("Create the signing key first."),
) -> None:
    """Print the public key that belongs to your signing key.

    A node runs your signed projects and modules once this key is listed under policy.modules.keys in its agent's configuration.
    """
    from foglearn.keys import key_path, read_key, write_new_key

    path = key_path(key or session.settings().signing_key)
    if new:
        write_new_key(path)
        session.out.note(
            f"wrote {path}; keep it secret: whoever has it can run code on the nodes that trust this public key"
        )
    line = code_signing.public_key_line(read_key(path))
    session.out.result({"file": str(path), "key": line}, [line], wrap=False)
