"""Signs the user's code that is shipped to nodes, and verifies those signatures, with Ed25519 keys.

The code is either a module (one Python file that defines a model) or a project (an archived folder with training or
aggregation code). This module checks only that a signature is genuine. Which keys a node trusts is up to its agent's
policy. The package `cryptography` is imported only on first use.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from msgspec.structs import replace

from fog_common.wire.files.modules import ShippedModule
from fog_common.wire.files.projects import ShippedProject

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

Code = TypeVar("Code", ShippedModule, ShippedProject)


def generate_key_pem() -> bytes:
    """Return a new private key as PKCS #8 in PEM, without a passphrase."""
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    return Ed25519PrivateKey.generate().private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def load_private_key(content: bytes, passphrase: Callable[[], str] = str) -> Ed25519PrivateKey:
    """Load an Ed25519 key from the content of an OpenSSL (PKCS #8) or OpenSSH key file.

    `passphrase` is called only if the key is encrypted. The default, `str`, returns an empty one.

    Raises:
        ValueError: The key cannot be loaded. The message gives the reason.
    """
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    from cryptography.hazmat.primitives.serialization import load_pem_private_key, load_ssh_private_key

    load = load_ssh_private_key if b"OPENSSH PRIVATE KEY" in content else load_pem_private_key
    reason = "it is not a private key in the format of OpenSSL (PEM) or OpenSSH"
    try:
        try:
            key = load(content, None)
        except TypeError:  # it is encrypted
            reason = "its passphrase is wrong or missing"
            key = load(content, passphrase().encode())
    except (TypeError, ValueError):
        raise ValueError(reason) from None
    except UnsupportedAlgorithm as error:
        raise ValueError(str(error)) from None
    if not isinstance(key, Ed25519PrivateKey):
        raise ValueError("it is not an Ed25519 key")
    return key


def public_key_line(key: Ed25519PrivateKey) -> str:
    """Return the public key as 'ssh-ed25519 AAAA…', the form that an agent's policy lists."""
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    return key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()


def sign_code(module: Code, key: Ed25519PrivateKey) -> Code:
    """Return a copy of the module or project with its signature and the public key."""
    return replace(module, key=public_key_line(key), signature=key.sign(module.signed_bytes).hex())


def has_valid_signature(module: ShippedModule | ShippedProject) -> bool:
    """Whether the module or project was signed by the key that it names."""
    from cryptography.exceptions import InvalidSignature
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
    from cryptography.hazmat.primitives.serialization import load_ssh_public_key

    try:
        key = load_ssh_public_key(module.key.encode())
        if not isinstance(key, Ed25519PublicKey):
            return False
        key.verify(bytes.fromhex(module.signature), module.signed_bytes)
    except (InvalidSignature, ValueError):
        return False
    return True
