"""Experiments that send fewer bytes: codecs, their automatic choice, and distillation. Read `codecs.py` first."""
