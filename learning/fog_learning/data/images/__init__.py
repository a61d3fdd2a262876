"""Data sets of image files. Read `folders.py` first; training and serving both decode through `pixels.py`."""
