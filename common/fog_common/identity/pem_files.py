"""Locates and reads the PEM files with certificates and keys that a configuration names.

It avoids importing `cryptography`, so that the daemon on each node can use it and stay small.
"""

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
"""For each section of a configuration, the keys that name files with certificates or private keys."""
PEM_CONFIG_KEYS: Final = tuple(f"{section}.{key}" for section, keys in PEM_KEYS_BY_SECTION.items() for key in keys)
_PEM: Final = re.compile(r"-----BEGIN CERTIFICATE-----([A-Za-z0-9+/=\s]+)-----END CERTIFICATE-----")


def resolve_pem_paths(config: C, path: str | Path) -> C:
    """Return the configuration with absolute paths to its PEM files. `path` is the configuration's own file."""
    sections: dict[str, Any] = {}
    for name, keys in PEM_KEYS_BY_SECTION.items():
        section = getattr(config, name)
        if section is not None:
            resolved_paths = {key: resolve_config_path(Path(path).parent, getattr(section, key)) for key in keys}
            sections[name] = replace(section, **resolved_paths)
    return replace(config, **sections)


def read_certificate_der(path: str, config_key: str) -> bytes:
    """Return the first certificate of a PEM file as DER, without verifying it.

    If there is none, raise a ConfigError that names `config_key`.
    """
    block = _PEM.search(read_credential(path, config_key))
    try:
        if block is not None:
            return binascii.a2b_base64(block[1])
    except binascii.Error:
        pass
    raise ConfigError(f"{config_key}: {path} holds no certificate in PEM format")
