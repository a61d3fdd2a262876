"""The files of an identity, as far as the daemon reads them without `cryptography`."""

from __future__ import annotations

import binascii
import re
from pathlib import Path
from typing import Any, Final, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.system.credentials import beside, credential

C = TypeVar("C", bound=Struct)
FILE_KEYS: Final = {"broker": ("tls_ca", "tls_cert", "tls_key"), "identity": ("ca", "certificate", "key")}
"""Section -> its keys that name certificates and keys."""
NAMED_KEYS: Final = tuple(f"{section}.{key}" for section, keys in FILE_KEYS.items() for key in keys)
_PEM: Final = re.compile(r"-----BEGIN CERTIFICATE-----([A-Za-z0-9+/=\s]+)-----END CERTIFICATE-----")


def located(config: C, path: str | Path) -> C:
    """A configuration with whole paths for its FILE_KEYS. path: of the configuration's file."""
    sections: dict[str, Any] = {name: section for name in FILE_KEYS if (section := getattr(config, name)) is not None}
    for name, section in sections.items():
        sections[name] = replace(section, **{key: beside(Path(path).parent, getattr(section, key)) for key in FILE_KEYS[name]})
    return replace(config, **sections)


def certificate_in(path: str, key: str) -> bytes:
    """The first certificate of a PEM file, as DER and unchecked. ConfigError, which names the configuration's `key`, without one."""
    block = _PEM.search(credential(path, key))
    try:
        if block is not None:
            return binascii.a2b_base64(block[1])
    except binascii.Error:
        pass
    raise ConfigError(f"{key}: {path} holds no certificate in PEM format")
