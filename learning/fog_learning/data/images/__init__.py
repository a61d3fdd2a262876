"""Data sets of image files. Read `folders.py` first; training and serving both decode through `pixels.py`."""

from fog_common.compat.deprecation import keep_old_names

keep_old_names(__name__)
