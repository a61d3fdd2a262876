"""Data sets of recordings. Read `folders.py` first. `fog_learning.data.sound` decodes a single file."""
