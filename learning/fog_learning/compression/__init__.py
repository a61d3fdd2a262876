"""Compression of models and updates (docs/how-to/compress.md).

Read channel.py first, which is how servers and trainers use this package. codecs/ turns tensors into bytes, ops.py has
the tensor computations that run the codecs, and auto/ chooses a codec for each link. error_feedback.py keeps what a
codec leaves out.
"""
