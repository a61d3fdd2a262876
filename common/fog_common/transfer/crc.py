"""Provides zlib's CRC-32. Where zlib-ng is installed it is used instead, because it uses the CPU's CRC instructions."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec

crc32: Callable[..., int] = import_module("zlib_ng.zlib_ng" if find_spec("zlib_ng") else "zlib").crc32
"""Called as `crc32(data, value=0)`, where `value` is the CRC of the preceding bytes."""
