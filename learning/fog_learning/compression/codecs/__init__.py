"""The codecs that compress tensors to bytes and back (docs/reference/codecs.md). Read `coding.py` first."""
