"""CRC-32 as zlib computes it: by zlib-ng, which uses the processor's instructions for it, on the platforms for which that has wheels."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec

crc32: Callable[..., int] = import_module("zlib_ng.zlib_ng" if find_spec("zlib_ng") else "zlib").crc32
"""(bytes, the crc so far = 0) -> crc."""
