"""Compression of models and updates (docs/how-to/compress.md).

Read channel.py first, because the protocols build their channels on it. codecs/ turns tensors into bytes, ops.py runs
the codecs, and auto/ chooses one for each link. error_feedback.py keeps what a codec leaves out.
"""
