"""Data sets of image files. Read `folders.py` first; training and serving both decode through `pixels.py`."""

from typing import TYPE_CHECKING

from fog_common.compat.deprecation import old_names

if not TYPE_CHECKING:
    __getattr__ = old_names(__name__)
