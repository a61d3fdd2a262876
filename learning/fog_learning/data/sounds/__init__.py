"""Data sets of WAV files. Read `folders.py` first. `fog_learning.data.sound` decodes a single file."""
