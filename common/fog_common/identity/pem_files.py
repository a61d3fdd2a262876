"""The files of an identity, as far as the daemon reads them without `cryptography`."""

from __future__ import annotations

import binascii
import re
from pathlib import Path
from typing import Any, Final, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.system.credentials import read_credential, resolve_config_path

C = TypeVar("C", bound=Struct)
PEM_KEYS_BY_SECTION: Final = {"broker": ("tls_ca", "tls_cert", "tls_key"), "identity": ("ca", "certificate", "key")}
"""Section -> its keys that name certificates and keys."""
PEM_CONFIG_KEYS: Final = tuple(f"{section}.{key}" for section, keys in PEM_KEYS_BY_SECTION.items() for key in keys)
_PEM: Final = re.compile(r"-----BEGIN CERTIFICATE-----([A-Za-z0-9+/=\s]+)-----END CERTIFICATE-----")


def resolve_pem_paths(config: C, path: str | Path) -> C:
    """A configuration with whole paths for its PEM_KEYS_BY_SECTION. path: of the configuration's file."""
    sections: dict[str, Any] = {
        name: section for name in PEM_KEYS_BY_SECTION if (section := getattr(config, name)) is not None
    }
    for name, section in sections.items():
        sections[name] = replace(
            section,
            **{key: resolve_config_path(Path(path).parent, getattr(section, key)) for key in PEM_KEYS_BY_SECTION[name]},
        )
    return replace(config, **sections)


def read_certificate_der(path: str, config_key: str) -> bytes:
    """The first certificate of a PEM file, as DER and unchecked. ConfigError, which names the configuration's `key`, without one."""
    block = _PEM.search(read_credential(path, config_key))
    try:
        if block is not None:
            return binascii.a2b_base64(block[1])
    except binascii.Error:
        pass
    raise ConfigError(f"{config_key}: {path} holds no certificate in PEM format")
