"""Data sets of image files. Read `folders.py` first; training and serving both decode through `pixels.py`."""

from fog_common.compat.deprecation import alias_deprecated_names

alias_deprecated_names(__name__)
